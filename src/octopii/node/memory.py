"""The memory that connections use: one limit for all of them, and its return to the operating system."""

import asyncio
import ctypes
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from octopii.net.clock import boot_time
from octopii.net.connection import Connection

MAX_BUFFERED_BYTES = 96 << 20
"""Maximum bytes of incomplete frames, waiting requests and unread replies of all accepted connections."""

ROUND_ROBIN_BYTES = 8 << 20
"""Buffered bytes from which large frames are read from one connection per iteration of the event loop. Otherwise it
would read megabytes from each, while heartbeats wait."""

THROTTLE_SECONDS = 60.0
"""Seconds for which the large frames of a principal are read slowly, after it has lost a connection to the limit.
Otherwise it could keep the node busy with bytes that are thrown away."""

LARGE_FRAME_BYTES = 64 << 10
"""Bytes from which a frame counts as large."""

THROTTLED_READS = 1
"""Reads per tick of all throttled connections together. One has a few hundred kilobytes."""

CONNECTION_BYTES = 64 << 10
"""About what a connection with TLS uses when nothing waits."""

RELEASE_BYTES = 4 << 20
"""Bytes that connections have to free before it is worth returning them to the operating system."""

LIBC: Final[Any] = None if sys.platform == "win32" else ctypes.CDLL(None)
_IS_GLIBC: Final = hasattr(LIBC, "malloc_trim")
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def limit_retained_memory() -> None:
    """Keep glibc from retaining up to 64 MiB per thread after large frames. Only for a process of Octopii's own."""
    if _IS_GLIBC:
        LIBC.mallopt(_M_TRIM_THRESHOLD, RELEASE_BYTES)
        LIBC.mallopt(_M_MMAP_THRESHOLD, RELEASE_BYTES // 2)


def release_free_memory() -> None:
    """Return the pages that glibc has no use for to the operating system."""
    if _IS_GLIBC:
        LIBC.malloc_trim(0)


class BufferLimit:
    """Above the limit, the principal with the most bytes loses its largest connections.

    The largest connection of each member does not count, because members accept each other's entries of any size.
    """

    def __init__(
        self,
        max_batch_bytes: int,
        *,
        size_of: Callable[[Connection], int],
        is_member: Callable[[int], bool],
        disconnect: Callable[[Connection, str], None],
    ) -> None:
        self._limit = max(MAX_BUFFERED_BYTES, 2 * max_batch_bytes)
        self._size_of = size_of
        self._is_member = is_member
        self._disconnect = disconnect
        self._sizes: dict[Connection, int] = {}
        self._total = 0
        self._throttled_until: dict[str, float] = {}  # by principal
        self.throttled: Final[dict[Connection, None]] = {}
        """Connections that wait for a tick to be read again."""
        self._round_robin: dict[Connection, None] = {}  # those that wait for an iteration of the event loop
        self.freed: int = 0
        """Bytes of closed connections that the operating system has not got back."""
        self._freed_before = 0

    def update(self, connection: Connection) -> None:
        """Count what a connection has now. Call it as buffers grow: hundreds of megabytes can arrive in one tick."""
        self._record(connection, self._size_of(connection))
        if self._total > self._limit:
            self._enforce()

    def on_partial_frame(self, connection: Connection) -> None:
        """Count an incomplete frame. If it is large and not a member's, the rest may have to wait."""
        if connection.partial_bytes > LARGE_FRAME_BYTES and not self._member_id(connection):
            if self._is_throttled(connection):
                connection.pause_reading()
                self.throttled[connection] = None
            elif self._total > ROUND_ROBIN_BYTES:
                connection.pause_reading()
                if not self._round_robin:
                    asyncio.get_running_loop().call_soon(self._resume_next)
                self._round_robin[connection] = None
        self.update(connection)

    def _resume_next(self) -> None:
        connection = next(iter(self._round_robin))
        del self._round_robin[connection]
        if self._round_robin:
            asyncio.get_running_loop().call_soon(self._resume_next)
        connection.resume_reading()

    def _is_throttled(self, connection: Connection) -> bool:
        return self._throttled_until.get(connection.principal, 0.0) > boot_time()

    def resume_throttled(self) -> None:
        """Read from those that have waited longest, and from all whose time is over. Call it at each tick."""
        for place, connection in enumerate(list(self.throttled)):
            if place < THROTTLED_READS or not self._is_throttled(connection):
                del self.throttled[connection]
                connection.resume_reading()

    def _member_id(self, connection: Connection) -> int:
        peer = connection.peer
        return peer.node_id if peer is not None and peer.is_node and self._is_member(peer.node_id) else 0

    def on_closed(self, connection: Connection) -> None:
        """Stop counting a connection."""
        self.freed += CONNECTION_BYTES + self._sizes.get(connection, 0)
        self._record(connection, 0)

    def maybe_release(self) -> None:
        """Return the memory of closed connections to the operating system, once no more are closed."""
        if _IS_GLIBC and RELEASE_BYTES <= self.freed == self._freed_before:
            release_free_memory()
            self.freed = 0
        self._freed_before = self.freed

    def _record(self, connection: Connection, size: int) -> None:
        self._total += size - self._sizes.pop(connection, 0)
        if size:
            self._sizes[connection] = size

    def _enforce(self) -> None:
        for connection in list(self._sizes):  # some have sent their replies in the meantime
            self._record(connection, self._size_of(connection))
        counted: dict[Connection, int] = {}
        by_principal: Counter[str] = Counter()
        members: set[int] = set()
        for connection, size in sorted(self._sizes.items(), key=lambda item: -item[1]):
            member = self._member_id(connection)
            if member and member not in members:
                members.add(member)
            else:
                counted[connection] = size
                by_principal[connection.principal] += size
        now = boot_time()
        self._throttled_until = {name: end for name, end in self._throttled_until.items() if end > now}
        while by_principal.total() > self._limit:
            largest = max(counted, key=lambda each: (by_principal[each.principal], counted[each]))
            size = counted.pop(largest)
            by_principal[largest.principal] -= size
            self._throttled_until[largest.principal] = now + THROTTLE_SECONDS
            self.on_closed(largest)
            self._disconnect(largest, f"{size:,} bytes of incomplete frames, waiting requests and unread replies")
