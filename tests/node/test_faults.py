"""Internal errors of a node: it stops with a clear error, and no caller waits any longer."""

import asyncio
import concurrent.futures
import logging
import threading
from pathlib import Path
from typing import Any

import pytest

from octopii import BlockingNode, Client, Config, NoLeader, NotApplied, OctopiiNode, OutcomeUnknown, ShuttingDown
from octopii.machines import KvStateMachine
from octopii.net.clock import boot_time
from octopii.node.aio import KernelSync
from octopii.node.workers import ApplyThread, SyncThreads
from octopii.replica.apply.applier import Applier
from octopii.wire.entries import Compact
from tests.node.cluster import TIMEOUT, Cluster
from tests.node.gate import Gate
from tests.node.internals import node_driver
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.integration


class Broken(Exception):
    """An error that this package never raises."""


def _boom(*_arguments: Any, **_named: Any) -> Any:
    raise Broken("the dynamo is on fire")


BREAKS = {
    "a tick": "tick",
    "the result of work": "on_work_done",
    "a turn": "poll",
    "the apply thread": "run",
    "a client's request": "request",
    "a finished sync": "on_sync_done",
}
"""The method of the replica, or of the applier, that fails."""

ENDLESS_SECONDS = 3600.0
"""A timeout that no test waits for, so that only the failure of the node can end a call."""

NEED_APPLY = ("the result of work", "the apply thread")
"""What breaks only once the apply thread goes on; by then the call that it was busy with may have its answer."""


