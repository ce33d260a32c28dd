"""With this directory in PYTHONPATH, a Python process on Linux lacks what macOS lacks, and Octopii takes it for one.

Sockets follow those rules of macOS that are stricter than Linux's. Only calls through Python's own modules see that.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import resource
import select
import signal
import socket
import struct
import sys
import sysconfig
import threading
import time
from pathlib import Path

import uvloop  # noqa: F401  (it needs a plain string in `sys.platform` while it is imported)

TESTS = str(Path(__file__).parents[2])

MISSING_NAMES = {
    fcntl: "F_ADD_SEALS F_GETPIPE_SZ F_GETSIG F_NOTIFY F_SETLEASE F_SETPIPE_SZ F_SETSIG",
    mmap: "MADV_DONTFORK MADV_HUGEPAGE MADV_REMOVE MAP_POPULATE",
    os: """EFD_CLOEXEC EFD_NONBLOCK O_DIRECT O_NOATIME O_PATH O_TMPFILE RWF_NOWAIT copy_file_range eventfd eventfd_read
        eventfd_write fdatasync getrandom getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate
        removexattr sched_getaffinity sched_setaffinity setns setxattr splice unshare waitid""",
    resource: "RUSAGE_THREAD prlimit",
    select: "POLLRDHUP epoll",
    signal: "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
MISSING_C_FUNCTIONS = ("fallocate", "mallinfo2", "malloc_trim", "mallopt")

F_FULLFSYNC, F_PUNCHHOLE = 51, 99
PUNCH_HOLE_OF_LINUX = 3
BOTH_DIRECTIONS_ENDED = select.POLLHUP | select.POLLRDHUP

EARLIER_THREADS = 2**32
"""macOS numbers all threads since the boot, with 64 bits."""

_fallocate = ctypes.CDLL(None, use_errno=True).fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


class Platform(str):
    """Equals "darwin" for Octopii and its tests. The standard library and other packages need the truth."""

    __hash__ = str.__hash__

    def _answer(self, other):
        asker = sys._getframe(2).f_globals
        is_ours = asker.get("__name__", "").startswith("octopii") or asker.get("__file__", "").startswith(TESTS)
        return other == ("darwin" if is_ours else str(self))

    def __eq__(self, other):
        return self._answer(other)

    def __ne__(self, other):
        return not self._answer(other)


Platform.__name__ = "str"  # pytest-xdist sends the value to its workers, and chooses the encoding by this name


def _error(number):
    return OSError(number, os.strerror(number))


def _control(descriptor, command, argument=0, *, control=fcntl.fcntl, fsync=os.fsync):
    if command == F_FULLFSYNC:
        return fsync(descriptor)
    if command != F_PUNCHHOLE:
        return control(descriptor, command, argument)
    _, _, position, size = struct.unpack("=IIqq", argument)
    if _fallocate(descriptor, PUNCH_HOLE_OF_LINUX, position, size):
        raise OSError(ctypes.get_errno(), "cannot punch a hole")
    return argument


def _find_c_function(library, name, *, find=ctypes.CDLL.__getitem__):
    if name in MISSING_C_FUNCTIONS:
        raise AttributeError(name)
    return find(library, name)


def _hide_proc(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and f"{arguments[0]}/".startswith("/proc/"):
        raise _error(errno.ENOENT)


def _read_clock(clock, *, read=time.clock_gettime):
    seconds = read(clock)
    if clock < 0:  # Linux names the clocks of threads in this way
        raise _error(errno.EINVAL)
    return seconds


def _resource_usage(who, *, measure=resource.getrusage):
    """The peak of memory is in bytes, and not in KiB."""
    user, system, peak, *others = measure(who)
    return resource.struct_rusage((user, system, peak * 1024, *others))


def _bind(self, address, *, bind=socket.socket.bind):
    """SO_REUSEADDR gets a port that only connections still use, but not one that another socket has bound."""
    if self.family == socket.AF_UNIX:
        if address[:1] in ("\0", b"\0"):  # only Linux has abstract addresses
            raise _error(errno.ENOENT)
        return bind(self, address)
    if address[0].startswith("127.") and address[0] != "127.0.0.1":
        raise _error(errno.EADDRNOTAVAIL)

    # Linux shares a port only if both sockets have the option. So a socket does without it until it listens.
    allows_reuse = self.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
    self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    try:
        return bind(self, address)
    except OSError:
        self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, allows_reuse)
        return bind(self, address)


def _listen(self, *backlog, listen=socket.socket.listen):
    """The connections inherit SO_REUSEADDR, so that they do not keep the port from the next listener."""
    self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listen(self, *backlog)


def _set_option(self, *arguments, set_option=socket.socket.setsockopt):
    """A connection that has been reset takes no options."""
    set_option(self, *arguments)
    poll = select.poll()
    poll.register(self, BOTH_DIRECTIONS_ENDED)
    if any(events & BOTH_DIRECTIONS_ENDED == BOTH_DIRECTIONS_ENDED for _, events in poll.poll(0)):
        raise _error(errno.EINVAL)


def _thread_id(*, id_on_linux=threading.get_native_id):
    return EARLIER_THREADS + id_on_linux()


sysconfig.get_config_vars()  # read while the architecture is the true one
sys.implementation._multiarch = "darwin"
sys.platform = Platform(sys.platform)
for _module, _names in MISSING_NAMES.items():
    for _name in _names.split():
        vars(_module).pop(_name, None)
        if _name in getattr(_module, "__all__", ()):
            _module.__all__.remove(_name)
errno.ENOTSUP = 45  # on Linux, it is the same as EOPNOTSUPP
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, _control
ctypes.CDLL.__getitem__ = _find_c_function
sys.addaudithook(_hide_proc)
time.clock_gettime = _read_clock
resource.getrusage = _resource_usage
socket.socket.bind, socket.socket.listen, socket.socket.setsockopt = _bind, _listen, _set_option
threading.get_native_id = _thread_id
