"""A state machine that records everything, and a ledger of what all replicas applied, which must agree.

Each command is a name. The state machine stores all names in order, and mixes replicated time and random numbers into a
digest. So any difference between two replicas is visible at the first command that differs.
"""

import hashlib
from collections.abc import Callable, Iterator

import msgspec

from octopii.errors import CommandError
from octopii.state_machine import StateMachine


class Ledger:
    """What was applied at each log position. Every replica, and every replay, must apply the same there."""

    def __init__(self) -> None:
        self.applied: dict[tuple[int, int], tuple[bytes, str]] = {}
        self.compacted: dict[int, float] = {}

    def note(self, place: tuple[int, int], command: bytes, digest: str) -> None:
        """Record a command. Raises `AssertionError` if another replica has applied another one there."""
        known = self.applied.setdefault(place, (command, digest))
        assert known == (command, digest), f"at {place} one replica applied {known}, another {(command, digest)}"

    def note_compaction(self, index: int, time: float) -> None:
        """Record a compaction."""
        known = self.compacted.setdefault(index, time)
        assert known == time, f"entry {index} was compacted at {known} on one replica and at {time} on another"


class JournalState(msgspec.Struct):
    """The state of a journal."""

    names: list[bytes]
    digest: str
    compactions: int
    filler: bytes


class Journal(StateMachine):
    """Appends each command to a list, and returns its position. `refuse...` is rejected, and `raise...` raises an
    error.
    """

    def __init__(self, ledger: Ledger, *, filler: int = 0, frozen: bool = True) -> None:
        self.state = JournalState([], "", 0, bytes(filler))
        self._ledger = ledger
        self._frozen = frozen
        self.trouble: Callable[[bytes], None] | None = None
        self.snapshot_trouble: Callable[[], None] | None = None
        self.verify_trouble: Exception | None = None
        self.last_time = 0.0

    def apply(self, command: bytes) -> bytes:
        """Append the command, and return its position."""
        if self.trouble is not None:
            self.trouble(command)
        now = self.clock.now()
        assert now >= self.last_time, f"replicated time went back from {self.last_time} to {now}"
        self.last_time = now
        if command.startswith(b"refuse"):
            raise CommandError("refused, as asked")
        if command.startswith(b"raise"):
            raise KeyError(command.decode())
        state = self.state
        place = self.clock.context
        mixed = f"{state.digest}|{command!r}|{now!r}|{self.rng.random()!r}"
        state.digest = hashlib.blake2b(mixed.encode(), digest_size=8).hexdigest()
        state.names.append(command)
        self._ledger.note((place.index, place.position), command, state.digest)
        return b"%d" % len(state.names)

    def query(self, command: bytes) -> bytes:
        """Return the number of commands."""
        return b"%d" % len(self.state.names)

    def compact(self) -> None:
        """Count compactions."""
        self.state.compactions += 1
        self._ledger.note_compaction(self.clock.index, self.clock.now())

    def snapshot(self) -> bytes | Iterator[bytes]:
        """Return the state in one or many pieces."""
        if self.snapshot_trouble is not None:
            self.snapshot_trouble()
        data = msgspec.msgpack.encode(self.state)
        if self._frozen:
            return data
        return (data[start : start + 4096] for start in range(0, len(data), 4096))

    def verify_snapshot(self, data: memoryview) -> None:
        """Return or raise what the test wants."""
        if self.verify_trouble is not None:
            raise self.verify_trouble

    def restore(self, data: memoryview) -> None:
        """Restore the state."""
        self.state = msgspec.msgpack.decode(data, type=JournalState)
        self.last_time = 0.0


class Digested(Journal):
    """A journal with a digest of its state, and a field that affects no result."""

    hidden = 0

    def digest(self) -> bytes:
        """Return a digest of all fields."""
        return b"%d %s" % (self.hidden, self.state.digest.encode())
