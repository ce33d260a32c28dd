"""Finds the processes that are left in a process group.

`killpg(group, 0)` cannot tell: it also finds zombies, which in many containers nobody ever removes.
"""

import os
import subprocess
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Process(NamedTuple):
    """The ids of a process, of its parent and of its group."""

    pid: int
    parent: int
    group: int


def running_processes(groups: Collection[int]) -> list[Process]:
    """Return the processes of these groups that have not ended."""
    rows = _rows_from_proc() if sys.platform == "linux" else _rows_from_ps()
    found = [Process(int(pid), int(parent), int(group)) for pid, state, parent, group in rows if state[:1] not in b"ZX"]
    return [process for process in found if process.group in groups]


def _rows_from_proc() -> Iterator[list[bytes]]:
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # it has just ended
            if fields := Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split():
                yield [name.encode(), *fields[:3]]


def _rows_from_ps() -> Iterator[list[bytes]]:
    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "stat=", "-o", "ppid=", "-o", "pgid="]
    table = subprocess.run(command, capture_output=True, check=True, process_group=0).stdout
    return map(bytes.split, table.splitlines())
