"""Exceptions of `apply`, on one replica and on all."""

import json
import logging

import pytest

from octopii.errors import ClusterHalted, OutcomeUnknown
from octopii.replica.apply.work import LocalFailure
from octopii.sim import SimulatedClient
from octopii.sim.filesystem import survive_none
from octopii.wire import requests
from octopii.wire.entries import ApplyFailedResult, CommandErrorResult
from tests.replica.apply.failing_commands import fail_on, stopped_at
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal


def test_a_command_error_is_a_result_on_every_replica() -> None:
    """Rejected commands have the same result everywhere, and change nothing."""
    cluster = Cluster(1)
    client = cluster.client()
    asked = client.propose(b"a", b"refuse", b"b")
    cluster.wait(asked)
    assert asked.result == [b"1", CommandErrorResult("refused, as asked"), b"2"]
    cluster.settle()
    assert all(node.state_machine.state.names == [b"a", b"b"] for node in cluster.nodes.values())


def test_any_other_exception_is_a_result_and_the_text_is_no_state() -> None:
    """The result of a `KeyError` is the name of the type, without the text."""
    cluster = Cluster(2)
    client = cluster.client()
    asked = client.propose(b"raise it", b"after")
    cluster.wait(asked)
    assert asked.result == [ApplyFailedResult("KeyError", "'raise it'"), b"1"]
    cluster.settle()
    for node in cluster.nodes.values():
        (session,) = node.applier.state.sessions.capture()
        assert list(session.cached_results.values()) == [[ApplyFailedResult("KeyError", ""), b"1"]]


@pytest.mark.parametrize("trouble", [RecursionError("deep"), ZeroDivisionError("0"), ValueError("bad")])
def test_an_exception_with_another_text_on_one_replica_makes_no_difference(trouble: Exception) -> None:
    """Only the type's name is replicated."""
    cluster = Cluster(3)
    for node in cluster.nodes.values():
        fail_on(node, b"x", type(trouble)(f"{trouble} on node {node.id}"))
    client = cluster.client()
    asked = client.propose(b"x", b"y")
    cluster.wait(asked)
    assert isinstance(asked.result, list)
    failed = asked.result[0]
    assert isinstance(failed, ApplyFailedResult)
    assert failed.exception == type(trouble).__name__
    assert "on node" in failed.text
    cluster.recover()
    cluster.check()


class Stop(BaseException):
    """An exception that is not an `Exception`."""


@pytest.mark.slow_variants
@pytest.mark.parametrize("trouble", [MemoryError(), OSError("disk"), TimeoutError(), SystemExit(1), Stop()])
@pytest.mark.parametrize("on_leader", [True, False])
def test_trouble_of_one_machine_stops_that_replica_alone(trouble: BaseException, on_leader: bool) -> None:
    """It stops applying, transfers leadership and reports the reason. After a restart, it replays the log."""
    cluster = Cluster(4)
    client = cluster.client()
    cluster.write(client, 3)
    node = cluster.wait_for_leader() if on_leader else cluster.followers[0]
    fail_on(node, b"bad", trouble)
    asked = client.propose(b"bad")
    cluster.wait(asked)
    cluster.world.run_until(lambda: node.replica.availability.failure is not None, what="it has stopped")
    applied = node.applier.state.index
    assert "stopped applying" in node.replica.status.warnings.find()["apply"]
    cluster.world.run_until(lambda: cluster.leader not in (None, node), what="another leads")
    cluster.write(client, 3)
    assert node.applier.state.index == applied
    assert b"bad" not in node.state_machine.state.names
    node.crash(survive_none)
    node.start()
    cluster.settle()
    assert node.state_machine.state.names.count(b"bad") == 1
    cluster.recover()
    cluster.check()


def failing_everywhere(seed: int) -> tuple[Cluster, SimulatedClient]:
    """Return a cluster in which every node stops at the command `bad`."""
    cluster = Cluster(seed)
    client = cluster.client()
    cluster.write(client, 3)
    for node in cluster.nodes.values():
        fail_on(node, b"bad", MemoryError())
    return cluster, client


def test_an_entry_that_fails_everywhere_can_be_skipped() -> None:
    """If all nodes are started to skip the entry, they continue, and the caller gets an error."""
    cluster, client = failing_everywhere(5)
    asked = client.propose(b"bad", timeout=30.0)
    cluster.world.run_until(lambda: all(node.replica.availability.failure for node in cluster.nodes.values()))
    failures = [node.replica.availability.failure for node in cluster.nodes.values()]
    indexes = {failure.index for failure in failures if failure is not None}
    assert len(indexes) == 1
    for node in cluster.nodes.values():
        node.crash(survive_none)
        node.skip_entries = frozenset(indexes)
        node.start()
    cluster.wait(asked)
    assert asked.result == [ApplyFailedResult("Skipped")]
    cluster.write(client, 3)
    assert b"bad" not in cluster.nodes[1].state_machine.state.names


