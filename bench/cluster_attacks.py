"""What an attack costs an honest client: its rate during each attack of the tests, and just before and after.

The attacker is a process on the same host, so it also takes processor time from the nodes. An attack comes in
waves, so each row is one long round instead of several short ones.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from bench.measure import Effort, Row, scratch_directory
from tests.attacks.attacker import ATTACKS
from tests.attacks.target import FEW_DESCRIPTORS, MANY_DESCRIPTORS, WAVE_SECONDS, keep_calling, running_target

_ATTACK_SECONDS = 3 * WAVE_SECONDS
_CALM_SECONDS = 5.0


def rows(effort: Effort) -> Iterator[Row]:
    """A row for each attack, with few and with many file descriptors."""
    for attack in ATTACKS:
        for descriptors in (FEW_DESCRIPTORS, MANY_DESCRIPTORS):
            with scratch_directory() as directory:
                attacked, calm = asyncio.run(_measure(Path(directory), attack, descriptors, effort))
            yield Row(
                title=f"one call at a time during {attack}, {descriptors:,} descriptors",
                unit="calls/s",
                figures={"under attack": [attacked], "before and after": [calm]},
            )


async def _measure(directory: Path, attack: str, descriptors: int, effort: Effort) -> tuple[float, float]:
    """Return the rate during the attack, and the mean of the rates before and after it."""
    calm_seconds = _CALM_SECONDS * effort.share
    async with running_target(directory, size=3, descriptors=descriptors) as target, target.client() as client:
        await keep_calling(client, calm_seconds / 5)  # a warm-up, which also opens the session
        before = await keep_calling(client, calm_seconds)
        leader = await target.leader(client)
        async with target.attacked(attack, leader=leader, wave_seconds=WAVE_SECONDS) as waves:
            attacked = await keep_calling(client, _ATTACK_SECONDS * effort.share)
            assert await waves.readline(), "the attacker has not finished a wave"
        return attacked, (before + await keep_calling(client, calm_seconds)) / 2
