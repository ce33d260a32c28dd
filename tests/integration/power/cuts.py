"""Power cuts on real file systems.

ext4 and XFS have an ioctl that shuts them down without writing their journal or their dirty pages. The next mount finds
only what had reached the device. This does not model a drive that loses its own cache: the image keeps every write.
A missing sync of a directory can also go unnoticed, because both file systems commit a new name with the next sync of
its file.
"""

import ctypes
import fcntl
import mmap
import os
import random
import signal
import struct
from collections.abc import Sequence
from pathlib import Path
from subprocess import Popen

from tests.chaos.disks import LoopVolume

_SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN
_NO_LOG_FLUSH = struct.pack("I", 2)
_WRITE_AND_WAIT = 7  # all flags of sync_file_range(2)


class ForeignFileSystem(Exception):
    """The directory of a volume is on another file system than the one in its image."""


def cut_power(
    volumes: Sequence[LoopVolume], processes: Sequence[Popen] = (), *, write_back: random.Random | None = None
) -> None:
    """Kill the processes, drop what the volumes have not written, and mount the volumes again.

    With `write_back`, a random part of the unsynced data reaches the device first, which tears writes.
    """
    _freeze(processes)
    for volume in volumes:
        if write_back is not None:
            _write_back_some(volume, write_back)
        shut_down(volume)

    # Closing a file can write its pages, so the processes end only after the shutdown.
    for process in processes:
        process.kill()
        process.wait()
    for volume in volumes:
        volume.unmount()
        volume.mount()


def shut_down(volume: LoopVolume) -> None:
    """Shut the volume down. Raises `ForeignFileSystem` unless its directory is on the loop device of its image.

    Without this guard, a volume that is not mounted would shut down the file system of the host. The guard and the
    ioctl use the same descriptor, so no unmount can come between them.
    """
    descriptor = os.open(volume.directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not _is_backed_by(os.fstat(descriptor).st_dev, volume.image):
            raise ForeignFileSystem(f"shutdown refused: {volume.directory} is not on the loop device of {volume.image}")
        fcntl.ioctl(descriptor, _SHUTDOWN, _NO_LOG_FLUSH)
    finally:
        os.close(descriptor)


def _is_backed_by(device: int, image: Path) -> bool:
    if device in (os.stat("/").st_dev, image.stat().st_dev):
        return False
    backing_file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file")
    try:
        return image.samefile(backing_file.read_text().removesuffix("\n"))
    except FileNotFoundError:  # only loop devices have a backing file
        return False


def _freeze(processes: Sequence[Popen]) -> None:
    """Stop all threads, because a host without power cannot acknowledge a write or react to an error."""
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    for process in processes:
        assert process.returncode is None, f"ended before the power cut: {process.args}"
        change = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        assert change.si_code == os.CLD_STOPPED, f"ended before the power cut: {process.args}"


def _write_back_some(volume: LoopVolume, rng: random.Random) -> None:
    """Do what the kernel may do at any time: write some dirty pages, and commit the journal."""
    share = rng.choice([0.0, 0.2, 0.7])
    commits_journal = rng.choice([False, True])
    pages = random.Random(rng.random())  # the sizes of the files must not change the test's later choices

    sync_file_range = ctypes.CDLL(None).sync_file_range
    sync_file_range.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    for path in sorted(filter(Path.is_file, volume.directory.rglob("*"))):
        with path.open("rb") as file:
            for position in range(0, path.stat().st_size, mmap.PAGESIZE):
                if pages.random() < share:
                    result = sync_file_range(file.fileno(), position, mmap.PAGESIZE, _WRITE_AND_WAIT)
                    assert result == 0, path

    if commits_journal:
        with (volume.directory / "unrelated").open("ab", buffering=0) as file:
            file.write(b"x")
            os.fsync(file.fileno())
