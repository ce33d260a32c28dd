"""A chaos test in which one node at a time is sick, for long enough that the cluster has to work around it.

It has the clients and the checks of the other runs. Further clients know all nodes and have the default timeout. Their
calls are timed, and none of them may fail.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from octopii import Client
from octopii.sim import Query
from tests.chaos.clients import Recorder, Workload
from tests.chaos.nemesis import RECOVERY_SECONDS, Fault, Nemesis
from tests.chaos.report import Report
from tests.chaos.run import run_cluster
from tests.chaos.sick.cluster import SICKNESSES, SickCluster
from tests.chaos.sick.costs import CALL_SECONDS, SETTLE_SECONDS, Cost
from tests.chaos.sick.network import NamedNetwork
from tests.support.waiting import eventually

LARGE_VALUE_BYTES = 3000
"""More than one packet."""

NEW_CLIENT = 300
"""Its number in the history. The other timed clients follow."""


@dataclass
class SickReport(Report):
    """Also has what each kind of fault has cost the connected clients, and those that are new for each call."""

    costs: dict[str, tuple[Cost, Cost]] = field(default_factory=dict)

    def table(self) -> list[str]:
        lines = [
            f"| fault | failed calls | longest call | median after {SETTLE_SECONDS:g} s | the same for a new client |",
            "|---|---|---|---|---|",
        ]
        for kind in filter(self.costs.__contains__, SICKNESSES):
            connected, new = self.costs[kind]
            seconds = connected.seconds + new.seconds
            lines.append(
                f"| {kind} | {connected.failed + new.failed} of {len(seconds):,} | {max(seconds):.1f} s "
                f"| {connected.settled_ms:,.1f} ms | {new.settled_ms:,.1f} ms |"
            )
        return lines


class SickNemesis(Nemesis):
    """Causes each sickness once, in random order, and then repeats them for the rest of the time."""

    _cluster: SickCluster

    def __init__(
        self,
        cluster: SickCluster,
        recorder: Recorder,
        workload: Workload,
        rng: random.Random,
        say: Callable[[str], None],
        *,
        only: Collection[str],
        report: SickReport,
    ) -> None:
        super().__init__(cluster, recorder, workload, rng, say, only)
        self._report = report

    async def run(self, until: float) -> None:
        kinds = list(self._only or SICKNESSES)
        self._rng.shuffle(kinds)
        for number, kind in enumerate(itertools.cycle(kinds)):
            if number >= len(kinds) and time.monotonic() > until:
                break
            if number:
                # Nodes remember that a leader was slow, and would take the next slow one for a sign of load.
                self._cluster.kill()
                await self.heal()
                await self._cluster.all_joined()
            await self._cause(kind)
            await self.heal()
            await self._written(kind)
            await self._caught_up(kind)
        await self._cluster.all_joined()  # the last sick node becomes ready without a restart

    async def _caught_up(self, kind: str) -> None:
        async def has_applied(node_id: int) -> bool:
            return (await client.node_status(node_id=node_id))["applied_index"] >= index

        async with self._client() as client:
            index = await client.read_index(timeout=RECOVERY_SECONDS)
            for node_id in self._cluster.addresses:
                await eventually(
                    partial(has_applied, node_id), f"node {node_id} catches up after: {kind}", RECOVERY_SECONDS
                )

    async def _cause(self, kind: str) -> None:
        sickness = SICKNESSES[kind]
        name = f"0.sick-{len(self.faults)}".encode()
        increment = b"counter:INC " + name
        requests = [
            increment,
            Query(b"counter:GET " + name),
            b"kv:SET %b %b" % (name, b"x" * LARGE_VALUE_BYTES),
            Query(b"kv:GET " + name),
        ]
        async with contextlib.AsyncExitStack() as clients:
            callers = [
                partial(self._call, await clients.enter_async_context(self._client()), who, request)
                for who, request in enumerate(requests, NEW_CLIENT + 1)
            ]
            for call in callers:
                assert await call(), f"a call has failed before the fault: {kind}"

            leader = await self._cluster.leader(await clients.enter_async_context(self._client()))
            follower = self._rng.choice(sorted(self._cluster.processes.keys() - {leader}))
            node_id = leader if sickness.is_of_leader else follower
            self._detail = f"node {node_id}"
            self._say(f"{kind} ({self._detail})")
            self.faults.append(Fault(kind, self._detail, time.monotonic()))

            connected, new = self._report.costs.get(kind, (Cost(), Cost()))
            failed_before = connected.failed + new.failed
            with sickness.inject(self._cluster, node_id):
                await asyncio.gather(connected.measure(callers), new.measure([partial(self._call_anew, increment)]))
        self._report.costs[kind] = connected, new
        if failed := connected.failed + new.failed - failed_before:
            self._report.outages.append(f"{kind} ({self._detail}): {failed} calls have failed")

    async def _call(self, client: Client, who: int, request: bytes) -> bool:
        return await self._recorder.call(client, who, request, timeout=CALL_SECONDS) is not None

    async def _call_anew(self, request: bytes) -> bool:
        async with self._client() as client:
            return await self._call(client, NEW_CLIENT, request)


async def sick_nodes(
    *,
    nodes: int,
    minutes: float,
    seed: int,
    rate: float,
    say: Callable[[str], None],
    only: Collection[str] = (),
    keep: Path | None = None,
) -> Report:
    """Run one cluster as `chaos` does. It needs `isolate`."""
    network = NamedNetwork()
    report = SickReport(nodes=nodes, network=network.name, seed=seed, minutes=minutes)
    cluster = partial(SickCluster, network=network, size=nodes)
    nemesis = partial(SickNemesis, only=only, report=report)
    return await run_cluster(cluster, nemesis, report, random.Random(seed), rate=rate, say=say, keep=keep)
