"""The idempotency keys of a cluster, each with the result of its first call.

The table is a part of the store, because backups contain that, and no sessions. Times are nanoseconds of
`ReplicatedTime.monotonic`.

Only the number of keys and their times decide whether a command is applied. The sizes of results do not, because they
may differ between members during a deploy. They only decide for how long a result is kept: above a limit, the keys that
expire first lose theirs. Rejections have their own limit, so that no error text displaces a result.
"""

import math
from collections.abc import Iterable
from heapq import heapify, heappop, heappush

import msgspec

MAX_RESULT_BYTES = 128 << 20
"""Maximum bytes of the results of all keys. They are in the memory and the snapshots of every node."""

MAX_REJECTION_BYTES = 32 << 20
"""The same for rejections."""

MAX_EXPIRED_AT_ONCE = 256
"""Maximum keys that one step deletes, in a few milliseconds. The others count as absent until a later step."""


class KeyRecord(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False):
    """A key, the hashes of its first call, and the encoded result of that call; empty if it is no longer kept."""

    expires_ns: int
    id: bytes
    command_hash: bytes
    request_hash: bytes
    is_rejection: bool
    result: bytes


class IdempotencyUsage(msgspec.Struct, frozen=True):
    """How many keys a table has, the bytes of their results, and when the first one expires."""

    keys: int = 0
    result_bytes: int = 0
    next_expiry_ns: float = math.inf


class _Heap:
    """Records, of which the first one expires first, and the bytes of their results."""

    def __init__(self, records: list[KeyRecord]) -> None:
        heapify(records)
        self.records = records
        self.size = sum(len(record.result) for record in records)

    def push(self, record: KeyRecord) -> None:
        heappush(self.records, record)
        self.size += len(record.result)

    def pop(self) -> KeyRecord:
        record = heappop(self.records)
        self.size -= len(record.result)
        return record


class IdempotencyTable:
    """All keys at one applied index; see the module's docstring."""

    def __init__(self, records: Iterable[KeyRecord] = ()) -> None:
        """`records` are those of `capture`."""
        results, rejections, dropped = list[KeyRecord](), list[KeyRecord](), list[KeyRecord]()
        self._by_id: dict[bytes, KeyRecord] = {}
        for record in records:
            (dropped if not record.result else rejections if record.is_rejection else results).append(record)
            if self._by_id.setdefault(record.id, record).expires_ns < record.expires_ns:
                self._by_id[record.id] = record  # the key was used again before its expired record was deleted
        self._heaps = self._results, self._rejections, self._dropped = _Heap(results), _Heap(rejections), _Heap(dropped)
        self.next_expiry_ns: float = self._first_expiry()
        """Until this time, `expire` has nothing to do."""
        self.has_changed: bool = False
        """Whether `usage` may be another one. The replica resets it."""

    @property
    def usage(self) -> IdempotencyUsage:
        """How much the table holds."""
        return IdempotencyUsage(len(self), self._results.size, self.next_expiry_ns)

    def __len__(self) -> int:
        return len(self._results.records) + len(self._rejections.records) + len(self._dropped.records)

    def find(self, key_id: bytes, now_ns: int) -> KeyRecord | None:
        """Return the record of a key, unless it has expired."""
        record = self._by_id.get(key_id)
        return record if record is not None and now_ns <= record.expires_ns else None

    def make_room(self, max_keys: int, now_ns: int) -> bool:
        """Delete expired keys if the table is full. Return whether another key fits."""
        if len(self) >= max_keys:
            self.expire(now_ns)
        return len(self) < max_keys

    def add(self, record: KeyRecord) -> None:
        """Add a key that `find` has not found."""
        heap, limit = (
            (self._rejections, MAX_REJECTION_BYTES) if record.is_rejection else (self._results, MAX_RESULT_BYTES)
        )
        self._by_id[record.id], self.has_changed = record, True
        self.next_expiry_ns = min(self.next_expiry_ns, record.expires_ns)
        heap.push(record)
        while heap.size > limit:
            oldest = heap.pop()
            dropped = msgspec.structs.replace(oldest, result=b"")
            self._dropped.push(dropped)
            if self._by_id.get(oldest.id) is oldest:
                self._by_id[oldest.id] = dropped

    def expire(self, now_ns: int) -> None:
        """Delete expired keys, the earliest first, whichever results they have."""
        for _ in range(MAX_EXPIRED_AT_ONCE):
            if now_ns <= self.next_expiry_ns:
                return
            record = min((heap for heap in self._heaps if heap.records), key=lambda heap: heap.records[0]).pop()
            if self._by_id.get(record.id) is record:
                del self._by_id[record.id]
            self.next_expiry_ns, self.has_changed = self._first_expiry(), True

    def _first_expiry(self) -> float:
        return min((heap.records[0].expires_ns for heap in self._heaps if heap.records), default=math.inf)

    def capture(self) -> list[KeyRecord]:
        """Copy references to all records, for a snapshot."""
        return [*self._results.records, *self._rejections.records, *self._dropped.records]
