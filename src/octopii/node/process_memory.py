"""Measures the memory of this process, so that deleting data shows although Python seldom gives memory back.

The resident size says what the process occupies. After a delete it often stays the same, because a page is only
returned if nothing at all is left on it. The allocators use the gaps again, though, and they can say how much is still
allocated: glibc in bytes, and Python in blocks. So near a limit, the gauge keeps a *mark* of the moment at which the
most was allocated, and subtracts what has been freed since.

That is an estimate, and gaps only fit objects of similar sizes. So if the process grows well beyond the mark, the gaps
have not helped, and the resident size counts again.
"""

import contextlib
import ctypes
import mmap
import os
import sys
import time
from typing import Final

import msgspec

from octopii.errors import ConfigError
from octopii.node.memory import LIBC, RELEASE_BYTES, release_free_memory
from octopii.node.system_memory import SystemMemory
from octopii.replica.core.usage import MemoryUsage

NEAR_PART = 0.7
"""Part of the limit from which the gauge reads at each tick, and asks the allocators."""

READ_SECONDS = 1.0
"""Seconds between two readings below that, unless `max_memory` is set or the process is growing."""

GROWTH_BYTES = 1 << 20
"""Growth between two readings from which the next one comes with the next tick."""

SYSTEM_SECONDS = 10.0
"""Seconds between two looks at the cgroups and the host. Their limits and their other processes may change."""

SYSTEM_GROWTH = 1.05
"""Growth of this process after which the next look comes at once."""

PAUSE_FACTOR = 50
"""The allocators walk through their gaps to count them. The next count waits this many times as long as that took."""

MAX_GROWTH = 1.1
"""Factor by which the resident size may exceed that of the mark before the mark is given up."""

MIN_BLOCK_BYTES, MAX_BLOCK_BYTES = 16, 512
"""The sizes of the blocks of Python's allocator. It passes larger objects on to the C library."""

_STATM: Final = "/proc/self/statm"


class _MallocInfo(ctypes.Structure):
    """`struct mallinfo2` of glibc 2.33."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


class Allocated(msgspec.Struct, frozen=True):
    """The resident bytes of the process, the bytes that it has from `malloc`, and Python's blocks."""

    resident: int
    malloc_bytes: int
    blocks: int

    def freed_since(self, mark: "Allocated") -> int:
        """Estimate by how many bytes less is allocated than at an earlier moment; negative for more."""
        block_bytes = (mark.resident - mark.malloc_bytes) / max(1, mark.blocks)
        block_bytes = min(max(block_bytes, MIN_BLOCK_BYTES), MAX_BLOCK_BYTES)
        return mark.malloc_bytes - self.malloc_bytes + int((mark.blocks - self.blocks) * block_bytes)


class MemoryGauge:
    """See the module's docstring. Times are monotonic seconds."""

    def __init__(self, max_memory: int) -> None:
        """Raises `ConfigError` for a `max_memory` on a system where the memory cannot be measured."""
        is_supported = os.path.exists(_STATM)
        if max_memory and not is_supported:
            raise ConfigError(f"max_memory needs Linux, with {_STATM}: remove the setting", field="max_memory")
        self._max_memory = max_memory
        self._system = SystemMemory()
        self._system_limit, self._system_limit_name = 0, ""
        self._next_system = self._next_count = 0.0
        self._resident_at_look = 0
        self._mark: Allocated | None = None
        self._freed = 0  # since the mark
        self._least_unallocated = 0  # resident bytes beyond those from `malloc`, since memory was last released
        self._last = MemoryUsage()
        self.next_reading: float = 0.0 if is_supported else float("inf")
        """When `read` is due."""

    def read(self, now: float) -> MemoryUsage:
        """Measure the memory. If the process has no file descriptor left for that, return the last result."""
        try:
            virtual, resident = _read_sizes()
        except OSError:
            return self._last
        if now >= self._next_system or resident > SYSTEM_GROWTH * self._resident_at_look:
            self._next_system, self._resident_at_look = now + SYSTEM_SECONDS, resident
            if (room := self._system.room(virtual)) is not None:
                self._system_limit, self._system_limit_name = resident + max(0, room[0]), room[1]
        limit = min(self._max_memory or sys.maxsize, self._system_limit or sys.maxsize)
        is_near, is_growing = resident > NEAR_PART * limit, resident >= self._last.resident + GROWTH_BYTES
        self.next_reading = now if is_near or is_growing or self._max_memory else now + READ_SECONDS
        if not is_near or (self._mark is not None and resident > MAX_GROWTH * self._mark.resident):
            self._mark, self._freed = None, 0
        if is_near and now >= self._next_count:
            began = time.thread_time()
            resident = self._count(resident)
            self._next_count = now + PAUSE_FACTOR * (time.thread_time() - began)
        used = min(resident, self._mark.resident - self._freed) if self._mark and self._freed else resident
        self._last = MemoryUsage(resident, max(0, used), self._system_limit, self._system_limit_name)
        return self._last

    def _count(self, resident: int) -> int:
        """Release what is free, whoever has freed it and when, and compare with the mark. Return the resident size."""
        malloc_bytes = _malloc_bytes()
        self._least_unallocated = min(self._least_unallocated, resident - malloc_bytes)
        if resident - malloc_bytes >= self._least_unallocated + RELEASE_BYTES:
            release_free_memory()
            with contextlib.suppress(OSError):
                resident = _read_sizes()[1]
            self._least_unallocated = resident - malloc_bytes
        allocated = Allocated(resident, malloc_bytes, sys.getallocatedblocks())
        self._freed = 0 if self._mark is None else max(0, allocated.freed_since(self._mark))
        if not self._freed:
            self._mark = allocated
        return resident


def resident_bytes() -> int:
    """Return the resident bytes of this process that belong to no file. Without `/proc`, the most that it has had."""
    try:
        return _read_sizes()[1]
    except OSError:
        import resource  # Windows lacks it

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _read_sizes() -> tuple[int, int]:
    """Return the bytes of the address space, and the resident bytes that belong to no file."""
    descriptor = os.open(_STATM, os.O_RDONLY)
    try:
        virtual, resident, of_files, *_ = map(int, os.read(descriptor, 256).split())
    finally:
        os.close(descriptor)
    return virtual * mmap.PAGESIZE, (resident - of_files) * mmap.PAGESIZE


def _malloc_bytes() -> int:
    """Return the bytes that are allocated with glibc's `malloc`; 0 with another or an older library."""
    if not hasattr(LIBC, "mallinfo2"):
        return 0
    LIBC.mallinfo2.restype = _MallocInfo
    info = LIBC.mallinfo2()
    return int(info.uordblks + info.hblkhd)
