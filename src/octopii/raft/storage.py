"""The interface through which the core reads the log on disk, and an implementation in memory for tests."""

from typing import Protocol

from octopii.errors import OctopiiError
from octopii.raft.messages import MEMBERSHIP, ConfState, Entry, HardState, Snapshot


class StorageError(OctopiiError):
    """A part of the log cannot be read."""


class Compacted(StorageError):
    """The entry was dropped, and a snapshot replaces it."""


class Unavailable(StorageError):
    """The entry does not exist yet."""


class SnapshotTemporarilyUnavailable(StorageError):
    """There is no snapshot to send at the moment; retry later."""


class Storage(Protocol):
    """Read access to the log that was written. The caller writes the content of each Ready; the core only reads."""

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the term, vote and membership at the start."""
        ...

    def first_index(self) -> int:
        """Return the index of the oldest entry."""
        ...

    def last_index(self) -> int:
        """Return the index of the newest entry, or `first_index() - 1` if there is none."""
        ...

    def term(self, index: int) -> int:
        """Return the term of an entry from `first_index() - 1` on; raises `Compacted` or `Unavailable`."""
        ...

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return entries from `low` to before `high`, up to `max_bytes` but at least one.

        Raises `Compacted` or `Unavailable`.
        """
        ...

    def membership_changes(self, after: int) -> list[int]:
        """Return the indexes of the membership entries after index `after`, in order."""
        ...

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot; raises `SnapshotTemporarilyUnavailable`."""
        ...


class MemoryStorage:
    """A `Storage` that keeps the log in memory, for tests."""

    def __init__(self, conf_state: ConfState | None = None) -> None:
        self._hard_state = HardState()
        self._snapshot = Snapshot()
        if conf_state is not None:
            self._snapshot.metadata.conf_state = conf_state
        # The last entry before the log, which the snapshot or compaction replaced.
        self._index = 0
        self._term = 0
        self._entries: list[Entry] = []

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state that was set, and the snapshot's membership."""
        return self._hard_state, self._snapshot.metadata.conf_state

    def set_hard_state(self, state: HardState) -> None:
        """Set term and vote."""
        self._hard_state = state

    def first_index(self) -> int:
        """Return the index after the snapshot or compaction."""
        return self._index + 1

    def last_index(self) -> int:
        """Return the index of the newest entry."""
        return self._index + len(self._entries)

    def term(self, index: int) -> int:
        """Return the term of an entry."""
        if index < self._index:
            raise Compacted(f"entry {index} was compacted; the log starts after {self._index}")
        if index > self.last_index():
            raise Unavailable(f"entry {index} is beyond the log's end at {self.last_index()}")
        return self._term if index == self._index else self._entries[index - self._index - 1].term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return entries from `low` to before `high`, up to `max_bytes` but at least one."""
        if low <= self._index:
            raise Compacted(f"entry {low} was compacted; the log starts after {self._index}")
        if high > self.last_index() + 1:
            raise Unavailable(f"entry {high - 1} is beyond the log's end at {self.last_index()}")
        return limit_bytes(self._entries[low - self._index - 1 : high - self._index - 1], max_bytes)

    def membership_changes(self, after: int) -> list[int]:
        """Return the indexes of the membership entries after `after`."""
        return [entry.index for entry in self._entries if entry.index > after and entry.kind is MEMBERSHIP]

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot."""
        return self._snapshot

    def append(self, entries: list[Entry]) -> None:
        """Append entries, replacing everything from the first one's index on."""
        if not entries:
            return
        keep = entries[0].index - self._index - 1
        if keep < 0:
            entries = entries[-keep:]
            keep = 0
        assert keep <= len(self._entries), "append leaves a gap"
        if entries:
            self._entries[keep:] = entries

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace the whole log by a snapshot."""
        self._snapshot = snapshot
        self._index, self._term = snapshot.metadata.index, snapshot.metadata.term
        self._entries = []

    def create_snapshot(self, index: int, conf_state: ConfState, data: bytes = b"") -> Snapshot:
        """Create a snapshot at `index`, and keep the log."""
        snapshot = Snapshot(data=data)
        snapshot.metadata.index, snapshot.metadata.term = index, self.term(index)
        snapshot.metadata.conf_state = conf_state
        self._snapshot = snapshot
        return snapshot

    def compact(self, index: int) -> None:
        """Drop the entries up to and including `index`."""
        if index <= self._index:
            raise Compacted(f"the log is already compacted up to {self._index}, and {index} is not after that")
        term = self.term(index)
        self._entries = self._entries[index - self._index :]
        self._index, self._term = index, term


def data_bytes(entries: list[Entry]) -> int:
    """Return the size of the entries' data."""
    size = 0
    for entry in entries:  # usually one, for which a loop is faster than `sum`
        size += len(entry.data)
    return size


def limit_bytes(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """Return the first entries whose data fits in `max_bytes`, but at least one."""
    size = 0
    for position, entry in enumerate(entries):
        size += len(entry.data)
        if size > max_bytes and position:
            return entries[:position]
    return entries
