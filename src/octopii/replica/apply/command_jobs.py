"""Moves the jobs that a command of the user has enqueued into the built-in store."""

from collections.abc import Callable
from typing import Any

from octopii.errors import CommandError
from octopii.jobs.messages import KEY_REUSED, Enqueue
from octopii.outbox import Outbox
from octopii.store.messages import encode
from octopii.store.store import Store


class CommandJobs(Outbox):
    """The outbox of a replica. `store` returns its present store."""

    def __init__(self, store: Callable[[], Store]) -> None:
        super().__init__(self._check_last)
        self._store = store
        self._messages: list[Enqueue] = []
        self._keys: dict[tuple[str, str], bytes] = {}  # the arguments by task and idempotency key
        self._size = 0

    def _check_last(self, calls: list[Any]) -> None:
        new: Enqueue = calls[-1].message
        if new.key and self._keys.get((new.task, new.key), new.arguments) != new.arguments:
            raise CommandError(f"{KEY_REUSED}, in this command")
        size = self._size + len(new.arguments) + len(new.key)
        self._messages.append(new)
        try:
            self._store().change_jobs().check(self._messages, size)
        except CommandError:
            self._messages.pop()
            raise
        self._size = size
        if new.key:
            self._keys[new.task, new.key] = new.arguments

    def commit(self) -> bytes:
        """Make the jobs. Returns what replicas have to agree on; a task's queue is only a label."""
        jobs = self._store().change_jobs()
        made = [(jobs.enqueue(each), each.task, each.arguments, each.delay, each.priority) for each in self._messages]
        self.discard()
        return encode(made)

    def discard(self) -> None:
        """Forget the jobs."""
        self.calls.clear()
        self._messages, self._keys, self._size = [], {}, 0
