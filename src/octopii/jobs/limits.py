"""How much the table of jobs may hold, and how much it holds."""

import math

import msgspec

MAX_TIMERS_PER_ENTRY = 5000
"""Maximum jobs that one entry makes due or deletes, which bounds the time to apply it. The next tick does more."""


class JobLimits(msgspec.Struct, frozen=True, kw_only=True):
    """How much the table may hold. Keys and locks have room of their own."""

    jobs: int = 2_000_000
    """Maximum number of jobs, with the finished ones that are kept."""

    size_bytes: int = 512 << 20
    """Maximum bytes of their arguments, headers, results and errors."""

    traceback_bytes: int = 64 << 20
    """From cluster version 3 on, tracebacks have this room of their own. The oldest are dropped; their jobs stay."""

    displaceable_jobs: int = 100_000
    """Maximum jobs without an idempotency key that have succeeded or were cancelled. The oldest are deleted early."""

    rate_keys: int = 1_000_000
    """Number of keys with starts that still count for a rate, from which jobs with further keys are refused."""

    tasks: int = 10_000
    """Maximum number of tasks that have jobs or workers, of schedules, and of stored queues."""

    workers: int = 10_000


class JobUsage(msgspec.Struct, frozen=True):
    """How much a table holds of what `limits` allow. What new jobs would displace does not count."""

    jobs: int = 0
    size_bytes: int = 0
    limits: JobLimits = JobLimits()
    wakeup: float = math.inf
    """The monotonic time at which a job is due or is deleted. The leader then writes an `ExpireLeases`."""
    is_used: bool = False
    """Whether there has ever been a job or a worker."""
    wakeup_date: float = math.inf
    """The same as `wakeup` for the jobs that are due at a date, or expire at one."""
    has_delays: bool = False
    """Whether a job is delayed by a duration, or a rate counts a start."""
    tasks: int = 0
    schedules: int = 0
    workers: int = 0
    rate_keys: int = 0
