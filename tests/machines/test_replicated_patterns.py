"""Patterns that need replicas: rolling upgrades, coroutines that hang, parts that raise errors."""

import asyncio
import itertools
import json
import logging
import re
import threading
from pathlib import Path

import pytest

from octopii.machines import (
    AsyncStateMachine,
    CompositeStateMachine,
    CounterStateMachine,
    DeferredWorkStateMachine,
    InstrumentedStateMachine,
    KvStateMachine,
    RegistryStateMachine,
)
from octopii.machines.deferred import work_while_leading
from octopii.replica.core.node_logger import INTERVAL_SECONDS
from octopii.state_machine import StateMachine
from octopii.wire.entries import ApplyFailedResult
from tests.machines.replicas import ThreeReplicas
from tests.machines.specimens import written
from tests.node.cluster import TIMEOUT, running
from tests.support.waiting import eventually


class Names(StateMachine):
    """Version 1: a list of names."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def apply(self, command: bytes) -> bytes:
        self.names.append(command.decode())
        return b"%d" % len(self.names)

    def query(self, command: bytes) -> bytes:
        return b"%d" % len(self.names)

    def snapshot(self) -> bytes:
        return ",".join(self.names).encode()

    def restore(self, data: memoryview) -> None:
        self.names = bytes(data).decode().split(",") if len(data) else []


class NamesByLetter(Names):
    """Version 2 writes JSON by first letter, and can read version 1."""

    snapshot_version = 2

    def migrate(self, version: int, data: memoryview) -> bytes:
        assert version == 1
        return json.dumps(bytes(data).decode().split(",")).encode()

    def snapshot(self) -> bytes:
        return json.dumps(self.names).encode()

    def restore(self, data: memoryview) -> None:
        self.names = json.loads(bytes(data))


@pytest.mark.slow
def test_a_rolling_restart_takes_snapshots_from_one_version_to_the_next() -> None:
    """Nodes restart one by one with the new program. No data is lost, and calls succeed all the time."""
    cluster = ThreeReplicas(Names)
    expected = itertools.count(1)
    for node in cluster.nodes:
        for _ in range(30):  # more than stays in the log: each node restores a snapshot of version 1
            assert cluster.propose(b"name") == b"%d" % next(expected)
        cluster.wait_until_equal()
        assert node.replica.directory.snapshots.newest is not None
        assert node.replica.directory.snapshots.newest.snapshot_version == 1
        cluster.restart(node, NamesByLetter)
        cluster.world.run(1.0)
        assert cluster.propose(b"after a restart") == b"%d" % next(expected)
    for _ in range(30):
        assert cluster.propose(b"name") == b"%d" % next(expected)
    cluster.wait_until_equal()
    assert len({written(node.state_machine) for node in cluster.nodes}) == 1
    assert [node.state_machine.snapshot_version for node in cluster.nodes] == [2, 2, 2]
    newest = cluster.nodes[0].replica.directory.snapshots.newest
    assert newest is not None
    assert newest.snapshot_version == 2


@pytest.mark.slow
def test_a_program_that_is_too_old_for_a_snapshot_says_so() -> None:
    """Version 1 does not start on a data directory of version 2. The error names both versions."""
    cluster = ThreeReplicas(NamesByLetter)
    for _ in range(30):
        cluster.propose(b"name")
    cluster.wait_until_equal()
    node = cluster.nodes[2]
    cluster.restart(node, Names)
    cluster.world.run(2.0)
    failure = node.replica.availability.failure
    assert failure is not None
    assert "reads snapshots of version 1, but this one has version 2" in failure.reason
    assert cluster.propose(b"the others go on") == b"31"


class Waits(AsyncStateMachine):
    """Waits for an event that happens on every replica, or for one that never happens on one replica."""

    apply_timeout = 0.05

    def __init__(self, *, hangs: bool) -> None:
        self.done: list[str] = []
        self._hangs = hangs

    async def apply(self, command: bytes) -> bytes:
        if self._hangs and command == b"hang":
            await asyncio.Event().wait()
        await asyncio.sleep(0)
        self.done.append(command.decode())
        return b"%d" % len(self.done)

    def snapshot(self) -> bytes:
        return json.dumps(self.done).encode()

    def restore(self, data: memoryview) -> None:
        self.done = json.loads(bytes(data))


@pytest.mark.slow
def test_a_coroutine_that_times_out_stops_its_replica_alone() -> None:
    """The replica stops applying and reports it. The others continue, and it catches up after a restart."""
    cluster = ThreeReplicas(lambda: Waits(hangs=False))
    cluster.propose(b"one")
    stuck = cluster.nodes[1]
    cluster.restart(stuck, lambda: Waits(hangs=True))
    cluster.world.run(2.0)
    assert cluster.propose(b"hang") == b"2"
    assert cluster.propose(b"three") == b"3"
    cluster.world.run_until(lambda: stuck.replica.availability.failure is not None, what="it has stopped applying")
    failure = stuck.replica.availability.failure
    assert failure is not None
    assert failure.reason.startswith("TimeoutError")
    cluster.restart(stuck, lambda: Waits(hangs=False))
    cluster.wait_until_equal()
    assert len({written(node.state_machine) for node in cluster.nodes}) == 1


class Raises(CounterStateMachine):
    """Raises an error for one command."""

    def apply(self, command: bytes) -> bytes:
        if command == b"raise":
            raise ZeroDivisionError
        return super().apply(command)


def measured_parts() -> StateMachine:
    """Return a composite with a part that raises an error, wrapped for measurement."""
    parts = CompositeStateMachine({"kv": KvStateMachine, "bad": Raises})
    return InstrumentedStateMachine(parts, timer=itertools.count().__next__)


@pytest.mark.slow
def test_a_part_that_raises_harms_no_other() -> None:
    """The caller gets the exception. Other parts, later commands and all replicas continue."""
    cluster = ThreeReplicas(measured_parts)
    assert cluster.propose(b"kv:SET a 1") == b"OK"
    asked = cluster.client.propose(b"bad:raise")
    cluster.world.run_until(lambda: asked.done)
    assert asked.result == [ApplyFailedResult("ZeroDivisionError", "")]
    assert cluster.propose(b"bad:INC n") == b"1"
    assert cluster.propose(b"kv:GET a") == b"1"
    cluster.wait_until_equal()
    for node in cluster.nodes:
        assert node.replica.availability.failure is None
        assert isinstance(node.state_machine, InstrumentedStateMachine)
        assert len(node.state_machine.apply_latency) == 4


def test_a_read_by_query_costs_no_log_entry() -> None:
    """A read that is sent as a command is an entry in every log, and as a query it is not."""
    cluster = ThreeReplicas(KvStateMachine)
    cluster.propose(b"SET a 1")
    cluster.wait_until_equal()
    before = {node.applier.state.index for node in cluster.nodes}
    for _ in range(5):
        assert cluster.wait_for_result(cluster.client.query(command=b"GET a")) == b"1"
    assert {node.applier.state.index for node in cluster.nodes} == before
    assert cluster.propose(b"GET a") == b"1"
    cluster.wait_until_equal()
    assert min(node.applier.state.index for node in cluster.nodes) > max(before)


async def _deferred_work(directory: Path) -> None:
    async with running(directory, state_machine=DeferredWorkStateMachine) as cluster:
        performed: list[tuple[int, int]] = []

        async def work(node_id: int) -> None:
            async def perform(request: int, payload: str) -> str:
                performed.append((node_id, request))
                return payload.upper()

            await work_while_leading(cluster.nodes[node_id], perform=perform, pause=lambda: asyncio.sleep(0.02))

        workers = [asyncio.create_task(work(node_id)) for node_id in cluster.nodes]
        first = await cluster.leader()

        async def finished(request: int) -> bool:
            result = json.loads(await first.query(b"RESULT\t%d" % request))
            return bool(result["status"] == "finished" and result["result"] == f"MAIL {request}")

        for request in (1, 2):
            await first.propose(b"REQUEST\tmail %d" % request)
            await eventually(lambda request=request: finished(request), f"request {request} is finished")  # type: ignore[misc]
        second = next(node for node in cluster.nodes.values() if node is not first)
        await first.transfer_leader(second.id, timeout=TIMEOUT)
        await first.propose(b"REQUEST\tmail 3")
        await eventually(lambda: finished(3), "request 3 is finished")
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
        assert performed == [(first.id, 1), (first.id, 2), (second.id, 3)]


def test_the_leader_s_worker_does_deferred_work(tmp_path: Path) -> None:
    """The worker beside the leader does the work, also after a change of leader."""
    asyncio.run(_deferred_work(tmp_path))


@pytest.mark.slow
def test_slow_commands_cause_no_election() -> None:
    """A command that takes seconds causes no election, and slow work can be deferred."""
    cluster = ThreeReplicas(DeferredWorkStateMachine)
    cluster.propose(b"REQUEST\theavy")
    terms = {node.replica.raft.term for node in cluster.nodes}
    cluster.world.conditions.job_time = (2.0, 3.0)  # five times the election timeout
    assert cluster.propose(b"CLAIM\tworker") is not None
    assert cluster.propose(b"FINISH\t1\t1\tdone") == b"OK"
    assert {node.replica.raft.term for node in cluster.nodes} == terms


@pytest.mark.slow
def test_a_slow_command_is_logged_and_measured(caplog: pytest.LogCaptureFixture) -> None:
    """The log output names each `apply` over 10 ms with its size and index. Latencies are measured outside."""
    cluster = ThreeReplicas(KvStateMachine)
    cluster.propose(b"SET a 1")

    class Slow(KvStateMachine):
        def apply(self, command: bytes) -> bytes:
            cluster.world.now += 0.02  # the world's clock goes on meanwhile
            return super().apply(command)

    measured = [InstrumentedStateMachine(Slow(), timer=lambda: cluster.world.now) for _ in cluster.nodes]
    for node, state_machine in zip(cluster.nodes, measured, strict=True):
        cluster.restart(node, lambda state_machine=state_machine: state_machine)
        cluster.world.run(1.0)
    cluster.world.run(INTERVAL_SECONDS)
    caplog.set_level(logging.INFO, "octopii")
    cluster.propose(b"SET a 12345")
    cluster.wait_until_equal()
    slow = [record.getMessage() for record in caplog.records if "applying a command" in record.getMessage()]
    assert len(slow) == 3
    assert all(
        re.fullmatch(r"node \d: applying a command of 11 bytes in entry \d+ took 20 ms", message) for message in slow
    )
    assert all(state_machine.apply_latency.longest_seconds == pytest.approx(0.02) for state_machine in measured)


@pytest.mark.slow
def test_all_replicas_compact_by_themselves() -> None:
    """`compact` drops expired data, by replicated time and at the same index on every replica."""
    cluster = ThreeReplicas(lambda: RegistryStateMachine(expiry_seconds=30), compact_interval=60.0)
    cluster.propose(b"REGISTER web 10.0.0.1 80")
    assert cluster.propose(b"LOOKUP web") == b"10.0.0.1:80"
    cluster.world.run(100.0)
    assert cluster.propose(b"LOOKUP web") == b"NOT_FOUND"
    cluster.wait_until_equal()
    assert len({written(node.state_machine) for node in cluster.nodes}) == 1


class Fetches(AsyncStateMachine):
    """Awaits before it returns a result."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    async def apply(self, command: bytes) -> bytes:
        await asyncio.sleep(0)
        self.seen.append(command.decode())
        return command.upper()

    def snapshot(self) -> bytes:
        return json.dumps(self.seen).encode()

    def restore(self, data: memoryview) -> None:
        self.seen = json.loads(bytes(data))


