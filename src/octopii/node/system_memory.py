"""How much more memory Linux would give this process: the least that its cgroups, its host and its limits have left."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

import msgspec

if sys.platform != "win32":
    import resource

_UNLIMITED_BYTES = 1 << 60
"""Version 1 of cgroups has no word for "no limit", but a number above this one."""


class CgroupFiles(msgspec.Struct, frozen=True):
    """Where a version of cgroups has the limit, and which lines of memory.stat the kernel cannot drop to stay below."""

    limit: str
    occupied: tuple[str, ...]


_VERSION_1: Final = CgroupFiles("memory.limit_in_bytes", ("total_rss", "total_shmem"))
_VERSION_2: Final = CgroupFiles("memory.max", ("anon", "shmem"))


class SystemMemory:
    """Reads /proc and the cgroups below `root`. It skips what it cannot read or understand."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._cgroups: list[tuple[Path, CgroupFiles]] = []
        with contextlib.suppress(OSError, ValueError, IndexError):
            self._cgroups += self._find_cgroups()

    def _find_cgroups(self) -> Iterator[tuple[Path, CgroupFiles]]:
        """Yield the directory of this process's cgroup and those of its visible parents, whose limits count too."""
        own: dict[CgroupFiles, PurePosixPath] = {}
        for line in _read_lines(self._root / "proc/self/cgroup"):
            _, controllers, path = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                own[_VERSION_1 if controllers else _VERSION_2] = PurePosixPath(path)
        for line in _read_lines(self._root / "proc/self/mountinfo"):
            fields = line.split(" ")
            top, mount_point, kind, options = fields[3], fields[4], fields[-3], fields[-1].split(",")
            files = (
                _VERSION_2 if kind == "cgroup2" else _VERSION_1 if kind == "cgroup" and "memory" in options else None
            )
            if files is not None and files in own and own[files].is_relative_to(top):
                inner = own[files].relative_to(top)  # a container sees only a part of the tree
                for level in (inner, *inner.parents):
                    if (directory := self._root / mount_point.lstrip("/") / level).joinpath(files.limit).exists():
                        yield directory, files

    def room(self, virtual_bytes: int) -> tuple[int, str] | None:
        """Return the bytes that are left, and whose they are; None if nothing is known."""
        rooms: list[tuple[int, str]] = []
        with contextlib.suppress(OSError, ValueError, KeyError):
            rooms.append((_read_table(self._root / "proc/meminfo")["MemAvailable:"] << 10, "its host"))
        for directory, files in self._cgroups:
            with contextlib.suppress(OSError, ValueError):  # version 2 writes "max" if there is no limit
                if (limit := int((directory / files.limit).read_bytes())) < _UNLIMITED_BYTES:
                    stat = _read_table(directory / "memory.stat")
                    rooms.append((limit - sum(stat.get(name, 0) for name in files.occupied), "its cgroup"))
        address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
        if address_space != resource.RLIM_INFINITY:
            rooms.append((address_space - virtual_bytes, "its address space (ulimit -v)"))
        return min(rooms, default=None)


def _read_lines(path: Path) -> list[str]:
    return path.read_text(encoding="utf-8", errors="surrogateescape").splitlines()


def _read_table(path: Path) -> dict[str, int]:
    """Read a file with a name and a number in each line."""
    return {name: int(number) for name, number, *_ in map(str.split, _read_lines(path))}
