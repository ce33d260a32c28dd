"""Attacks on real processes. With `-s`, the heavy tests print their figures."""

import asyncio
import contextlib
import time
from pathlib import Path

import pytest

from octopii import Client, ClientLimits, Config, ConnectionSettings
from octopii.node.descriptors import raise_descriptor_limit
from tests.attacks.attacker import ATTACKS
from tests.attacks.target import (
    FEW_DESCRIPTORS,
    MANY_DESCRIPTORS,
    WAVE_SECONDS,
    Target,
    keep_calling,
    running_target,
    write_and_read,
)
from tests.support.sampling import sample
from tests.support.waiting import eventually, until

MAX_MIB = 300
ATTACK_SECONDS = 60.0
CALM_SECONDS = 5.0
CROWD_SECONDS = 180.0


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack", sample(ATTACKS, "silent_connections", integration=["unfinished_frames", "unread_results", "sessions"])
)
def test_a_node_under_attack_serves_a_new_client(tmp_path: Path, attack: str) -> None:
    """After one wave, whose connections are still open, the client gets a connection, a session and its results."""

    async def play() -> None:
        async with (
            running_target(tmp_path, size=1, descriptors=FEW_DESCRIPTORS) as target,
            target.attacked(attack, leader=1, wave_seconds=ATTACK_SECONDS) as waves,
        ):
            assert await waves.readline()
            async with target.client() as client:

                async def is_full() -> bool:
                    return bool((await client.node_status())["sessions"] == Config().max_sessions)

                if attack == "sessions":
                    await eventually(is_full, "the attacker has all sessions")
                for number in range(50):
                    await write_and_read(client, number)
            assert max(target.memory("VmHWM")) < MAX_MIB

    asyncio.run(play())


def growth(target: Target, before: list[float]) -> float:
    """Return the largest share by which the resident memory of a node has grown."""
    return max(now / earlier - 1 for now, earlier in zip(target.memory("VmRSS"), before, strict=True))


@pytest.mark.heavy
@pytest.mark.parametrize("attack", ATTACKS)
@pytest.mark.parametrize("descriptors", [FEW_DESCRIPTORS, MANY_DESCRIPTORS])
def test_a_cluster_withstands_a_minute_of_attack(tmp_path: Path, attack: str, descriptors: int) -> None:
    """Memory is bounded and returns, the leader stays, and no call of an honest client fails.

    The rate of that client depends on the host, so the benchmark `cluster_attacks` measures it.
    """

    async def play() -> None:
        async with running_target(tmp_path, size=3, descriptors=descriptors) as target, target.client() as client:
            await keep_calling(client, CALM_SECONDS)
            status, before = await client.node_status(), target.memory("VmRSS")
            async with target.attacked(attack, leader=status["leader"], wave_seconds=WAVE_SECONDS) as waves:
                await keep_calling(client, ATTACK_SECONDS)
                assert await waves.readline()
            await keep_calling(client, CALM_SECONDS)
            with contextlib.suppress(AssertionError):  # print the figures first
                await until(lambda: growth(target, before) <= 0.2, "memory returns")
            peak, grown = max(target.memory("VmHWM")), growth(target, before)
            print(
                f"\n{attack}, {descriptors} descriptors: {max(before):.0f} MiB before, peak {peak:.0f} MiB, "
                f"{grown:+.0%} afterwards"
            )
            assert (await client.node_status())["term"] == status["term"]
            assert peak < MAX_MIB
            assert grown <= 0.2

    asyncio.run(play())


@pytest.mark.heavy
def test_a_crowd_of_clients_does_not_prevent_an_election(tmp_path: Path) -> None:
    """1,100 clients retry after the leader was killed. Each of them writes again, and the killed node returns.

    The clients share one thread, which needs up to 25 ms for the TLS handshakes of each. On a slow host, all of them
    would exceed the usual time for a handshake together, again and again.
    """
    limits = ClientLimits(connection=ConnectionSettings(connect_timeout=CROWD_SECONDS))

    async def play() -> None:
        async with (
            running_target(tmp_path, size=3, descriptors=MANY_DESCRIPTORS, handshake_timeout=CROWD_SECONDS) as target,
            contextlib.AsyncExitStack() as stack,
        ):
            clients = [await stack.enter_async_context(target.client(limits=limits)) for _ in range(1100)]
            for first in range(0, len(clients), 20):
                await asyncio.gather(*(client.propose(b"SET crowd before") for client in clients[first : first + 20]))
            leader = await target.leader(clients[0])
            target.kill(leader)
            killed = time.monotonic()

            async def write(client: Client) -> float:
                await client.propose(b"SET crowd after", timeout=CROWD_SECONDS)
                return time.monotonic() - killed

            waits = await asyncio.gather(*map(write, clients))
            print(f"\nthe first write after {min(waits):.1f} s, the last after {max(waits):.1f} s")
            assert min(waits) < ATTACK_SECONDS
            await target.start(leader)
            async with target.client(target.addresses[leader]) as client:
                assert await client.query(b"GET crowd") == b"after"

    raise_descriptor_limit()
    asyncio.run(play())
