"""Queries and commands that do not return, on real nodes."""

import asyncio
import functools
import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from octopii import CallTimeout, Client, NoLeader, TypedStateMachine, command, query, sql
from octopii.client.core.limits import ClientLimits
from octopii.http.application import missing_to_serve
from octopii.node import apply_monitor, workers
from octopii.testing.cluster import LocalCluster
from tests.node.cluster import TIMEOUT
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.integration

RUNS: list[int] = []
"""For each run of `pages`, the thread."""
GATE = threading.Event()
IMPATIENT = ClientLimits(request_timeout=0.25)
DEADLINE_SECONDS = 5.0
"""The timeout of an endless query. The node has the last tenth of it to reply, even on a busy host."""


class Book(TypedStateMachine, transactional=True):
    """Has calls that take any time."""

    edition: int = 0

    @query
    def pages(self, seconds: float, from_edition: int = 0) -> int:
        """Loop for so long."""
        if self.edition >= from_edition:
            RUNS.append(threading.get_ident())
            end = time.monotonic() + seconds
            while time.monotonic() < end and not GATE.is_set():
                time.sleep(0.001)
        return 7

    @query
    def current(self) -> int:
        """Return at once."""
        return self.edition

    @query
    def stuck(self) -> None:
        """Wait in C."""
        GATE.wait()

    @command
    def publish(self) -> int:
        """Return at once."""
        self.edition += 1
        return self.edition

    @command
    def export(self, secret: str) -> None:
        """Loop for ever."""
        while not GATE.is_set():
            time.sleep(0.001)


@pytest.fixture(autouse=True)
def gate() -> Iterator[None]:
    """End all loops after the test."""
    RUNS.clear()
    GATE.clear()
    yield
    GATE.set()


def pages(timeout: float) -> Any:
    return Book.pages.options(timeout=timeout)


def test_an_endless_query_runs_once_and_ends_at_its_deadline(tmp_path: Path) -> None:
    """The client does not send it to another node, but its commands and keys move on."""

    async def play(cluster: LocalCluster) -> None:
        limits = ClientLimits(request_timeout=DEADLINE_SECONDS / 6)  # a pause of this length counts as a frozen node
        async with Client(list(cluster.addresses.values()), limits=limits) as client:
            await client.call(Book.publish)
            endless = asyncio.ensure_future(client.call(pages(DEADLINE_SECONDS), math.inf))
            await until(lambda: bool(RUNS), "the query runs")
            assert await client.call(Book.publish) == 2
            await client.kv.put("a", "1")
            assert not endless.done()
            with pytest.raises(CallTimeout, match=r"interrupted in Book.pages \(.*test_endless_calls.py:\d+\)"):
                await endless
        assert len(RUNS) == 1
        assert [node.call(Book.current) for node in cluster.nodes.values()] == [2] * 3

    with LocalCluster(Book, directory=tmp_path) as cluster:
        asyncio.run(play(cluster))


def test_queries_of_the_same_job_get_their_results(tmp_path: Path) -> None:
    """That holds before and after the endless one, and with an earlier deadline. The node is an embedded one."""

    async def play(node: Any) -> None:
        stale = {"consistency": "stale"}
        calls = [
            node.call(Book.current.options(timeout=DEADLINE_SECONDS, **stale)),
            node.call(Book.pages.options(timeout=DEADLINE_SECONDS, **stale), math.inf),
            node.call(Book.current.options(timeout=DEADLINE_SECONDS, **stale)),
            node.call(Book.current.options(timeout=0.7 * DEADLINE_SECONDS, **stale)),
        ]
        cluster.pause(1)
        all_calls = asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(0)
        cluster.resume(1)
        before, endless, after, earlier = await all_calls
        assert (before, after, earlier) == (0, 0, 0)
        assert "interrupted" in str(endless)
        assert node.status["pending"]["queries"] == node.status["pending"]["query_bytes"] == 0

    with LocalCluster(Book, directory=tmp_path, nodes=1) as cluster:
        asyncio.run(play(cluster.leader.for_asyncio()))