@pytest.mark.slow
def test_coroutines_run_in_order_on_every_replica() -> None:
    """Each `async def apply` runs to its end, in order, on every replica."""
    cluster = ThreeReplicas(Fetches)
    assert [cluster.propose(word) for word in (b"a", b"b")] == [b"A", b"B"]
    cluster.wait_until_equal()
    assert {written(node.state_machine) for node in cluster.nodes} == {b'["a", "b"]'}


@pytest.mark.slow
def test_one_thread_calls_a_state_machine(tmp_path: Path) -> None:
    """So it needs no locks, however many commands and queries are in flight. It is not the caller's thread."""
    threads = set()

    class Watched(KvStateMachine):
        def apply(self, command: bytes) -> bytes:
            threads.add(threading.get_ident())
            return super().apply(command)

        def query(self, command: bytes) -> bytes:
            threads.add(threading.get_ident())
            return super().query(command)

    async def main() -> None:
        async with running(tmp_path, 1, state_machine=Watched) as cluster:
            node = await cluster.leader()
            await asyncio.gather(*(node.propose(b"SET a %d" % n, timeout=TIMEOUT) for n in range(50)))
            await asyncio.gather(*(node.query(b"GET a", timeout=TIMEOUT) for _ in range(50)))

    asyncio.run(main())
    assert len(threads) == 1
    assert threading.get_ident() not in threads
