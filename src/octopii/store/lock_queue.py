"""The attempts to get one lock, semaphore or election."""

from collections import OrderedDict
from collections.abc import Collection, Iterator
from itertools import chain

from octopii.store.messages import decode_attempt


class LockQueue:
    """The keys of attempts in the order of their creation. The first `limit` of them hold the lock.

    Each attempt names a limit, and that of the first one counts. While all agree, no step depends on the length of the
    queue. The methods that change it return the other attempts whose turn has changed, so that only those are told.
    """

    def __init__(self) -> None:
        self._limit = 0
        # Each key with its own limit. A dict would search past all deleted keys for its first one.
        self._holders: OrderedDict[str, int] = OrderedDict()
        self._waiters: OrderedDict[str, int] = OrderedDict()
        self.granted_at: float | None = None
        """The date of the last grant, in UTC seconds. It is no replicated state: after a snapshot, it is unknown."""

    def __len__(self) -> int:
        return len(self._holders) + len(self._waiters)

    def __iter__(self) -> Iterator[str]:
        return chain(self._holders, self._waiters)

    @property
    def limit(self) -> int:
        """How many may hold the lock at once."""
        return self._limit

    @property
    def holders(self) -> Collection[str]:
        """The attempts that hold the lock."""
        return self._holders

    @property
    def waiters(self) -> Collection[str]:
        """All other attempts, in their order."""
        return self._waiters

    def holds(self, key: str) -> bool:
        """Whether an attempt is one of the first."""
        return key in self._holders

    def holds_with_own_limit(self, key: str) -> bool:
        """Whether an attempt is one of the first, and agrees with the first one on their number."""
        return self._holders.get(key) == self._limit

    def put(self, key: str, value: bytes) -> list[str]:
        """Add an attempt at the end, or replace the value of one."""
        try:
            limit = decode_attempt(value).limit
        except (ValueError, RecursionError):  # the store accepts any value
            limit = 0
        (self._holders if key in self._holders else self._waiters)[key] = limit
        return self._grant()

    def remove(self, key: str) -> list[str]:
        """Remove an attempt."""
        del (self._holders if key in self._holders else self._waiters)[key]
        return self._grant()

    def _grant(self) -> list[str]:
        limit = next(iter((self._holders or self._waiters).values()), 0)
        has_new_limit, self._limit = limit != self._limit, limit
        if has_new_limit:
            self._holders.update(self._waiters)
            self._holders, self._waiters = OrderedDict(), self._holders
        granted: list[str] = []
        while self._waiters and len(self._holders) < limit:
            key, own_limit = self._waiters.popitem(last=False)
            self._holders[key] = own_limit
            granted.append(key)
        return list(self) if has_new_limit else granted