def test_a_query_without_a_deadline_runs_for_call_timeout(tmp_path: Path) -> None:
    """The error names that limit."""
    with LocalCluster(Book, directory=tmp_path, nodes=1, call_timeout=0.2) as cluster:
        with pytest.raises(CallTimeout, match=r"call_timeout = 0\.2 s"):
            cluster.leader.call(pages(math.inf), math.inf)


@pytest.mark.heavy
@pytest.mark.parametrize("is_embedded", [False, True])
def test_slow_queries_run_once_each(tmp_path: Path, is_embedded: bool) -> None:
    """Both take longer than `request_timeout`, and the second one waits for as long."""

    async def play(calls: Any) -> None:
        first = asyncio.ensure_future(calls.call(pages(TIMEOUT), 1.5))
        await until(lambda: bool(RUNS), "the query runs")
        assert await asyncio.gather(first, calls.call(pages(TIMEOUT), 1.5)) == [7, 7]
        await calls.call(Book.publish)
        assert len(RUNS) == 2

    async def play_remotely() -> None:
        async with Client(list(cluster.addresses.values()), limits=IMPATIENT) as client:
            await play(client)

    with LocalCluster(Book, directory=tmp_path, nodes=1) as cluster:
        asyncio.run(play(cluster.leader.for_asyncio()) if is_embedded else play_remotely())


def test_queries_whose_callers_have_left_end_or_never_begin(tmp_path: Path) -> None:
    """Their deadlines are far away, but the connection has ended."""

    async def play() -> None:
        async with Client(list(cluster.addresses.values())) as client:
            calls = []
            for count in range(1, 6):
                calls.append(asyncio.ensure_future(client.call(pages(1000.0), math.inf)))
                await until(lambda count=count: node.status["pending"]["queries"] == count, "it is queued")
        await asyncio.gather(*calls, return_exceptions=True)

    with LocalCluster(Book, directory=tmp_path, nodes=1) as cluster:
        node = cluster.leader
        asyncio.run(play())
        assert node.call(Book.publish) == 1
        assert len(RUNS) == 1
        assert node.status["pending"]["queries"] == 0


@pytest.mark.heavy
def test_an_observed_query_that_becomes_endless_runs_once(tmp_path: Path) -> None:
    """It stays on its node while the client writes elsewhere. Other observers go on afterwards."""

    async def play() -> None:
        async with Client(list(cluster.addresses.values()), limits=IMPATIENT) as client:
            await client.call(Book.publish)
            observed = client.observe(Book.pages, math.inf, 2)
            assert await anext(observed) == 7
            endless = asyncio.ensure_future(anext(observed))
            while not endless.done():
                await client.call(Book.publish)
                await asyncio.wait([endless], timeout=0.05)
                assert len(RUNS) <= 1
            with pytest.raises(CallTimeout, match="call_timeout = 3 s"):
                await endless
        assert len(RUNS) == 1
        for node in cluster.nodes.values():
            assert next(node.observe(Book.current)) > 2

    with LocalCluster(Book, directory=tmp_path, call_timeout=3.0) as cluster:
        asyncio.run(play())


def test_an_observed_query_ends_at_the_deadline_of_its_caller(tmp_path: Path) -> None:
    """Other observers need not wait for the share of time that it has used."""
    with LocalCluster(Book, directory=tmp_path, nodes=1, call_timeout=1000.0) as cluster:
        node = cluster.leader
        node.call(Book.publish)
        with pytest.raises((CallTimeout, NoLeader)):
            next(node.observe(pages(0.3), math.inf))
        assert next(node.observe(Book.current.options(timeout=2.0))) == 1
        assert len(RUNS) == 1


@pytest.mark.heavy
def test_a_client_leaves_a_frozen_node_that_runs_its_query(tmp_path: Path) -> None:
    """The node no longer says that the query runs."""

    async def play() -> None:
        async with Client(list(cluster.addresses.values()), limits=IMPATIENT) as client:
            await client.call(Book.publish)
            slow = asyncio.ensure_future(client.call(pages(TIMEOUT), 1.0))
            await until(lambda: bool(RUNS), "the query runs")
            await asyncio.wait([slow], timeout=0.4)
            [name] = [thread.name for thread in threading.enumerate() if thread.ident == RUNS[0]]
            cluster.pause(int(name.split("-")[1]))
            assert await slow == 7
            assert RUNS[-1] != RUNS[0]

    with LocalCluster(Book, directory=tmp_path) as cluster:
        asyncio.run(play())


