"""What this process has open."""

import contextlib
import os


def descriptor_targets() -> list[str]:
    """Return the path of each open file, and a name such as "socket:[123]" for any other descriptor."""
    targets = []
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # another thread has closed it
            targets.append(os.readlink(entry))
    return targets
