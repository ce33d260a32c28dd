"""Raft's log and hard state on disk.

**Records.** The Raft log and the hard state are two topics of a Walrus log. One record of the topic `log` is one Raft
entry, and its offset is the entry's index. So no second index is needed: `replace_from` replaces a conflicting suffix,
and `reset_topic` moves the log behind a received snapshot. A record contains, little-endian:

    term u64 | kind u8 | the entry's data

The topic `hard_state` has records of (term u64, vote u64). The last one counts; the others are trimmed.

**Recovery.** The two topics are not written atomically. After a crash, entries of a term may be there while the hard
state of that term is missing. If the last entry has a newer term than the hard state, the open therefore takes over
that term and clears the vote. That is safe, because a vote is only sent after its own record has been synced: a missing
record means that no vote was given.

Walrus has compared the checksum of every record that is read. A record that cannot be decoded is therefore not corrupt.
Another version of this program has written it, or someone has edited the file.
"""

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator
from typing import TypeVar

from octopii.errors import CorruptLogError
from octopii.raft import Compacted, ConfState, Entry, EntryKind, HardState, Snapshot, Unavailable
from octopii.raft.messages import MEMBERSHIP
from octopii.raft.storage import limit_bytes
from octopii.walrus import Entry as Record
from octopii.walrus import Log
from octopii.wire.frames import MalformedMessage

T = TypeVar("T")


def sync_log(log: Log) -> None:
    """Sync a log and wait."""
    ticket = log.begin_sync()
    if ticket is not None:
        ticket.run()
        log.finish_sync(ticket)


def last_record(log: Log, topic: str, decode: Callable[[bytes], T]) -> T | None:
    """The newest record of a topic, or None.

    Raises `CorruptLogError` with directory, topic and record if `decode` raises `MalformedMessage`.
    """
    if topic not in log.topics():
        return None
    offset = log.next_offset(topic) - 1
    if offset < log.first_offset(topic):
        return None
    (record,) = log.read_from(topic, offset, 1)
    try:
        return decode(record.data)
    except MalformedMessage as error:
        raise unreadable(log, topic, offset, error) from error


def replace_record(log: Log, topic: str, record: bytes) -> None:
    """Append a record and trim all but the one before it, which counts until the new one is durable."""
    offset = log.append_for_topic(topic, record, urgent=True)
    if offset > 1:
        log.trim(topic, offset - 1)


def unreadable(log: Log, topic: str, offset: int, error: Exception) -> CorruptLogError:
    """Create the error for a record that this program cannot have written."""
    return CorruptLogError(
        f"record {offset} of topic {topic} in {log.path} was not written by this version of the program: {error}",
        path=log.path,
        topic=topic,
    )


# --- log store --------------------------------------------------------------------------------------------------------

_ENTRY = struct.Struct("<QB")
_HARD_STATE = struct.Struct("<QQ")

TOPIC_PREFIX = "group-1"
"""Begins the names of all topics. The number is that of the Raft group; there is only one today."""

SCAN_BYTES = 4 << 20
"""Bytes of log read at a time at open, to collect the terms."""

_KINDS = {int(kind): kind for kind in EntryKind}


