"""Deletes large files in small steps.

Freeing gigabytes at once keeps a disk busy for seconds, above all on a volume that is mounted with `discard`. The syncs
of the log would wait for that, and all commands with them.
"""

import os
import signal
import sys
from contextlib import ExitStack, suppress

if sys.platform == "linux":
    import fcntl

STEP_BYTES = 4 << 20
"""Bytes that are freed at a time."""


def delete_in_steps(path: str) -> None:
    """Delete a file or a link. Raises `OSError`."""
    with ExitStack() as stack:
        if sys.platform == "linux" and os.lstat(path).st_size > STEP_BYTES:
            with suppress(OSError):  # such as a file that is read-only; `unlink` then frees it at once
                file = stack.enter_context(open(path, "r+b"))
                stack.callback(free_in_steps, file.fileno())
        os.unlink(path)


def free_in_steps(descriptor: int) -> None:
    """Empty a deleted file before it is closed, unless somebody could still read it. Raises nothing."""
    if sys.platform == "linux":
        with suppress(OSError):
            status = os.fstat(descriptor)
            if status.st_nlink or status.st_size <= STEP_BYTES:  # an operator may keep a hard link as a backup
                return
            # If somebody opens the file during the lease, this process gets a signal. The default is SIGIO, which would
            # end it, while SIGURG is ignored.
            fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
            # The system refuses this lease while any process has the file open through another descriptor.
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            for size in reversed(range(0, status.st_size, STEP_BYTES)):
                os.ftruncate(descriptor, size)