def wait_until_not_ready(node: Any) -> str:
    wait_until(lambda: "stalled" in node.status["warnings"], "the stall is reported")
    return "; ".join(missing_to_serve(node.status))


@pytest.fixture
def quick(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Run one node that soon reports a stall."""
    monkeypatch.setattr(apply_monitor, "MIN_STALL_SECONDS", 0.1)
    with LocalCluster(Book, directory=tmp_path, nodes=1, election_timeout=0.05, heartbeat_interval=0.01) as cluster:
        cluster.leader.call(Book.publish)
        yield cluster
        GATE.set()


def test_a_query_in_c_fails_readiness(quick: LocalCluster) -> None:
    """The node is ready again when the query has ended."""
    node = quick.leader
    with pytest.raises(CallTimeout):
        node.call(Book.stuck.options(timeout=0.1))
    assert "query 'stuck': stuck (" in wait_until_not_ready(node)
    GATE.set()
    wait_until(lambda: not missing_to_serve(node.status), "the node is ready")


def test_a_restart_is_advised_when_the_interruption_has_failed(quick: LocalCluster, caplog) -> None:
    """The log output gets a second warning for that."""
    with pytest.raises(CallTimeout):
        quick.leader.call(Book.stuck.options(timeout=0.5))
    wait_until(lambda: "restart this node" in caplog.text, "the node advises a restart")
    assert "cannot interrupt the query" in quick.leader.status["warnings"]["stalled"]


def test_a_slow_query_is_no_reason_for_a_restart(quick: LocalCluster) -> None:
    """A class without tables cannot have concurrent queries."""
    with ThreadPoolExecutor() as pool:
        pool.submit(quick.leader.call, pages(TIMEOUT), math.inf)
        text = wait_until_not_ready(quick.leader)
        GATE.set()
    assert "split it into shorter queries" in text
    assert "restart" not in text
    assert "concurrent" not in text


class Ledger(sql.ReplicatedWithTables):
    """Has an endless statement."""

    schema = ("CREATE TABLE entry (amount)",)

    @query
    def report(self) -> int:
        """Stay in SQLite."""
        endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT max(i) FROM n"
        return self.db.execute(endless).fetchone()[0]

    @command
    def pay(self) -> None:
        """Return at once."""
        self.db.execute("INSERT INTO entry VALUES (1)")


def test_a_slow_statement_blames_neither_the_node_nor_its_host(tmp_path: Path, caplog, monkeypatch) -> None:
    """The leader is sick because of it. The warning names the query that would not have held up the payment."""
    monkeypatch.setattr("octopii.sql.engine.database.MAX_STEPS", 10**12)  # a fast host reaches it before the deadline
    with LocalCluster(Ledger, directory=tmp_path, election_timeout=0.3) as cluster, ThreadPoolExecutor() as pool:
        node = cluster.leader
        node.call(Ledger.pay)
        report = pool.submit(node.call, Ledger.report.options(timeout=DEADLINE_SECONDS))
        assert "@query(concurrent=True)" in wait_until_not_ready(node)
        next(each for each in cluster.nodes.values() if each is not node).call(Ledger.pay)
        wait_until(lambda: "sick" in node.status["warnings"], "the node is sick")
        assert "interrupted" in str(report.exception())
        assert "its host" not in node.status["warnings"].get("sick", "")
    assert "a slow query has held up its commands" in caplog.text
    assert "restart this node" not in caplog.text


def test_an_endless_command_is_recorded_like_a_halt(quick: LocalCluster) -> None:
    """The next start can then refuse to skip an earlier entry."""
    node = quick.leader
    with pytest.raises(CallTimeout):
        node.call(Book.export.options(timeout=0.1), "hunter2")
    text = wait_until_not_ready(node)
    assert f"in entry {node._thread.driver.replica.directory.checkpoints.newest.halted_at}:" in text


def test_an_endless_command_fails_readiness_and_not_the_stop(
    quick: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The status names entry, command, line and the way out, but no argument."""
    node = quick.leader
    node._thread.driver.replica.availability.command_remedy = ""  # as outside a test
    node._thread.driver._monitor._applier.state.skip_entries = frozenset({1})
    with pytest.raises(CallTimeout):
        node.call(Book.export.options(timeout=0.1), "hunter2")
    text, index = wait_until_not_ready(node), node.status["commit_index"]
    assert f"command 'export' in entry {index}: export ({__file__}:" in text
    assert f"--skip-entry {index}" in text
    assert "--accept-replay" in text
    assert "started to skip entry 1: keep" in text
    assert "hunter2" not in text
    monkeypatch.setattr(workers, "STOP_CALL_SECONDS", 0.05)
    node._thread.driver.config = node._thread.config.replace(stop_timeout=1)
    node._thread.request_stop()
    assert node._thread.join(TIMEOUT)


def test_an_endless_command_in_a_test_gets_advice_for_a_test(quick: LocalCluster) -> None:
    """A test has no command line on which to pass options."""
    with pytest.raises(CallTimeout):
        quick.leader.call(Book.export.options(timeout=0.1), "hunter2")
    assert "if it never returns, correct the command, and run the test again" in wait_until_not_ready(quick.leader)


@pytest.mark.heavy
def test_a_stop_interrupts_a_query(tmp_path: Path) -> None:
    """So the node still takes its snapshot."""
    with LocalCluster(Book, directory=tmp_path, nodes=1) as cluster:
        node = cluster.leader
        node.call(Book.publish)

        async def play() -> None:
            endless = asyncio.ensure_future(node.for_asyncio().call(pages(1000.0), math.inf))
            await until(lambda: bool(RUNS), "the query runs")
            cluster.restart(1)
            await asyncio.gather(endless, return_exceptions=True)

        asyncio.run(play())
        assert cluster.leader.status["snapshot"]["index"] > 0


def test_a_long_restore_is_not_called_a_stuck_call(tmp_path, monkeypatch, caplog) -> None:
    """A large state takes its time. The warning says what the node is doing, and ends with the restore."""
    monkeypatch.setattr(apply_monitor, "MIN_STALL_SECONDS", 0.1)

    def restore_until_warned(book, data):
        wait_until(lambda: "calls to this node wait" in caplog.text, "the node warns")
        restore(book, data)

    with LocalCluster(Book, directory=tmp_path, nodes=1, election_timeout=0.05, heartbeat_interval=0.01) as cluster:
        cluster.leader.call(Book.publish)
        cluster.leader.force_snapshot()
        cluster.kill(1)
        restore = Book.restore
        monkeypatch.setattr(Book, "restore", restore_until_warned)
        cluster.restart(1)
        assert cluster.leader.call(Book.current) == 1
    assert "node 1 is still restoring a snapshot" in caplog.text
    assert "does not return" not in caplog.text
    assert "restore_until_warned (" in caplog.text
    assert "correct the code" not in caplog.text


def test_a_long_restore_outside_the_user_s_code_names_no_place(tmp_path, monkeypatch, caplog) -> None:
    """The user can do nothing about Octopii's own frames, and has nothing to correct."""
    monkeypatch.setattr(apply_monitor, "MIN_STALL_SECONDS", 0.1)
    restored = threading.Event()
    with LocalCluster(Book, directory=tmp_path, nodes=1, election_timeout=0.05, heartbeat_interval=0.01) as cluster:
        cluster.leader.force_snapshot()
        cluster.kill(1)
        # The restore waits in the standard library, so the stack has no frame of this test.
        monkeypatch.setattr(Book, "restore", functools.partial(next, iter(restored.wait, None)))
        with ThreadPoolExecutor() as pool:
            restart = pool.submit(cluster.restart, 1)
            try:
                wait_until(lambda: "calls to this node wait" in caplog.text, "the node warns")
            finally:
                restored.set()
            restart.result()
    warning = next(message for message in caplog.messages if "calls to this node wait" in message)
    assert warning.endswith("is still restoring a snapshot: calls to this node wait; a large state takes its time")
