"""Parts of a composite whose hooks can fail, and an applier that runs them."""

from tests.jobs.enqueuing import Raw, note


class Part(Raw):
    """Enqueues its name in each compaction. With an `error`, its hooks raise that."""

    def __init__(self, name, error=None, wakeup=None):
        self.name = name
        self.error = error
        self.wakeup = wakeup
        self.compactions = 0

    def _result(self, value):
        if self.error:
            raise self.error(self.name)
        return value

    def compact(self):
        """Enqueue, and count."""
        note.enqueue(self.name)
        self.compactions += self._result(1)

    def next_wakeup(self):
        """Return a fixed time."""
        return self._result(self.wakeup)

    def digest(self):
        """Return the name."""
        return self._result(self.name.encode())
