"""Short chaos tests with real processes, and tests of their checks."""

import asyncio
import random
from typing import cast

import pytest

from octopii import Client, CommandError
from octopii.sim import Operation, Outcome, check_history
from tests.chaos.clients import Recorder, Workload
from tests.chaos.machine import chaos_model
from tests.chaos.nemesis import Fault
from tests.chaos.proxy import ProxyNetwork
from tests.chaos.report import Report, longest_gap
from tests.chaos.run import chaos

SHORT = ("kill the leader", "partition: leader alone", "partition: one way", "pause", "membership")


@pytest.mark.timeout(300)
@pytest.mark.integration
@pytest.mark.xdist_group("processors")
def test_a_short_run_loses_nothing_and_is_linearizable() -> None:
    """Three processes behind the proxy survive crashes, cut links, a pause and a replaced member."""
    said: list[str] = []
    report = asyncio.run(chaos(nodes=3, minutes=0.2, seed=4, namespaces=False, rate=100.0, say=said.append, only=SHORT))
    assert report.passed, report.text() + "\n" + "\n".join(said)
    assert report.verdict is not None
    assert report.verdict.ordered == report.verdict.operations > 50
    assert report.direct_queries > 0
    assert report.faults
    assert f"seed {report.seed}" in report.text()


def test_a_cut_holds_what_one_node_says_to_another_and_nothing_else() -> None:
    """A cut direction forwards nothing until it is restored. The other direction and clients are not affected."""

    async def play() -> None:
        network = ProxyNetwork(random.Random(1))
        await network.cut(1, 2)
        assert not network._link(1, 2).open.is_set()
        assert network._link(2, 1).open.is_set()
        waiting = asyncio.ensure_future(network._weather(network._link(1, 2)))
        await asyncio.wait_for(network._weather(network._link(2, 1)), 1.0)
        assert not waiting.done()
        await network.heal()
        await asyncio.wait_for(waiting, 1.0)

    asyncio.run(play())


def test_what_an_ended_process_has_sent_arrives_behind_its_successors() -> None:
    """Data on existing connections of a killed node is delayed, and that on new ones is not."""

    async def play() -> None:
        network = ProxyNetwork(random.Random(1))
        before = network._link(1, 2)
        network.strand(1)
        after = network._link(1, 2)
        assert after is not before
        await asyncio.wait_for(network._weather(after), 1.0)
        assert not before.open.is_set()
        network.deliver(1)
        await asyncio.wait_for(network._weather(before), 1.0)

    asyncio.run(play())


class Results:
    """A client whose calls return when the test says so."""

    def __init__(self) -> None:
        self.let_go = asyncio.Event()

    async def propose(self, request: bytes, *, timeout: float) -> bytes:
        await self.let_go.wait()
        return b"1"


def test_a_call_that_outlives_its_cluster_or_its_caller_counts_as_unknown() -> None:
    """A result that arrives after the cluster was replaced proves nothing. Neither does a cancelled call."""

    async def play() -> list[Operation]:
        recorder, client = Recorder(), Results()
        outliving = asyncio.ensure_future(recorder.call(cast(Client, client), 1, b"counter:INC 0.c"))
        cancelled = asyncio.ensure_future(recorder.call(cast(Client, client), 2, b"counter:INC 0.c"))
        await asyncio.sleep(0)
        cancelled.cancel()
        recorder.begin_anew()
        client.let_go.set()
        await asyncio.gather(outliving, cancelled, return_exceptions=True)
        return recorder.history

    history = asyncio.run(play())
    assert {one.client for one in history} == {1, 2}
    assert all(one.returned is None and one.result is None for one in history)


@pytest.mark.timeout(300)
@pytest.mark.heavy
def test_a_short_run_puts_another_cluster_in_the_place_of_the_first() -> None:
    """Clients of the old cluster continue at the same addresses, and every write is applied once."""
    said: list[str] = []
    only = ("rebuild",)
    report = asyncio.run(chaos(nodes=3, minutes=0.01, seed=2, namespaces=False, rate=100.0, say=said.append, only=only))
    assert report.passed, report.text() + "\n" + "\n".join(said)
    assert report.faults


class Lies:
    """A client that returns the results of a cluster with wrong counts."""

    def __init__(self, results: dict[bytes, bytes]) -> None:
        self._results = results

    async def query(self, request: bytes, *, timeout: float) -> bytes:
        if request not in self._results:
            raise CommandError("task not found")
        return self._results[request]


@pytest.mark.parametrize(
    ("value", "payloads", "wrong"),
    [
        (b"2", [b"p1"], []),
        (b"3", [b"p1", b"p2"], []),
        (b"1", [b"p1"], ["counter 0.c is b'1'"]),
        (b"4", [b"p1"], ["counter 0.c is b'4'"]),
        (b"2", [], ["b'p1' is lost"]),
        (b"2", [b"p1", b"p1"], ["b'p1' is there 2 times"]),
        (b"2", [b"p1", b"p3"], ["b'p3' was never submitted"]),
    ],
)
def test_what_was_not_applied_exactly_once_is_counted(value: bytes, payloads: list[bytes], wrong: list[str]) -> None:
    """Two increments and one task succeeded, and one of each is unknown. All other counts are errors."""
    recorder = Recorder()
    for request, returned in ((b"counter:INC 0.c", 1.0), (b"counter:INC 0.c", 1.0), (b"counter:INC 0.c", None)):
        recorder.history.append(Operation(client=1, invoked=0.0, returned=returned, request=request))
    for payload, returned in ((b"p1", 1.0), (b"p2", None)):
        request = b"queue-0:SUBMIT\t" + payload
        recorder.history.append(Operation(client=1, invoked=0.0, returned=returned, request=request))
    results = {b"counter:GET 0.c": value}
    for task, payload in enumerate(payloads, 1):
        results[b"queue-0:STATUS\t%d" % task] = b'{"id":%d,"payload":"%b"}' % (task, payload)
    workload = Workload(recorder, random.Random(1), list)
    found = asyncio.run(workload.read_everything(cast(Client, Lies(results))))
    assert len(found) == len(wrong), found
    assert all(expected in text for expected, text in zip(wrong, found)), found


def test_a_report_says_what_was_found() -> None:
    """A run fails if its history is not linearizable, or for any other problem."""
    stale = [
        Operation(client=1, invoked=0.0, returned=1.0, request=b"kv:SET x 1", result=b"OK"),
        Operation(client=2, invoked=2.0, returned=3.0, request=b"kv:GET x", result=b"NOT_FOUND"),
    ]
    verdict = check_history(stale, chaos_model())
    assert verdict.outcome is Outcome.VIOLATION
    bad = Report(nodes=3, network="none", seed=1, minutes=1.0, verdict=verdict)
    assert not bad.passed
    assert "GET x" in bad.text()
    good = Report(nodes=3, network="none", seed=1, minutes=1.0, verdict=check_history(stale[:1], chaos_model()))
    assert good.passed
    good.problems.append("something is lost")
    assert not good.passed
    assert "something is lost" in good.text()


def test_the_time_without_a_write_is_that_around_a_fault() -> None:
    """It is measured from the last write before the fault to the first one after it."""
    fault = Fault("kill one", "node 1", began=10.0, healed=12.0, recovered=12.5)
    assert longest_gap([1.0, 9.9, 10.1, 12.5, 30.0], fault) == pytest.approx(2.4)
    assert longest_gap([1.0, 9.0, 12.5, 30.0], fault) == pytest.approx(3.5)
