"""The nemesis, which causes one fault after the other, chosen from a seed."""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from octopii import Client, ConfigError, NotApplied, OutcomeUnknown
from octopii.cli.exit_codes import EXIT_REFUSED
from tests.chaos.clients import STAYING, Recorder, Workload
from tests.chaos.cluster import ELECTION_SECONDS, ChaosCluster

RECOVERY_SECONDS = 60.0
"""Seconds after the end of a fault within which a write must succeed: many elections, even on a busy host."""

RESULT_SECONDS = 5.0
"""Seconds that a node in a crash loop gets to return a result. After that it is killed anyway."""

CHANGE_SECONDS = 90.0
"""Seconds within which a membership change must succeed."""


PROFILES = {
    "restarts": ("crash loop", "rebuild", "wiped member", "removed member", "transfer"),
}
"""Named sets of faults. `restarts` has processes, members and clusters that replace others."""


@dataclass
class Fault:
    """One fault: its kind, when it began and ended, and when the next write succeeded."""

    kind: str
    detail: str
    began: float
    healed: float = 0.0
    recovered: float = 0.0


class NotRecovered(AssertionError):
    """The cluster does not accept writes although all faults have ended."""


class Nemesis:
    """Causes all kinds of faults repeatedly, in random order."""

    def __init__(
        self,
        cluster: ChaosCluster,
        recorder: Recorder,
        workload: Workload,
        rng: random.Random,
        say: Callable[[str], None],
        only: Collection[str] = (),
    ) -> None:
        """`only` limits the kinds of faults. If it is empty, all are used."""
        self._only = only
        self.faults: list[Fault] = []
        self._cluster = cluster
        self._recorder = recorder
        self._workload = workload
        self._rng = rng
        self._say = say
        self._network = cluster.network
        self._detail = ""

    @property
    def kinds(self) -> dict[str, Callable[[], Awaitable[None]]]:
        """All faults that are possible here."""
        kinds = {
            "kill one": self._kill_one,
            "kill the leader": self._kill_leader,
            "kill all": self._kill_all,
            "pause": self._pause,
            "partition: halves": self._halves,
            "partition: bridge": self._bridge,
            "partition: leader alone": self._leader_alone,
            "partition: one way": self._one_way,
            "membership": self._membership,
            "removed member": self._removed_member,
            "wiped member": self._wiped_member,
            "rebuild": self._rebuild,
            "transfer": self._transfer,
        }
        if self._network.can_strand:
            kinds["crash loop"] = self._crash_loop
        if self._network.can_slow:
            kinds |= {"delay": self._delay, "loss": self._loss}
        if self._cluster.disks:
            kinds["full disk"] = self._full_disk
        return {kind: kinds[kind] for kind in kinds if not self._only or kind in self._only}

    async def run(self, until: float) -> None:
        """Cause faults until the time `until`. Raises `NotRecovered`, and errors of membership changes."""
        if not self.kinds:
            raise ValueError(f"none of these faults is possible here: {', '.join(self._only)}")
        deck: list[str] = []
        while time.monotonic() < until:
            if not deck:
                deck = list(self.kinds)
                self._rng.shuffle(deck)
            kind = deck.pop()
            if kind not in self.kinds:
                continue
            fault = Fault(kind, "", time.monotonic())
            self.faults.append(fault)
            await self.kinds[kind]()
            await self.heal()
            fault.detail, fault.healed = self._detail, time.monotonic()
            await self._written(kind)
            fault.recovered = time.monotonic()
            self._say(f"{kind} ({fault.detail}): {fault.recovered - fault.began:.1f} s")
            await asyncio.sleep(self._rng.uniform(0.3, 1.5))

    async def heal(self) -> None:
        """End all faults."""
        self._cluster.resume()
        await self._network.heal()
        for disk in self._cluster.disks.values():
            disk.empty()
        for node_id, code in self._cluster.dead().items():
            raise NotRecovered(f"node {node_id} ended with exit code {code} during the fault: {self._detail}")
        stopped = [node_id for node_id in self._cluster.addresses if node_id not in self._cluster.processes]
        if stopped:
            await self._cluster.start(*stopped)

    async def _written(self, kind: str) -> None:
        self._recorder.wrote.clear()
        try:
            await asyncio.wait_for(self._recorder.wrote.wait(), RECOVERY_SECONDS)
        except TimeoutError:
            raise NotRecovered(f"no write within {RECOVERY_SECONDS:g} s after: {kind} ({self._detail})") from None

    # --- nodes ----------------------------------------------------------------------------------------------------

    async def leader(self) -> int:
        """Return the id of the leader with the highest term, or of any node if there is none."""
        info = await asyncio.gather(*(info_of(self._cluster.addresses[node_id]) for node_id in self._cluster.processes))
        leading = [(one["term"], one["id"]) for one in info if one.get("role") == "leader"]
        return max(leading)[1] if leading else self._any()

    def _any(self) -> int:
        return self._rng.choice(sorted(self._cluster.processes))

    async def _leader_or_any(self) -> int:
        return await self.leader() if self._rng.random() < 0.5 else self._any()

    async def _hold(self, minimum: float = 1.0, maximum: float = 4.0) -> None:
        await asyncio.sleep(self._rng.uniform(minimum, maximum))

    # --- processes ------------------------------------------------------------------------------------------------

    async def _kill_one(self) -> None:
        await self._kill(self._any())

    async def _kill_leader(self) -> None:
        await self._kill(await self.leader())

    async def _kill_all(self) -> None:
        await self._kill(*self._cluster.processes)

    async def _kill(self, *node_ids: int) -> None:
        self._detail = f"nodes {sorted(node_ids)}"
        self._cluster.kill(*node_ids)
        await self._hold(0.0, 3.0)

    async def _crash_loop(self) -> None:
        """Repeatedly kill a follower behind a slow link, as soon as it returns a result, while clients read from it.

        Its next process starts within milliseconds. Requests of the old process, and the replies, are then still in
        flight.
        """
        leader = await self.leader()
        victim = self._rng.choice([node_id for node_id in sorted(self._cluster.processes) if node_id != leader])
        delay = self._rng.uniform(0.04, 0.08)
        self._detail = f"node {victim} behind {delay * 1e3:.0f} ms"
        others = [address for node_id, address in self._cluster.addresses.items() if node_id != victim]
        crashes = self._rng.randint(6, 9)
        for _ in range(crashes):
            await self._cluster.prepare(victim)
        async with self._workload.watched(self._cluster.addresses[victim], others) as answered:
            await self._network.slow_link(victim, delay)
            for crash in range(crashes + 1):
                answered.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(answered.wait(), RESULT_SECONDS)
                # Requests of the former process arrive while this one sends the same.
                self._network.deliver(victim)
                await asyncio.sleep(self._rng.uniform(0.05, 0.3))
                if crash < crashes:
                    self._network.strand(victim)
                    await self._cluster.replace(victim)
            await self._hold(1.0, 3.0)

    async def _pause(self) -> None:
        node_id = await self._leader_or_any()
        self._detail = f"node {node_id}"
        self._cluster.pause(node_id)
        await self._hold(2 * ELECTION_SECONDS, 8 * ELECTION_SECONDS)

    # --- the network ----------------------------------------------------------------------------------------------

    async def _part(self, some: list[int], others: list[int]) -> None:
        for one in some:
            for other in others:
                await self._network.cut(one, other)
                await self._network.cut(other, one)

    def _shuffled(self) -> list[int]:
        nodes = sorted(self._cluster.processes)
        self._rng.shuffle(nodes)
        return nodes

    async def _halves(self) -> None:
        nodes = self._shuffled()
        at = self._rng.randint(1, len(nodes) // 2)
        self._detail = f"{nodes[:at]} | {nodes[at:]}"
        await self._part(nodes[:at], nodes[at:])
        await self._hold()

    async def _bridge(self) -> None:
        between, *nodes = self._shuffled()
        at = len(nodes) // 2
        self._detail = f"{nodes[:at]} - {between} - {nodes[at:]}"
        await self._part(nodes[:at], nodes[at:])
        await self._hold()

    async def _leader_alone(self) -> None:
        leader = await self.leader()
        self._detail = f"node {leader}"
        await self._part([leader], [node_id for node_id in self._cluster.processes if node_id != leader])
        await self._hold()

    async def _one_way(self) -> None:
        node_id = await self._leader_or_any()
        deaf = self._rng.random() < 0.5
        self._detail = f"node {node_id} cannot {'receive' if deaf else 'send'}"
        for other in self._cluster.processes:
            if other != node_id:
                await self._network.cut(*((other, node_id) if deaf else (node_id, other)))
        await self._hold()

    async def _delay(self) -> None:
        nodes = self._shuffled()[: self._rng.randint(1, len(self._cluster.processes))]
        delay = self._rng.uniform(0.02, 0.3)
        self._detail = f"nodes {nodes} by {delay * 1e3:.0f} ms"
        for node_id in nodes:
            await self._network.slow(node_id, delay=delay, loss=0.0)
        await self._hold()

    async def _loss(self) -> None:
        loss = self._rng.uniform(0.02, 0.3)
        self._detail = f"{loss:.0%} on all links"
        for node_id in self._cluster.processes:
            await self._network.slow(node_id, delay=0.001, loss=loss)
        await self._hold()

    # --- disks, members -------------------------------------------------------------------------------------------

    async def _full_disk(self) -> None:
        leader = await self.leader()
        node_id = leader if leader in self._cluster.disks else self._rng.choice(sorted(self._cluster.disks))
        self._detail = f"node {node_id}{', the leader' if node_id == leader else ''}"
        await asyncio.to_thread(self._cluster.disks[node_id].fill)
        await self._hold(2.0, 5.0)

    async def _transfer(self) -> None:
        target = self._any()
        self._detail = f"to node {target}"
        async with self._client() as client:
            with contextlib.suppress(NotApplied, OutcomeUnknown):
                await client.transfer_leader(target, timeout=5.0)
        await self._hold(0.2, 1.0)

    async def _membership(self) -> None:
        """Replace a member by a new node, sometimes with a crash in between."""
        await self._put_in_place_of(await self._leader_or_any())

    async def _removed_member(self) -> None:
        """Read from a member while and after it is removed. It must not return stale results."""
        old = await self._leader_or_any()
        address = self._cluster.addresses[old]
        others = [other for other in self._cluster.all_addresses if other != address]
        async with self._workload.watched(address, others):
            await self._put_in_place_of(old, stays=2.0)

    async def _wiped_member(self) -> None:
        """Restart a member without its data. The others must refuse it, and a new node replaces it."""
        old = await self._leader_or_any()
        self._detail = f"node {old}"
        self._cluster.kill(old)
        self._cluster.wipe(old)
        await self._cluster.start(old)
        code = await self._cluster.ended(old, CHANGE_SECONDS)
        if code != EXIT_REFUSED:
            raise NotRecovered(f"node {old} lost its data, but was not refused: exit code {code}")
        await self._put_in_place_of(old)

    async def _rebuild(self) -> None:
        """Replace the cluster by a new one at the same addresses, while clients continue."""
        saved: Path | None = None
        if self._rng.random() < 0.5:
            saved = self._cluster.directory / f"saved-{len(self.faults)}"
            await self._cluster.save(saved)
        self._detail = "empty" if saved is None else "restored"
        await self._workload.store.close()
        self._workload.begin_anew()  # nothing may run between this and the end of the old cluster
        await self._cluster.rebuild(saved, self._rng.uniform(0.0, 3.0))
        await self._workload.begin_store()

    async def _put_in_place_of(self, old: int, stays: float = 0.0) -> None:
        """Replace a member. Its process keeps running for `stays` seconds after the removal."""
        new = await self._cluster.place()
        self._detail = f"node {new} for node {old}"
        await self._cluster.start(new)
        crash = self._rng.random() < 0.3
        async with self._client() as client:
            address = self._cluster.addresses[new]
            await self._change(
                client, lambda: client.add_learner(new, address, timeout=5.0), lambda conf: new in members(conf)
            )
            if crash:
                victim = self._any()
                self._detail += f", node {victim} killed meanwhile"
                self._cluster.kill(victim)
                await self._cluster.start(victim)
            await self._change(
                client, lambda: client.promote_learner(new, timeout=5.0), lambda conf: new in conf["voters"]
            )
            await self._change(
                client, lambda: client.remove_node(old, timeout=5.0), lambda conf: old not in members(conf)
            )
        await asyncio.sleep(stays)
        self._cluster.forget(old)

    @contextlib.asynccontextmanager
    async def _client(self) -> AsyncIterator[Client]:
        async with Client(list(self._cluster.addresses.values())) as client:
            yield client

    async def _change(
        self, client: Client, change: Callable[[], Awaitable[None]], done: Callable[[dict[str, Any]], bool]
    ) -> None:
        """Repeat a change until it succeeds, or until a node reports that it is done."""
        deadline = time.monotonic() + CHANGE_SECONDS
        last: Exception | None = None
        while time.monotonic() < deadline:
            try:
                await change()
                return
            except (NotApplied, OutcomeUnknown, ConfigError) as error:
                last = error
            with contextlib.suppress(NotApplied, OutcomeUnknown):
                if done((await client.node_status(timeout=2.0))["conf_state"]):
                    return
            await asyncio.sleep(0.1)
        raise NotRecovered(f"{self._detail}: no membership change within {CHANGE_SECONDS:g} s: {last}")


async def info_of(address: str) -> dict[str, Any]:
    """Return the status of the node at an address, or an empty dict if there is no reply."""
    async with Client([address], limits=STAYING) as client:  # or the leader would answer for a node that ends
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            return await client.node_status(timeout=1.0)
    return {}


def members(conf: dict[str, Any]) -> set[int]:
    """Return all nodes of a membership."""
    return {node_id for nodes in conf.values() if isinstance(nodes, list) for node_id in nodes}