class LogStore:
    """Raft's `Storage` on Walrus. `prefix` names the Raft group that owns the topics."""

    def __init__(self, log: Log, *, prefix: str, cache_bytes: int, newest_snapshot: Callable[[], Snapshot]) -> None:
        self._log = log
        self._log_topic = f"{prefix}/log"
        self._hard_state_topic = f"{prefix}/hard_state"
        self._newest_snapshot = newest_snapshot
        self._cache_limit = cache_bytes
        self._cache: list[Entry] = []
        self._cache_bytes = 0
        # Runs of entries of the same term: _run_starts[i] is the first index of term _run_terms[i].
        self._run_starts: list[int] = []
        self._run_terms: list[int] = []
        self.conf_state: ConfState = ConfState()
        self.memberships: list[Entry] = []  # the membership entries in the log; entry 1 counts as one
        self.hard_state: HardState = HardState(term=0, vote=0)
        if self._log_topic not in log.topics():
            log.reset_topic(self._log_topic, 1)
        self._first = log.first_offset(self._log_topic)
        self._next = log.next_offset(self._log_topic)
        self._is_set_aside = False
        self._collect_terms()
        self._load_hard_state()

    def _collect_terms(self) -> None:
        if self._first == 1:
            self._note_term(0, 0)
        index = self._first
        while index < self._next:
            records = self._log.read_from(self._log_topic, index, SCAN_BYTES)
            for record in records:
                if len(record.data) < _ENTRY.size:
                    self._decoded([record])
                term, kind = _ENTRY.unpack_from(record.data)
                self._note_term(record.offset, term)
                if kind == MEMBERSHIP or record.offset == 1:
                    self.memberships += self._decoded([record])
            index = records[-1].offset + 1

    def _decoded(self, records: list[Record]) -> list[Entry]:
        try:
            return [decode_entry_record(record.offset, record.data) for record in records]
        except MalformedMessage as error:
            raise unreadable(self._log, self._log_topic, records[0].offset, error) from error

    def _note_term(self, index: int, term: int) -> None:
        if not self._run_terms or self._run_terms[-1] != term:
            self._run_starts.append(index)
            self._run_terms.append(term)

    def _load_hard_state(self) -> None:
        hard_state = last_record(self._log, self._hard_state_topic, decode_hard_state)
        if hard_state is not None:
            self.hard_state = hard_state
        last_term = self._run_terms[-1] if self._run_terms else 0
        if last_term > self.hard_state.term:
            self.hard_state = HardState(term=last_term, vote=0)

    # --- for the Raft core: reading -----------------------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Hard state and membership at the open."""
        return self.hard_state, self.conf_state

    def first_index(self) -> int:
        """Index of the oldest entry; the last index plus one if there is none."""
        return self._first

    def last_index(self) -> int:
        """Index of the newest entry, or of the snapshot before the first one."""
        return self._next - 1

    def term(self, index: int) -> int:
        """Term of the entry at `index`. Raises `Compacted` below the log's start, `Unavailable` beyond its end."""
        if index >= self._next:
            raise Unavailable(f"entry {index} is beyond the end of the log, {self._next - 1}")
        run = bisect_right(self._run_starts, index) - 1
        if run < 0:
            raise Compacted(f"entry {index} is before the start of the log, {self._first}")
        return self._run_terms[run]

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Entries from `low` up to but not including `high`: as many as fit in `max_bytes`, at least one."""
        if low < self._first:
            raise Compacted(f"entry {low} is before the start of the log, {self._first}")
        if high > self._next:
            raise Unavailable(f"entry {high - 1} is beyond the end of the log, {self._next - 1}")
        if low >= high:
            return []
        cache_first = self._next - len(self._cache)
        if low >= cache_first:
            return limit_bytes(self._cache[low - cache_first : high - cache_first], max_bytes)
        return self._decoded(self._log.read_from(self._log_topic, low, max_bytes)[: high - low])

    def entries_from(self, low: int) -> Iterator[Entry]:
        """All entries from `low` on, read a few MiB at a time."""
        while low < self._next:
            run = self.entries(low, self._next, SCAN_BYTES)
            yield from run
            low += len(run)

    def term_ranges(self, high: int) -> list[tuple[int, int, int]]:
        """Term, first and last index of each run of entries with one term, up to and including entry `high`."""
        ends = [*self._run_starts[1:], self._next]
        runs = zip(self._run_terms, self._run_starts, ends, strict=False)  # an empty log may have no run
        return [(term, first, min(end - 1, high)) for term, first, end in runs if 0 < first <= high]

    def membership_changes(self, after: int) -> list[int]:
        """Indexes of the membership entries after `after`."""
        return [entry.index for entry in self.memberships if entry.index > after and entry.kind is MEMBERSHIP]

    def snapshot(self) -> Snapshot:
        """Metadata of the newest snapshot."""
        return self._newest_snapshot()

    # --- for the replica: writing -------------------------------------------------------------------------------------

    def append(self, entries: list[Entry]) -> None:
        """Write entries, replacing existing ones from the first index on. Durable with the next sync."""
        first = entries[0].index
        assert self._first <= first <= self._next, f"append at {first} to a log of {self._first}..{self._next - 1}"
        if self._is_set_aside:
            self.reset(0, 0)
        records = [_ENTRY.pack(entry.term, entry.kind) + entry.data for entry in entries]
        if first < self._next:
            self._log.replace_from(self._log_topic, first, records)
            self._forget_from(first)
        elif len(records) == 1:
            self._log.append_for_topic(self._log_topic, records[0])
        else:
            self._log.batch_append_for_topic(self._log_topic, records)
        self._next = first + len(entries)
        for entry in entries:
            self._note_term(entry.index, entry.term)
            self._cache_bytes += len(entry.data)
            if entry.kind == MEMBERSHIP or entry.index == 1:
                self.memberships.append(entry)
        self._cache += entries
        if self._cache_bytes > self._cache_limit:
            self._shrink_cache()

    def save_hard_state(self, state: HardState) -> None:
        """Write term and vote. Durable with the next sync."""
        record = _HARD_STATE.pack(state.term, state.vote)
        offset = self._log.append_for_topic(self._hard_state_topic, record, urgent=True)
        self._log.trim(self._hard_state_topic, max(0, offset - 1))
        self.hard_state = state

    def compact(self, before: int) -> None:
        """Trim the entries before index `before`. The term of the last trimmed one stays known."""
        before = min(before, self._next)
        if before <= self._first:
            return
        self._log.trim(self._log_topic, before)
        self._first = before
        keep = bisect_right(self._run_starts, before - 1) - 1
        if keep > 0:
            del self._run_starts[:keep], self._run_terms[:keep]
        self.memberships = [entry for entry in self.memberships if entry.index >= before]
        excess = len(self._cache) - (self._next - before)
        if excess > 0:
            self._drop_cached(excess)

    def reset(self, index: int, term: int) -> None:
        """Delete the whole log. It continues after a snapshot at `index`."""
        self._log.reset_topic(self._log_topic, index + 1)
        self._is_set_aside = False
        self._begin_after(index, term)

    def set_aside(self) -> None:
        """Treat the log as empty. Its entries stay on disk until the next `append` or `reset`."""
        self._is_set_aside = True
        self._begin_after(0, 0)

    def _begin_after(self, index: int, term: int) -> None:
        self._first = self._next = index + 1
        self._run_starts, self._run_terms = [index], [term]
        self._cache, self._cache_bytes = [], 0
        self.memberships = []

    def record_term(self, index: int, term: int) -> None:
        """After an open, take over the term just before the log's start from a snapshot."""
        if index == self._first - 1 and (not self._run_starts or self._run_starts[0] > index):
            self._run_starts.insert(0, index)
            self._run_terms.insert(0, term)

    def size_from(self, index: int) -> int:
        """Approximate bytes of the entries from `index` on, which is the cost of sending them."""
        stats = self._log.stats(self._log_topic)
        count = self._next - self._first
        return 0 if count <= 0 else stats.bytes * max(0, self._next - index) // count

    def _forget_from(self, index: int) -> None:
        while self._run_starts and self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()
        while self.memberships and self.memberships[-1].index >= index:
            self.memberships.pop()
        cache_first = self._next - len(self._cache)
        keep = max(0, index - cache_first)
        self._cache_bytes -= sum(len(entry.data) for entry in self._cache[keep:])
        del self._cache[keep:]

    def limit_cache(self, cache_bytes: int) -> None:
        """Change how many bytes of entries are kept in memory."""
        self._cache_limit = cache_bytes
        if self._cache_bytes > cache_bytes:
            self._shrink_cache()

    def _shrink_cache(self) -> None:
        """Drop old entries down to half of the limit, which keeps this rare. The newest entry always stays."""
        size, drop = self._cache_bytes, 0
        while size > self._cache_limit // 2 and drop < len(self._cache) - 1:
            size -= len(self._cache[drop].data)
            drop += 1
        self._drop_cached(drop)

    def _drop_cached(self, count: int) -> None:
        self._cache_bytes -= sum(len(entry.data) for entry in self._cache[:count])
        del self._cache[:count]


def decode_entry_record(index: int, record: bytes) -> Entry:
    """Decode a record of the topic `log`. Raises `MalformedMessage`."""
    try:
        term, kind = _ENTRY.unpack_from(record)
        return Entry(term=term, index=index, kind=_KINDS[kind], data=record[_ENTRY.size :])
    except (struct.error, KeyError) as error:
        raise MalformedMessage(f"a log record of {len(record)} bytes: {error}") from error


def decode_hard_state(record: bytes) -> HardState:
    """Decode a record of the topic `hard_state`. Raises `MalformedMessage`."""
    if len(record) != _HARD_STATE.size:
        raise MalformedMessage(f"a hard state of {len(record)} bytes")
    term, vote = _HARD_STATE.unpack(record)
    return HardState(term=term, vote=vote)
