"""The Raft log: a stable part on disk, read through `Storage`, and an unstable tail in memory.

    storage.first_index() .. stable        on disk
    stable + 1 .. last_index               unstable: the caller has not confirmed that it is on disk
    committed                              on a quorum's disks; never changes again
    dispatched_index                       returned to the caller to apply; at most min(committed, stable)
    applied                                confirmed by the caller as applied

Entries from index `taken` on have not been in a Ready yet. The earlier unstable entries are being written. Each of
these writes remembers the last index that it will make stable, and `append` lowers that index when it replaces entries.
Comparing index and term when a write finishes would not be enough:

1. An entry is being written.
2. It is replaced, and then the same entry is appended again.
3. The first write finishes. Index and term match, but the second write will still put the replacement on disk.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from typing import Final

import msgspec

from octopii.raft.messages import MEMBERSHIP, Entry, Snapshot
from octopii.raft.storage import Compacted, Storage, Unavailable, data_bytes, limit_bytes

MAX_ENTRIES_PER_READ = 8192
"""Maximum number of entries read for one message or one Ready; limits the work if entries are tiny or empty."""


class PendingWrite(msgspec.Struct, gc=False):
    """The disk write of one Ready: the last entry that is still valid, and the snapshot's index (0: none)."""

    number: int
    last_index: int
    snapshot_index: int


