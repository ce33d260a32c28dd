"""How much memory a node uses, and from which part on any limit counts as nearly reached."""

import msgspec

NEARLY_FULL_PART = 0.8
"""Part of a limit above which operators are warned. The rule OctopiiLimitNearlyReached has the same number."""


class MemoryUsage(msgspec.Struct, frozen=True):
    """The memory of a node's process in bytes, as its driver has measured it. All are 0 where it cannot."""

    resident: int = 0
    """What the process occupies, without mapped files."""
    used: int = 0
    """The same without what the process has freed and will use again. Far from a limit, that is not subtracted."""
    system_limit: int = 0
    """How large the process can become before its cgroup, its host or its address space has no room left."""
    system_limit_name: str = ""
    """Which of these it is, for messages."""
