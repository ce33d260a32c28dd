"""With this directory in PYTHONPATH, a Python process on Linux lacks what Windows lacks, and Octopii takes it for one.

Files, sockets and signals still behave as on Linux.
"""

import asyncio
import ctypes
import os
import select
import signal
import socket
import subprocess  # noqa: F401  (like asyncio, it needs the true system while it is imported)
import sys
import time

MISSING_MODULES = "fcntl grp pty pwd readline resource syslog termios tty uvloop"
MISSING_NAMES = {
    os: """O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK chown eventfd fchmod fdatasync fork getegid geteuid getgid
        getloadavg getpgid getpgrp getuid killpg mkfifo posix_fadvise posix_fallocate pread preadv pwrite pwritev readv
        register_at_fork sched_getaffinity set_blocking setsid statvfs sysconf tcgetpgrp uname writev""",
    select: "epoll poll",
    signal: """SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTSTP SIGUSR1 SIGUSR2 SIGWINCH alarm
        pthread_kill pthread_sigmask setitimer""",
    socket: "MSG_DONTWAIT SOCK_CLOEXEC SOCK_NONBLOCK SO_REUSEPORT TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime clock_gettime_ns pthread_getcpuclockid tzset",
}


class Platform(str):
    """Equals "win32" for Octopii. The standard library and other packages need the truth."""

    __hash__ = str.__hash__

    def _answer(self, other):
        asker = sys._getframe(2).f_globals.get("__name__", "")
        return other == ("win32" if asker.startswith("octopii") else str(self))

    def __eq__(self, other):
        return self._answer(other)

    def __ne__(self, other):
        return not self._answer(other)


def _not_implemented(*_arguments):
    raise NotImplementedError


def _load_library(self, name, *arguments, load=ctypes.CDLL.__init__, **options):
    if name is None:
        raise TypeError("Windows has no library without a name")
    load(self, name, *arguments, **options)


sys.platform = Platform(sys.platform)
sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))
for _module, _names in MISSING_NAMES.items():
    for _name in _names.split():
        vars(_module).pop(_name, None)
os.O_BINARY = 0
ctypes.CDLL.__init__ = _load_library
for _name in ("add_reader", "add_writer", "add_signal_handler", "create_unix_connection"):
    setattr(asyncio.SelectorEventLoop, _name, _not_implemented)
