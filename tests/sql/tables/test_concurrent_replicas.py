"""Concurrent queries in simulated clusters: their time, their turns, and their observers."""

from contextlib import closing
from unittest import mock

import pytest

from octopii.machines import CompositeStateMachine, KvStateMachine
from octopii.replica.apply.background import run_background_work
from octopii.replica.calls import background
from octopii.testing.scratch import TemporaryDirectories
from octopii.wire.requests import Failure, FailureKind, QueryReply
from octopii.wire.subscriptions import Event, Observe, Unsubscribe
from tests.replica.calls.asking import ask, query, results_of
from tests.replica.deploys import result, running
from tests.sql.tables.till import Till

ABOUT_A_SECOND = 1.1


@pytest.fixture
def with_files(monkeypatch):
    """Gives a factory's state machines their directories."""
    monkeypatch.setattr("octopii.sim.world.node.BACKGROUND_QUERY_TIME", (0.001, 0.002))
    with closing(TemporaryDirectories()) as directories:
        yield directories.provide


@pytest.fixture
def cluster(with_files):
    cluster = running(with_files(Till))
    result(cluster, Till.sell.encode(5))
    return cluster


@pytest.fixture
def held(cluster):
    """The work items that have got a thread. None of them runs before `finish`."""
    items = []
    with mock.patch.object(cluster.leader._apply, "_finish_query", items.append):
        yield items


def quiet_cluster(program):
    cluster = running(program, compact_interval=600.0)
    cluster.world.run(6.0)
    return cluster


def finish(cluster, work):
    node = cluster.leader
    node.enter(lambda: node.replica.on_work_done(run_background_work(work, has_deadline=False)))


def events(replies, method):
    return [method.decode(reply.result) for reply in replies if isinstance(reply, Event)]


@pytest.mark.parametrize("call", [(Till.now,), (Till.value, "SELECT unixepoch('subsec')")], ids=["clock", "SQL"])
def test_it_runs_again_if_its_time_was_old(with_files, call):
    method, *arguments = call
    cluster = quiet_cluster(with_files(Till))
    arrival = cluster.leader.wall / 1e9
    [found] = ask(cluster, cluster.leader, method.encode(*arguments))
    assert arrival - method.decode(found) < ABOUT_A_SECOND


def test_observer_gets_no_old_time(with_files):
    cluster = quiet_cluster(with_files(Till))
    arrival = cluster.leader.wall / 1e9
    replies = cluster.request(cluster.leader, Observe(1, Till.times.encode()))
    cluster.world.run_until(lambda: len(events(replies, Till.times)) > 1, what="the time advances")
    assert arrival - events(replies, Till.times)[0][0] < ABOUT_A_SECOND


def test_part_of_a_composite_runs_it_in_the_background(with_files):
    cluster = running(with_files(lambda: CompositeStateMachine({"kv": KvStateMachine, "till": Till})))
    result(cluster, Till.sell.options(part="till").encode(5))
    replies = cluster.request(cluster.leader, query(Till.count.options(part="till").encode()))
    cluster.world.run_until(lambda: bool(cluster.leader.replica.calls.queries.background.running), what="it runs")
    assert Till.count.decode(results_of(cluster, replies)[0]) == 1


def test_request_with_several_queries_keeps_their_order(cluster):
    calls = (Till.value.encode("SELECT 7"), Till.plain_count.encode(), Till.value.encode("SELECT 9"))
    assert [Till.value.decode(each) for each in ask(cluster, cluster.leader, *calls)] == [7, 1, 9]


def test_failures_are_counted_and_logged_once(cluster):
    with mock.patch.object(cluster.leader.replica.core.pipeline, "log_errors") as log_errors:
        for text in ("SELECT nothing", "SELECT nothing", ""):
            ask(cluster, cluster.leader, Till.value.encode(text))
    assert [error.method for call in log_errors.mock_calls for error in call.args[0]] == ["value"]
    counts = cluster.leader.applier.state.program.statistics.queries.find(Till.value.encode(""))
    assert (counts.calls, counts.failures, counts.rejections) == (3, 3, 1)


