"""What writers notice when the leader is dead, has a slow disk, or is starved: Octopii beside etcd.

Both have default settings, and get the same faults from the chaos tests. Each fault has a new cluster. Octopii's
clients know all nodes. etcd is called at the gateway of a follower, so its callers never have to leave the sick member.
"""

import asyncio
import contextlib
import logging
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench import callers, measure
from bench.measure import Effort, Row
from bench.peers import etcd
from octopii import BlockingClient, OctopiiError
from tests.chaos.sick import processes, syncs
from tests.chaos.sick.costs import CALL_SECONDS, SETTLE_SECONDS, Cost
from tests.support.processes import running_cluster

WRITERS = 4

Connect = Callable[[], contextlib.AbstractAsyncContextManager[callers.Calls]]


class Target(NamedTuple):
    """A running cluster."""

    leader: subprocess.Popen[bytes]
    connect: Connect


@contextlib.contextmanager
def _octopii(directory: Path) -> Iterator[Target]:
    with running_cluster(directory, prefix=syncs.prefix(directory)) as nodes:
        with BlockingClient(nodes.cluster) as client:
            leader = nodes.servers[client.node_status()["leader"]]
        yield Target(leader.process, lambda: callers.octopii(nodes.cluster))


@contextlib.contextmanager
def _etcd(directory: Path) -> Iterator[Target]:
    with etcd.members(syncs.prefix(directory)) as members:
        leader = etcd.leader(members)
        follower = min(members.keys() - {leader})
        yield Target(members[leader], lambda: callers.etcd_http(follower))


@contextlib.contextmanager
def _dead(_directory: Path, process: subprocess.Popen[bytes]) -> Iterator[None]:
    process.kill()
    process.wait()
    yield


_FAULTS = {
    "dead leader": _dead,
    "slow syncs": processes.slow_syncs,
    "starved process": lambda _directory, process: processes.starved(process),
}


def rows(effort: Effort) -> Iterator[Row]:
    """Failed calls, the longest call and the median at the end, for each fault."""
    if not syncs.can_delay_syncs():
        print("cluster_sick is left out: it needs Linux 5.19")
        return
    logging.getLogger("octopii").setLevel(logging.ERROR)  # failed connections are expected here
    systems = {"octopii": _octopii}
    note = "Without etcd: Go is missing, or cannot build it." if effort.peers else ""
    if effort.peers and etcd.program() is not None:
        systems["etcd"] = _etcd
        note = etcd.NAME

    for title, fault in _FAULTS.items():
        costs: dict[str, list[Cost]] = {name: [] for name in systems}
        for name in list(systems) * effort.rounds:
            measure.wait_for_turn()
            with measure.scratch_directory() as directory, systems[name](Path(directory)) as target:
                costs[name].append(uvloop.run(_measure(target.connect, fault(Path(directory), target.leader))))
        for what, unit, digits, figure in (
            ("failed calls", "calls", 0, lambda cost: cost.failed),
            ("longest call", "s", 1, lambda cost: max(cost.seconds)),
            (f"median after {SETTLE_SECONDS:g} s", "ms", 1, lambda cost: cost.settled_ms),
        ):
            figures = {name: list(map(figure, rounds)) for name, rounds in costs.items()}
            yield Row(title=f"{title}: {what}", unit=unit, digits=digits, figures=figures, note=note)


class Writer(contextlib.AsyncExitStack):
    """One caller, which connects again after a failed call."""

    def __init__(self, connect: Connect) -> None:
        super().__init__()
        self._connect = connect
        self._calls: callers.Calls = {}

    async def __call__(self) -> bool:
        try:
            async with asyncio.timeout(CALL_SECONDS):
                self._calls = self._calls or await self.enter_async_context(self._connect())
                await self._calls["put"]("key")
        except (OctopiiError, TimeoutError, AssertionError):  # `HttpCaller` asserts the status
            self._calls = {}
            return False
        return True


async def _measure(connect: Connect, fault: contextlib.AbstractContextManager[None]) -> Cost:
    cost = Cost()
    async with contextlib.AsyncExitStack() as stack:
        writers = [await stack.enter_async_context(Writer(connect)) for _ in range(WRITERS)]
        for write in writers:
            assert await write(), "a call has failed before the fault"
        with fault:
            await cost.measure(writers)
    return cost
