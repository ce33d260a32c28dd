"""A state machine on bytes, for tests of programs that differ."""

from octopii import StateMachine


class Marks(StateMachine):
    """A state machine on bytes, so that no hashes of fields show a difference."""

    def __init__(self, mark=b"a"):
        self.mark, self.text = mark, b""

    def apply(self, command):
        if command == b"poison" and self.mark == b"a":
            raise MemoryError
        self.text += self.mark + command
        return self.text

    def query(self, command):
        return self.text

    def snapshot(self):
        return self.text

    def restore(self, data):
        self.text = bytes(data)