def test_lookup_runs_while_reports_have_filled_all_threads_and_their_queue(cluster, held, monkeypatch):
    monkeypatch.setattr(background, "MAX_WAITING", 2)
    report = query(Till.slow_count.encode(1))
    reports = [cluster.request(cluster.leader, report) for _ in range(background.MAX_RUNNING + 3)]
    lookup = cluster.request(cluster.leader, query(Till.count.encode()))
    cluster.world.run(0.5)
    assert [each.kind for replies in reports for each in replies if type(each) is Failure] == [FailureKind.OVERLOADED]
    assert [work.query.method for work in held] == ["slow_count"] * background.MAX_RUNNING + ["count"]
    finish(cluster, held.pop())
    assert Till.count.decode(results_of(cluster, lookup)[0]) == 1


def test_observed_query_runs_once_at_a_time_and_reaches_the_newest_result(cluster, held):
    """Its client hears that it runs. Plain observed queries and commands go on meanwhile."""
    replies = cluster.request(cluster.leader, Observe(1, Till.count.encode()))
    plain = cluster.request(cluster.leader, Observe(1, Till.plain_count.encode()))
    cluster.world.run(0.5)
    first = run_background_work(held.pop(), has_deadline=False)
    result(cluster, Till.sell.encode(1))
    cluster.world.run(0.5)
    assert (held, events(plain, Till.count)) == ([], [1, 2])
    assert QueryReply(1, [], more=True) in replies

    cluster.leader.enter(lambda: cluster.leader.replica.on_work_done(first))
    cluster.world.run(0.5)
    finish(cluster, held.pop())
    cluster.world.run(0.5)
    assert (held, events(replies, Till.count)) == ([], [1, 2])


def test_later_observer_gets_no_result_from_before_its_arrival(cluster, held):
    cluster.request(cluster.leader, Observe(1, Till.count.encode()))
    cluster.world.run(0.5)
    first = run_background_work(held.pop(), has_deadline=False)
    result(cluster, Till.sell.encode(1))
    later = cluster.request(cluster.leader, Observe(1, Till.count.encode()))
    cluster.world.run(0.5)
    cluster.leader.enter(lambda: cluster.leader.replica.on_work_done(first))
    cluster.world.run(0.5)
    finish(cluster, held.pop())
    cluster.world.run(0.1)
    assert events(later, Till.count) == [2]


def test_slow_observed_query_rests(cluster, held):
    cluster.request(cluster.leader, Observe(1, Till.count.encode()))
    cluster.world.run(0.5)
    work = held.pop()
    first = run_background_work(work, has_deadline=False)
    work.query.seconds = 0.2
    result(cluster, Till.sell.encode(1))
    cluster.leader.enter(lambda: cluster.leader.replica.on_work_done(first))
    cluster.world.run(1.5)
    assert not held
    cluster.world.run(0.6)
    assert held


def test_observed_queries_without_room_run_later(cluster, monkeypatch):
    monkeypatch.setattr(background, "MAX_RUNNING", 1)
    monkeypatch.setattr(background, "MAX_WAITING", 1)
    observers = [cluster.request(cluster.leader, Observe(1, Till.value.encode(f"SELECT {n}"))) for n in range(5)]
    cluster.world.run_until(lambda: all(events(each, Till.value) for each in observers), what="all have a result")
    assert [events(each, Till.value) for each in observers] == [[n] for n in range(5)]


def test_observed_query_is_interrupted_at_the_call_timeout(cluster, held):
    replies = cluster.request(cluster.leader, Observe(1, Till.count.encode()))
    cluster.world.run(cluster.leader.config.call_timeout + 1)
    [event] = [each for each in replies if isinstance(each, Event)]
    assert "call_timeout" in event.result.text


def test_query_that_nobody_observes_any_more_is_interrupted(cluster, held):
    cluster.request(cluster.leader, Observe(1, Till.count.encode()))
    cluster.world.run(0.5)
    [origin] = cluster.leader.replica.calls.subscriptions.by_client
    cluster.leader.take_request(origin, Unsubscribe(1))
    cluster.world.run(0.5)
    assert "interrupted" in run_background_work(held.pop(), has_deadline=False).result.text