@pytest.mark.parametrize("where", BREAKS)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_fault_of_the_node_s_own_ends_it_with_a_clear_error(
    tmp_path: Path, where: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node logs the error once. Calls in the log have an unknown outcome, and later ones were not applied.

    The node can still be shut down, and starts again with all acknowledged data.
    """

    async def play() -> None:
        cluster = Cluster(tmp_path, 1)
        state_machine = Gate()
        # A long election timeout, so that the call that is held is not sent again meanwhile.
        node = OctopiiNode(cluster.config(1, election_timeout=10.0, call_timeout=ENDLESS_SECONDS), state_machine)
        await node.start()
        assert await node.propose(b"x", timeout=TIMEOUT) == b"1"
        held = asyncio.create_task(node.propose(b"hold"))
        await until(state_machine.entered.is_set, "apply has the command")
        part = Applier if where == "the apply thread" else node_driver(node).replica
        monkeypatch.setattr(part, BREAKS[where], _boom)
        if where in NEED_APPLY:
            state_machine.gate.set()
            if where == "the apply thread":  # it breaks at its next work item
                with pytest.raises((OutcomeUnknown, ShuttingDown)):
                    await node.query(b"", timeout=TIMEOUT)
            await until(lambda: node.failure is not None, "the node has failed")  # or the next call may succeed, too
        if where == "a client's request":
            async with Client(node.address) as client:
                with pytest.raises((NotApplied, OutcomeUnknown)):
                    await client.propose(b"y", timeout=1.0)
            await until(lambda: node.failure is not None, "the node has failed", 5.0)
        later = asyncio.create_task(node.propose(b"y"))
        await until(lambda: node.failure is not None, "the node has failed")
        await until(later.done, "the later call has ended")
        [ended] = await asyncio.gather(later, return_exceptions=True)
        assert isinstance(ended, OutcomeUnknown | ShuttingDown)
        assert "dynamo" in str(ended)
        await until(held.done, "the held call has ended")
        [ended] = await asyncio.gather(held, return_exceptions=True)
        if where not in NEED_APPLY:
            assert isinstance(ended, OutcomeUnknown), "it is in the log"
            assert "dynamo" in str(ended)
        else:
            assert ended == b"2" or isinstance(ended, OutcomeUnknown)
        for call in (node.propose(b"x"), node.query(b""), node.read_index()):
            refused = asyncio.ensure_future(call)
            await until(refused.done, "the call is refused")
            with pytest.raises(ShuttingDown, match="dynamo"):
                await refused
        state_machine.gate.set()
        await node.shutdown()
        monkeypatch.undo()
        state_machine = Gate()
        state_machine.gate.set()
        async with OctopiiNode(cluster.config(1), state_machine) as again:
            assert int(await again.query(b"", timeout=TIMEOUT)) >= 2

    with caplog.at_level(logging.CRITICAL, "octopii"):
        asyncio.run(play())
    said = [record.getMessage() for record in caplog.records]
    assert len(said) == 1
    assert "node 1: has failed: Broken: the dynamo is on fire" in said[0]


def test_plain_threads_are_told_as_well(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A blocking call in a thread fails when the node stops, not at its timeout."""
    state_machine = Gate()
    with BlockingNode(Cluster(tmp_path, 1).config(1), state_machine) as node:
        assert node.propose(b"x", timeout=TIMEOUT) == b"1"
        with concurrent.futures.ThreadPoolExecutor() as pool:
            held = pool.submit(node.propose, b"hold", timeout=100.0)
            assert state_machine.entered.wait(TIMEOUT)
            monkeypatch.setattr(node_driver(node).replica, "tick", _boom)
            try:
                with pytest.raises(OutcomeUnknown, match="dynamo"):
                    held.result(TIMEOUT)
            finally:
                state_machine.gate.set()


def test_no_sync_begins_once_a_node_is_stopping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a sync could still run when the log is closed."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 1)
        node = OctopiiNode(cluster.config(1), Gate())
        await node.start()
        assert await node.propose(b"x", timeout=TIMEOUT) == b"1"
        driver, stop_applying = node_driver(node), ApplyThread.stop
        loop = node._thread.run_on_driver(lambda _driver: asyncio.get_running_loop())
        syncs: list[object] = []
        late = threading.Event()

        def one_more_turn() -> None:
            assert driver.replica.leadership.is_leader
            driver.replica.calls.proposals.propose_system(Compact())
            driver.run_pass()
            late.set()

        def stop(thread: ApplyThread) -> None:
            for runner in (KernelSync, SyncThreads):
                monkeypatch.setattr(runner, "submit", lambda *arguments: syncs.append(arguments))
            loop.call_soon_threadsafe(one_more_turn)
            assert late.wait(TIMEOUT)
            stop_applying(thread)

        monkeypatch.setattr(ApplyThread, "stop", stop)
        await node.shutdown()
        monkeypatch.undo()
        assert late.is_set()
        assert not syncs
        async with OctopiiNode(cluster.config(1), Gate()) as again:
            assert await again.query(b"", timeout=TIMEOUT) == b"1"

    asyncio.run(play())


@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
def test_a_query_that_finds_no_leader_in_time_says_so(tmp_path: Path, consistency: Any) -> None:
    """Without a majority, a blocking query raises `NoLeader` at its timeout. A stale one succeeds."""
    cluster = Cluster(tmp_path)
    with BlockingNode(cluster.config(1), Gate()) as node:
        with pytest.raises(NoLeader):
            node.query(b"", consistency=consistency, timeout=0.3)
        assert node.query(b"", consistency="stale", timeout=TIMEOUT) == b"0"


def test_own_call_reaches_the_replica_with_a_time_after_the_call(tmp_path: Path, monkeypatch) -> None:
    """The process may be paused at the beginning of a pass. With the earlier time, an old lease would seem valid."""
    taken_at, seen_at = [], []
    with BlockingNode(Cluster(tmp_path).config(1), Gate()) as node:
        driver = node_driver(node)
        begin, query = driver.local_client.begin, driver.replica.calls.queries.query

        def begin_late(now: float) -> None:
            begin(now)
            taken_at.append(boot_time())

        def note_time(*arguments: Any) -> None:
            seen_at.append(driver.replica.clock.now)
            query(*arguments)

        monkeypatch.setattr(driver.local_client, "begin", begin_late)
        monkeypatch.setattr(driver.replica.calls.queries, "query", note_time)
        node.query(b"", consistency="stale", timeout=TIMEOUT)
    assert seen_at[0] >= taken_at[0]


def test_a_node_whose_directory_disappears(tmp_path: Path) -> None:
    """The node stops within a second and says why, and its callers learn that it has stopped."""
    config = Config(bind_addr="127.0.0.1:0", data_dir=tmp_path / "data", is_initial_leader=True)
    with BlockingNode(config, KvStateMachine()) as node:
        node.propose(b"SET colour green")
        (tmp_path / "data").rename(tmp_path / "moved")
        wait_until(lambda: node.failure is not None, "the node has failed")
        assert "the directory was deleted or replaced while the log was open" in str(node.failure)
        with pytest.raises(ShuttingDown, match="the directory was deleted or replaced"):
            node.propose(b"SET colour red")
    assert not (tmp_path / "data").exists()
