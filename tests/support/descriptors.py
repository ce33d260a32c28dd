"""What this process has open."""

import contextlib
import os

from tests.support.linux import require_linux


def descriptor_targets() -> list[str]:
    """Return the path of each open file, and a name such as "socket:[123]" for any other descriptor."""
    require_linux("/proc")
    targets = []
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # another thread has closed it
            targets.append(os.readlink(entry))
    return targets
