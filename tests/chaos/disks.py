"""Small disks for tests, if this process may mount them: a tmpfs, or a real file system in an image file."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

DISK_BYTES = 320 << 20
"""Space for the log's segments (64 MiB each, and two more than needed) and for snapshots."""

_FILLER = "filler"


class SmallDisk:
    """A mounted file system of `DISK_BYTES`."""

    def __init__(self, directory: Path) -> None:
        """Mount the disk. Raises `OSError` if that is not allowed."""
        self.directory = directory
        directory.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "octopii-chaos", str(directory)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            directory.rmdir()
            raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")

    def fill(self) -> None:
        """Use all free space."""
        with (self.directory / _FILLER).open("wb", buffering=0) as filler, contextlib.suppress(OSError):
            while True:
                filler.write(bytes(1 << 20))

    def empty(self) -> None:
        """Free the space again."""
        (self.directory / _FILLER).unlink(missing_ok=True)

    def close(self) -> None:
        """Unmount the disk."""
        subprocess.run(["umount", "--lazy", str(self.directory)], capture_output=True, check=False)


class LoopVolume:
    """A file system in an image file. The kernel frees its loop device when it is unmounted."""

    def __init__(self, directory: Path, mkfs: str, size_bytes: int) -> None:
        """Create the image next to `directory`, and format it with the program `mkfs`."""
        self.directory = directory
        self.image = directory.with_suffix(".image")
        directory.mkdir()
        with self.image.open("xb") as image:
            image.truncate(size_bytes)
        subprocess.run([mkfs, "-q", self.image], capture_output=True, check=True)

    def mount(self) -> None:
        """Mount the volume. Raises `OSError` without root, a loop device or the kernel's driver."""
        command = ["mount", "-o", "loop", self.image, self.directory]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise OSError(done.stderr.strip())

    def unmount(self) -> None:
        """Unmount the volume, which nothing may be using."""
        subprocess.run(["umount", self.directory], check=True)

    def close(self) -> None:
        """Unmount the volume if it is mounted, and delete the image."""
        subprocess.run(["umount", "--lazy", self.directory], capture_output=True, check=False)
        self.image.unlink()
        self.directory.rmdir()  # fails if the volume is still mounted


def may_mount(directory: Path) -> bool:
    """Whether this process may mount file systems."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        return False
    try:
        SmallDisk(directory).close()
    except OSError:
        return False
    directory.rmdir()
    return True