@pytest.mark.slow
def test_a_skipped_entry_has_no_acknowledged_command() -> None:
    """Another caller's command has run before the one that halts every node. Its caller is not told that it has."""
    cluster, client = failing_everywhere(5)
    others = [cluster.client() for _ in range(8)]
    for other in others:
        cluster.write(other, 1)
    asked = {b"%d" % number: other.propose(b"%d" % number, timeout=30.0) for number, other in enumerate(others)}
    client.propose(b"bad", timeout=30.0)
    index = stopped_at(cluster)
    have_run = set(cluster.nodes[1].state_machine.state.names) & set(asked)
    for node in cluster.nodes.values():
        node.crash(survive_none)
        node.skip_entries = frozenset({index})
        node.start()
    for each in asked.values():
        cluster.wait(each)
    cluster.settle()
    skipped = have_run - set(cluster.nodes[1].state_machine.state.names)
    assert skipped, "no command has shared the entry"
    for name in skipped:
        assert asked[name].result == [ApplyFailedResult("Skipped")] or isinstance(asked[name].error, OutcomeUnknown)


def stop_all(cluster: Cluster) -> int:
    """Let all state machines stop at the command `bad`, also after a restart. Returns its log index."""
    for node in cluster.nodes.values():
        fail_on(node, b"bad", FileNotFoundError(2, "No such file or directory", "/nofile"))
    asked = cluster.client().propose(b"bad")
    cluster.wait(asked)
    assert isinstance(asked.error, OutcomeUnknown)
    return stopped_at(cluster)


def test_a_later_halt_of_the_cluster_does_not_repeat_the_cause(caplog: pytest.LogCaptureFixture) -> None:
    """The node has logged the cause while the others still applied."""
    cluster = Cluster(8)
    cluster.write(cluster.client(), 3)
    replica = cluster.nodes[1].replica
    replica.availability.halt(LocalFailure(7, "no room"))
    replica.status.warnings.log_changes()
    replica.availability.check_cluster(all_halted=True, reaches_majority=True)
    replica.status.warnings.log_changes()
    assert (caplog.text.count("no room"), caplog.text.count("the cluster has halted")) == (1, 1)


@pytest.mark.slow
def test_leadership_stays_where_it_is_when_all_have_stopped(caplog: pytest.LogCaptureFixture) -> None:
    """Each node transfers leadership at most once. Then the term stays the same, and each node logs the halt once."""
    cluster = Cluster(8)
    cluster.write(cluster.client(), 3)
    before = cluster.wait_for_leader().replica.raft.term
    index = stop_all(cluster)
    leader = cluster.wait_for_leader()
    term, last = leader.replica.raft.term, leader.replica.store.last_index()
    assert term <= before + len(cluster.nodes)
    cluster.world.run(60.0)
    assert cluster.leader is leader
    assert (leader.replica.raft.term, leader.replica.store.last_index()) == (term, last)
    for node in cluster.nodes.values():
        errors = [
            record.getMessage()
            for record in caplog.records
            if record.levelno >= logging.ERROR and record.getMessage().startswith(f"node {node.id}: ")
        ]
        assert "".join(errors).count(f"has stopped applying at entry {index}") == 1
        assert ["the cluster has halted" in text for text in errors] in ([True], [False, True])
    assert sum("is transferring leadership" in record.getMessage() for record in caplog.records) < len(cluster.nodes)


def test_callers_hear_soon_that_all_have_stopped() -> None:
    """Calls of old and new clients, and queries, fail at once with the reason."""
    cluster = Cluster(9)
    known = cluster.client()
    cluster.write(known, 3)
    index = stop_all(cluster)
    for client in (known, cluster.client()):
        asked, query = client.propose(b"good", timeout=60.0), client.query(timeout=60.0)
        cluster.wait(asked, query, limit=2.0)
        for each in (asked, query):
            assert type(each.error) is ClusterHalted
            assert f"--skip-entry {index}" in str(each.error)


def test_a_call_whose_outcome_is_open_ends_when_all_have_stopped() -> None:
    """Restarted nodes may still apply the call that stopped them, so its outcome is unknown, and the caller learns it
    soon.
    """
    cluster, client = failing_everywhere(10)
    asked = client.propose(b"bad", timeout=60.0)
    cluster.wait(asked, limit=5.0)
    assert isinstance(asked.error, OutcomeUnknown)
    assert "the cluster has halted" in str(asked.error)


