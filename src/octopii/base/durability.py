"""Fsync schedules: when written bytes reach the disk. Walrus and nodes share them.

`SyncEach` is the default everywhere: no write is acknowledged before `fdatasync` has returned. `Milliseconds` and
`NoFsync` trade durability for speed and have to be chosen explicitly.
"""

import msgspec


class SyncEach(msgspec.Struct, frozen=True):
    """Sync each write to disk before it is acknowledged. This is the default."""


class Milliseconds(msgspec.Struct, frozen=True):
    """Sync each write at most `interval` milliseconds after it was acknowledged.

    If the process dies, nothing is lost. If the operating system or the host dies, the last `interval` milliseconds of
    acknowledged writes may be lost.
    """

    interval: int

    def __post_init__(self) -> None:
        if isinstance(self.interval, bool) or not isinstance(self.interval, int) or not 1 <= self.interval <= 60_000:
            raise ValueError(
                f"Milliseconds takes a whole number of milliseconds from 1 to 60000, not {self.interval!r}"
            )


class NoFsync(msgspec.Struct, frozen=True):
    """Sync only in `sync()` and `close()`. If the host dies, every write since the last sync may be lost."""


FsyncSchedule = SyncEach | Milliseconds | NoFsync
