"""File descriptors: each connection needs one, and a node that has none left cannot write its log."""

import os
import sys

if sys.platform != "win32":
    import resource

RESERVED_DESCRIPTORS = 192
"""Descriptors kept for the log, snapshots and the connections of members."""

MAX_DESCRIPTORS = 1 << 20
"""Value for hosts that set no limit."""


def raise_descriptor_limit() -> None:
    """Raise the soft limit of this process to the hard one. Call it only in a process of Octopii's own."""
    if sys.platform == "win32":  # no such limit applies to sockets there
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_DESCRIPTORS if hard == resource.RLIM_INFINITY else hard
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):  # macOS has a further limit
            return


def free_descriptors() -> int:
    """Return how many descriptors connections may use, as of now."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = MAX_DESCRIPTORS if soft == resource.RLIM_INFINITY else soft
    try:
        used = len(os.listdir("/dev/fd"))
    except OSError:
        used = 0
    return max(0, limit - used - RESERVED_DESCRIPTORS)