@pytest.mark.slow
def test_nodes_that_stop_again_after_a_restart_stand_still_again() -> None:
    """A restart causes few elections, and `status` names the remedy again."""
    cluster = Cluster(11, state_machine=Poisoned)
    cluster.write(cluster.client(), 3)
    cluster.client().propose(b"poison")
    index = stopped_at(cluster)
    for node in cluster.nodes.values():
        node.crash(survive_none)
    for node in cluster.nodes.values():
        node.start()
    assert stopped_at(cluster) == index
    leader = cluster.wait_for_leader()
    term = leader.replica.raft.term
    cluster.world.run(30.0)
    assert cluster.leader is leader
    assert leader.replica.raft.term == term
    reply = cluster.reply(cluster.followers[0], requests.StatusRequest(1))
    assert isinstance(reply, requests.StatusReply)
    status = json.loads(reply.body)
    assert f"start every node with --skip-entry {index}" in status["cluster_halted"]
    assert "FileNotFoundError" in status["failure"]


class Poisoned(Journal):
    """Stops at one command, in every process."""

    def apply(self, command: bytes) -> bytes:
        """Raise a local error, although it happens on every node."""
        if command == b"poison":
            raise FileNotFoundError(2, "No such file or directory", "/nofile")
        return super().apply(command)


@pytest.mark.slow
def test_those_that_work_lead(caplog: pytest.LogCaptureFixture) -> None:
    """If three of five nodes stop, one of the others leads after at most two transfers."""
    cluster = Cluster(12, members=5)
    client = cluster.client()
    cluster.write(client, 3)
    stopping = [cluster.wait_for_leader(), *cluster.followers[:2]]
    for node in stopping:
        fail_on(node, b"bad", OSError("disk"))
    asked = client.propose(b"bad")
    cluster.wait(asked)
    assert asked.error is None
    cluster.world.run_until(
        lambda: all(node.replica.availability.failure for node in stopping), what="three have stopped"
    )
    cluster.settle(*[node for node in cluster.nodes.values() if node not in stopping])
    leader = cluster.wait_for_leader(among=tuple(node.id for node in cluster.nodes.values() if node not in stopping))
    term = leader.replica.raft.term
    cluster.write(client, 3)
    cluster.world.run(30.0)
    assert cluster.leader is leader
    assert leader.replica.raft.term == term
    assert not any(node.replica.availability.cluster_halt for node in cluster.nodes.values())
    assert sum("is transferring leadership" in record.getMessage() for record in caplog.records) <= 3


def test_one_that_comes_back_and_applies_ends_the_cluster_halt() -> None:
    """If one node is started to skip the entry, it becomes the leader, and the halt ends."""
    cluster = Cluster(13)
    client = cluster.client()
    cluster.write(client, 3)
    index = stop_all(cluster)
    node = cluster.followers[0]
    node.crash(survive_none)
    node.skip_entries = frozenset([index])
    node.start()
    cluster.wait_for_leader(among=(node.id,))
    cluster.write(client, 3)
    cluster.world.run_until(
        lambda: not any(other.replica.availability.cluster_halt for other in cluster.nodes.values())
    )
    for other in cluster.followers:
        failure = cluster.reply(other, requests.OpenSessionRequest(request_id=1, nonce=b"n" * 16, ttl_ns=10**9))
        assert isinstance(failure, requests.Failure)
        assert failure.kind is requests.FailureKind.SHUTTING_DOWN  # this node is out; another may take it


@pytest.mark.slow
def test_compaction_waits_while_nobody_applies() -> None:
    """A leader that has stopped applying writes no entries of its own."""
    cluster = Cluster(14, compact_interval=0.5)
    cluster.write(cluster.client(), 3)
    stop_all(cluster)
    leader = cluster.wait_for_leader()
    leader.replica.cluster.maintenance._wants_compaction = True
    last = leader.replica.store.last_index()
    cluster.world.run(10.0)
    assert leader.replica.store.last_index() == last


def test_a_query_that_raises_harms_nobody() -> None:
    """The caller gets the error, and the replica continues."""
    cluster = Cluster(6)
    client = cluster.client()
    cluster.write(client)
    for node in cluster.nodes.values():
        node.state_machine.query = lambda command: 1 // 0  # type: ignore[method-assign, assignment, return-value]
    asked = client.query()
    cluster.wait(asked)
    assert isinstance(asked.result, list)
    assert isinstance(asked.result[0], ApplyFailedResult)
    cluster.write(client)


def test_status_tells_how_a_replica_is() -> None:
    """Every node returns its status as JSON."""
    cluster = Cluster(7)
    cluster.write(cluster.client(), 3)
    reply = cluster.reply(cluster.wait_for_leader(), requests.StatusRequest(1))
    assert isinstance(reply, requests.StatusReply)
    status = json.loads(reply.body)
    assert status["role"] == "leader"
    assert set(status["members"]) == {"1", "2", "3"}
    assert status["fsync_schedule"] == "sync-each"
    assert status["sessions"] == 1
    assert all(member["connected"] for member in status["members"].values())