class RaftLog:
    """The log of one node. Indexes start at 1; index 0 has term 0."""

    __slots__ = (
        "_applying",
        "_writes",
        "applied",
        "applying_bytes",
        "committed",
        "dispatched_index",
        "last_index",
        "max_applying_bytes",
        "newest_membership_index",
        "snapshot",
        "snapshot_in_progress",
        "stable",
        "storage",
        "taken",
        "unstable",
    )

    def __init__(self, storage: Storage, *, applied: int, max_applying_bytes: int) -> None:
        self.storage: Final = storage
        self.stable: int = storage.last_index()
        self.unstable: list[Entry] = []  # from index `stable + 1` on
        self.last_index: int = self.stable
        self.taken: int = self.stable + 1
        self._writes: deque[PendingWrite] = deque()
        self.snapshot: Snapshot | None = None  # received, but not on disk yet
        self.snapshot_in_progress: bool = False
        self.applied: int = max(storage.first_index() - 1, applied)
        self.dispatched_index: int = self.applied
        self.newest_membership_index: int
        self.newest_membership_index, proven = self._membership_changes()
        self.committed: int = max(self.dispatched_index, proven)
        self._applying: deque[tuple[int, int]] = deque()  # (last index, bytes) of each batch being applied
        self.applying_bytes: int = 0
        self.max_applying_bytes: int = max_applying_bytes

    def _membership_changes(self) -> tuple[int, int]:
        """Return the newest membership change after `applied`, and the one before it; 0 if there is none.

        The one before it must be committed, because a leader proposes a change only after it has applied the previous
        one. The commit index is not stored across restarts. Without this proof, a restarted node could be elected under
        a membership that is two changes old, whose quorums need not overlap with the current ones.
        """
        before, newest = ([0, 0, *self.storage.membership_changes(self.applied)])[-2:]
        return newest, before

    # --- reading ------------------------------------------------------------------------------------------------

    def first_index(self) -> int:
        """Return the index of the oldest entry that can be read."""
        return self.snapshot.metadata.index + 1 if self.snapshot is not None else self.storage.first_index()

    def last_term(self) -> int:
        """Return the term of the newest entry."""
        return self.term(self.last_index)

    def term(self, index: int) -> int:
        """Return the term of an entry; raises `Compacted` or `Unavailable`."""
        if index > self.stable:
            position = index - self.stable - 1
            if position >= len(self.unstable):
                raise Unavailable(f"entry {index} is beyond the log's end at {self.last_index}")
            return self.unstable[position].term
        if self.snapshot is not None:
            if index == self.snapshot.metadata.index:
                return self.snapshot.metadata.term
            raise Compacted(f"entry {index} was replaced by the snapshot at {self.snapshot.metadata.index}")
        if index == 0:
            return 0
        return self.storage.term(index)

    def matches(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this index and term."""
        try:
            return self.term(index) == term
        except (Compacted, Unavailable):
            return False

    def is_up_to_date(self, index: int, term: int) -> bool:
        """Return whether a log that ends with this entry is at least as up to date as this one (paper, 5.4.1)."""
        last_term = self.last_term()
        return term > last_term or (term == last_term and index >= self.last_index)

    def entries(self, low: int, max_bytes: int) -> list[Entry]:
        """Return entries from `low` on, up to `max_bytes` but at least one; raises `Compacted`."""
        stable, high = self.stable, low + MAX_ENTRIES_PER_READ
        if stable < low == self.last_index:
            return self.unstable[-1:]
        if low > stable:
            return limit_bytes(self.unstable[low - stable - 1 : high - stable - 1], max_bytes)
        if self.snapshot is not None:
            raise Compacted(f"entry {low} was replaced by the snapshot at {self.snapshot.metadata.index}")
        stored = self.storage.entries(low, min(stable + 1, high), max_bytes)
        if high <= stable + 1 or not self.unstable or stored[-1].index < stable:
            return stored
        return limit_bytes(stored + self.unstable[: high - stable - 1], max_bytes)

    # --- writing ------------------------------------------------------------------------------------------------

    def append(self, entries: list[Entry]) -> None:
        """Append entries, replacing everything from the first one's index on."""
        first = entries[0].index
        assert first > self.committed, f"entry {first} would replace a committed one (commit index {self.committed})"
        position = first - self.stable - 1
        if position >= 0:
            assert position <= len(self.unstable), "append leaves a gap"
            del self.unstable[position:]
        else:
            self.stable = first - 1
            self.unstable = []
        self.unstable += entries
        self.last_index = entries[-1].index
        # The replaced entries may be in a write in flight. When it finishes, it must not make their successors stable.
        if first < self.taken:
            self.taken = first
            for write in self._writes:
                write.last_index = min(write.last_index, first - 1)

    def maybe_append(self, index: int, log_term: int, commit: int, entries: list[Entry]) -> int | None:
        """Append a leader's entries after the entry (`index`, `log_term`); return None if that entry does not match.

        Returns the last index that is known to match the leader's log. Entries that the log already has are not
        touched, because the message may be stale and later ones may follow them (paper, figure 2, AppendEntries, step
        3).
        """
        if not self.matches(index, log_term):
            return None
        last_new = index + len(entries)
        if entries:
            conflict = self._find_conflict(entries)
            if conflict is not None:
                assert entries[conflict].index > self.committed, "an append conflicts with a committed entry"
                self.append(entries[conflict:] if conflict else entries)
        # Not beyond `last_new`: entries after it may differ from the leader's.
        self.commit_to(min(commit, last_new))
        return last_new

    def _find_conflict(self, entries: list[Entry]) -> int | None:
        """Return the position of the first entry that is not in the log, or None if all are.

        Two logs that share an entry share all entries before it (log matching; paper, figure 3). So a binary search
        works.
        """
        if entries[0].index > self.last_index:
            return 0
        last = entries[-1]
        if self.matches(last.index, last.term):
            return None
        return bisect_left(entries, True, key=lambda entry: not self.matches(entry.index, entry.term))

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """Return the highest index up to `index` whose term is at most `term`, to skip entries that cannot match.

        Terms never decrease along a log. If even the oldest entry has a newer term, returns the index before the log.
        """
        high, start = min(index, self.last_index), self.first_index()
        if high < start:
            return high
        below = bisect_right(range(start, high + 1), term, key=self.term)
        if below or self._term_at_start() <= term:
            return start + below - 1
        return max(start - 2, 0)

    def _term_at_start(self) -> int:
        """Return the term of the entry before the first one, which a snapshot replaced; 0 if it is unknown."""
        try:
            return self.term(self.first_index() - 1)
        except (Compacted, Unavailable):
            return 0

    def commit_to(self, index: int) -> bool:
        """Advance the commit index; return whether it moved."""
        if index <= self.committed:
            return False
        assert index <= self.last_index, f"commit index {index} is beyond the log's end at {self.last_index}"
        self.committed = index
        return True

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log by a snapshot."""
        self.snapshot = snapshot
        self.snapshot_in_progress = False
        self.stable = self.last_index = snapshot.metadata.index
        self.unstable = []
        self.taken = self.stable + 1
        for write in self._writes:
            write.last_index = write.snapshot_index = 0
        self.committed = self.dispatched_index = snapshot.metadata.index

    # --- through Ready ------------------------------------------------------------------------------------------

    @property
    def has_next_unstable(self) -> bool:
        """Whether there is something to write that no Ready has returned yet."""
        return self.taken <= self.last_index or (self.snapshot is not None and not self.snapshot_in_progress)

    def next_unstable(self, number: int) -> tuple[Snapshot | None, list[Entry]]:
        """Return the snapshot and the entries that no Ready has returned yet, as the write of Ready `number`."""
        snapshot = None if self.snapshot_in_progress else self.snapshot
        self.snapshot_in_progress = True
        entries = self.unstable[self.taken - self.stable - 1 :]
        last = self.last_index
        self.taken = last + 1
        self._writes.append(
            PendingWrite(
                number=number,
                last_index=last if entries else 0,
                snapshot_index=snapshot.metadata.index if snapshot is not None else 0,
            )
        )
        return snapshot, entries

    def stable_to(self, number: int) -> bool:
        """Record that all Readys up to `number` are on disk; return whether more of the log became stable."""
        before = self.stable
        while self._writes and self._writes[0].number <= number:
            write = self._writes.popleft()
            if write.snapshot_index:
                self.snapshot = None
            if write.last_index > self.stable:
                del self.unstable[: write.last_index - self.stable]
                self.stable = write.last_index
        return self.stable > before

    @property
    def has_next_committed(self) -> bool:
        """Whether there are entries to apply; never while a snapshot is being installed."""
        return (
            self.dispatched_index < self.committed
            and self.dispatched_index < self.stable
            and self.snapshot is None
            and self.applying_bytes < self.max_applying_bytes
        )

    def next_committed(self, max_bytes: int) -> list[Entry]:
        """Return the next committed entries to apply, up to `max_bytes` but at least one. All are on disk."""
        low = self.dispatched_index + 1
        high = min(self.committed, self.stable, self.dispatched_index + MAX_ENTRIES_PER_READ) + 1
        entries = self.storage.entries(low, high, max_bytes)
        self.dispatched_index = entries[-1].index
        size = data_bytes(entries)
        self._applying.append((self.dispatched_index, size))
        self.applying_bytes += size
        return entries

    def applied_to(self, index: int) -> None:
        """Record that entries up to `index` are applied. A batch counts as being applied until all of it is."""
        assert index <= self.dispatched_index, (
            f"applied index {index} is beyond the last dispatched entry, {self.dispatched_index}"
        )
        self.applied = max(self.applied, index)
        applying = self._applying
        while applying and applying[0][0] <= index:
            self.applying_bytes -= applying.popleft()[1]

    def has_unapplied_membership(self, *, after: int) -> bool:
        """Return whether a committed membership change is not applied yet; the node must not campaign before."""
        committed, on_disk = self.committed, min(self.committed, self.stable)
        after = max(after, self.applied)
        if self.snapshot is None and any(index <= on_disk for index in self.storage.membership_changes(after)):
            return True
        return any(entry.kind is MEMBERSHIP for entry in self.unstable if after < entry.index <= committed)
