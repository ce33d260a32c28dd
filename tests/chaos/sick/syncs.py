"""Runs any program so that its syncs can be delayed: `python -m tests.chaos.sick.syncs DIRECTORY COMMAND...`.

A seccomp filter makes each sync wait for a child process, which obeys the `Delay` of the kinds `SYNC` and `SNAPSHOT`.
Unlike a preloaded library, that also works for Go. See seccomp_unotify(2); it needs Linux 5.19, and no root.

A sync by `io_submit` cannot be delayed without blocking its caller. So that call fails while syncs are delayed, and a
node then syncs on a thread.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import select
import struct
import subprocess
import sys
import threading
from pathlib import Path
from typing import NamedTuple

from tests.chaos.sick.delays import Delay

SYNC = "sync"
SNAPSHOT = "sync of a snapshot"


class SystemCalls(NamedTuple):
    """The numbers of system calls on one architecture."""

    seccomp: int
    fsync: int
    fdatasync: int
    io_submit: int


_SYSTEM_CALLS = {"x86_64": SystemCalls(317, 74, 75, 209), "aarch64": SystemCalls(277, 82, 83, 2)}

# From linux/filter.h, linux/prctl.h and linux/seccomp.h.
_INSTRUCTION = struct.Struct("HBBI")
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = 1
_NEW_LISTENER, _WAIT_KILLABLE = 8, 32
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION = struct.Struct("=Q8xi12xi44x")  # id, system call, first argument
_RESPONSE = struct.Struct("=Q8xiI")  # id, error, flags
_CONTINUE = 1


def prefix(directory: Path) -> list[str]:
    """Return the beginning of a command line. The program keeps the process id."""
    root = Path(__file__).resolve().parents[3]
    return ["env", "-C", str(root), sys.executable, "-m", "tests.chaos.sick.syncs", str(directory)]


def can_delay_syncs() -> bool:
    """Whether this host supports the filter."""
    return subprocess.run([*prefix(Path()), "true"], capture_output=True, check=False).returncode == 0


def _install_filter(calls: SystemCalls) -> int:
    """Return the descriptor that gets a notification for each sync of this process."""
    steps = [(_LOAD, 0, 0, 0)]
    for number in (calls.fsync, calls.fdatasync, calls.io_submit):
        steps += [(_JUMP_IF_EQUAL, 0, 1, number), (_RETURN, 0, 0, _NOTIFY)]
    steps.append((_RETURN, 0, 0, _ALLOW))
    code = ctypes.create_string_buffer(b"".join(_INSTRUCTION.pack(*step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))

    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    listener = libc.syscall(calls.seccomp, _SET_MODE_FILTER, _NEW_LISTENER | _WAIT_KILLABLE, program)
    if listener < 0:
        raise OSError(ctypes.get_errno(), "seccomp")
    return listener


def _respond(listener: int, call_id: int, *, error: int = 0, after: Delay | None = None) -> None:
    if after is not None:
        after.wait()
    with contextlib.suppress(FileNotFoundError):  # the caller was killed
        fcntl.ioctl(listener, _SEND, _RESPONSE.pack(call_id, -error, 0 if error else _CONTINUE))


def _handle_call(listener: int, calls: SystemCalls, pid: int, sync: Delay, snapshot: Delay) -> None:
    call_id, number, descriptor = _NOTIFICATION.unpack(fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size)))
    if number == calls.io_submit:
        _respond(listener, call_id, error=errno.EAGAIN if sync.is_on else 0)
        return
    holds_snapshot = snapshot.is_on and "/snapshot-" in os.path.realpath(f"/proc/{pid}/fd/{descriptor}")
    delay = snapshot if holds_snapshot else sync
    if delay.is_on:
        threading.Thread(target=lambda: _respond(listener, call_id, after=delay), daemon=True).start()
    else:
        _respond(listener, call_id)


def main(directory: Path, command: list[str]) -> None:
    """Become the program, and leave a child that answers its syncs until it ends."""
    calls = _SYSTEM_CALLS[platform.machine()]
    pid = os.getpid()
    ended = os.pidfd_open(pid)
    listener = _install_filter(calls)
    if os.fork():
        os.execvp(command[0], command)

    os.setsid()  # after Ctrl-C, the program may still sync
    sync = Delay(directory, pid, SYNC)
    snapshot = Delay(directory, pid, SNAPSHOT)
    while ended not in select.select([listener, ended], [], [])[0]:  # noqa: TID251  (this process has few files)
        with contextlib.suppress(FileNotFoundError):  # a signal has interrupted the call
            _handle_call(listener, calls, pid, sync, snapshot)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
