"""Slow links and disks of a run. They belong to its plan; `performance.py` checks what a cluster achieves on them."""

import random
from typing import Literal

import msgspec

from octopii.sim.nemesis.profiles import Profile
from octopii.sim.world.links import LinkConditions

PATIENCE = 4.0
"""Timeout of a call, as a multiple of its time at best."""

WORK_SECONDS = 0.05
"""Time that a call may need for everything but links and disks."""

QUEUE_SECONDS = 0.5
"""Average time that a link needs for all open calls of one client, if the bandwidth is limited."""

MBIT = 1_000_000 / 8
"""Bytes per second of 1 Mbit/s."""

UNLIMITED = 10_000 * MBIT

FAST_LINK = LinkConditions(delay=(0.0002, 0.002), bandwidth=UNLIMITED)
"""For runs that judge how long calls take: unlike no link, it has separate streams for data and control."""

SlowDisks = Literal["one", "all", "changing"]


class SlowConditions(msgspec.Struct, frozen=True, kw_only=True):
    """The links and disks of one run. Times are in seconds."""

    link: LinkConditions
    has_limited_bandwidth: bool
    sync_time: tuple[float, float] | None
    """Minimum and maximum time of a sync on a slow disk; None if all disks are fast."""
    slow_disks: SlowDisks
    """Which disks are slow: that of the first node, all, or at random, changing every few seconds."""

    def call_timeout(self, clients: int) -> float:
        """The time within which each call has to succeed."""
        # A call through a follower takes two round trips: one to the leader, and one from there to a quorum.
        best = 4 * self.link.delay[1] + WORK_SECONDS
        if self.has_limited_bandwidth:
            best += QUEUE_SECONDS * clients
        if self.sync_time is not None:
            best += 2 * self.sync_time[1]  # the sync in progress, and the one after it
        return PATIENCE * best

    @property
    def value_bytes(self) -> int:
        """Size of a large value: the link needs a tenth of a second for it."""
        return int(self.link.bandwidth / 10) if self.has_limited_bandwidth else 2000


def draw_conditions(rng: random.Random, profile: Profile) -> SlowConditions | None:
    """Draw the conditions of one run, or return None if the profile has fast links and disks."""
    if profile.round_trip is None and profile.bandwidth is None and profile.sync_time is None:
        return None
    delay = _draw(rng, profile.round_trip or (0.001, 0.001)) / 2
    jitter = delay * rng.choice((0.0, 0.1, 0.5))
    bandwidth = _draw(rng, profile.bandwidth) * MBIT if profile.bandwidth is not None else UNLIMITED
    slowest = _draw(rng, profile.sync_time) if profile.sync_time is not None else 0.0
    slow_disks: tuple[SlowDisks, ...] = ("one", "all", "changing")
    return SlowConditions(
        link=LinkConditions(delay=(delay, delay + jitter), bandwidth=bandwidth),
        has_limited_bandwidth=profile.bandwidth is not None,
        sync_time=(slowest * rng.choice((0.1, 0.9)), slowest) if profile.sync_time is not None else None,
        slow_disks=rng.choice(slow_disks),
    )


def _draw(rng: random.Random, span: tuple[float, float]) -> float:
    """Draw a number whose logarithm is evenly distributed, so that small ones are as frequent as large ones."""
    low, high = span
    return float(low * (high / low) ** rng.random())
