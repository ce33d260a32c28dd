"""A request for a snapshot times out only when the node makes no progress."""

import msgspec
import pytest

from octopii.errors import CallTimeout
from octopii.wire.requests import Done, FailureKind, ForceSnapshot, decode_request, encode_request
from tests.replica.clusters import Cluster

TIMEOUT = 1.0


def begin_slow_snapshot(monkeypatch, cluster, node, *, through=None, seconds=4 * TIMEOUT):
    """Return the call for a snapshot that takes these seconds, and has no steps of its own meanwhile."""
    monkeypatch.setattr("octopii.sim.world.node.VIEW_TIME", (seconds, seconds))
    request = ForceSnapshot(0, member=node.id if through else 0, wants_progress=True)
    return cluster.client(at=(through or node).id).request(request, timeout=TIMEOUT)


def make_progress(cluster, node, seconds):
    for _ in range(round(seconds / (TIMEOUT / 2))):
        cluster.world.run(TIMEOUT / 2)
        node.replica.directory.snapshots.steps.add()


def test_a_snapshot_that_advances_outlasts_the_timeout(monkeypatch):
    """Neither the node nor the client gives up."""
    cluster = Cluster(1, members=1)
    call = begin_slow_snapshot(monkeypatch, cluster, cluster.leader)
    make_progress(cluster, cluster.leader, 4 * TIMEOUT)
    cluster.wait(call)
    assert isinstance(call.result, Done)


def test_a_node_that_relays_the_request_waits_too(monkeypatch):
    """It would give the member two election timeouts more than the client's timeout."""
    cluster = Cluster(1)
    node, seconds = cluster.followers[0], 2 * cluster.leader.config.election_timeout + 3 * TIMEOUT
    call = begin_slow_snapshot(monkeypatch, cluster, node, through=cluster.leader, seconds=seconds)
    make_progress(cluster, node, seconds)
    cluster.wait(call)
    assert isinstance(call.result, Done)


def test_applying_the_log_is_progress():
    """The snapshot has to include these entries."""
    cluster = Cluster(1)
    node, client = cluster.followers[0], cluster.client(at=cluster.leader.id)
    node.slow_apply = TIMEOUT / 10
    for _ in range(12):
        cluster.write(client)
        cluster.world.run(0.03)
    call = cluster.client(at=node.id).request(ForceSnapshot(0, member=node.id, wants_progress=True), timeout=TIMEOUT)
    cluster.wait(call)
    assert isinstance(call.result, Done)
    assert call.ended_at - call.started_at > TIMEOUT


def test_a_snapshot_that_hangs_times_out_although_commands_go_on(monkeypatch):
    """The time counts from its last step."""
    cluster = Cluster(1, members=1)
    call = begin_slow_snapshot(monkeypatch, cluster, cluster.leader, seconds=100.0)
    make_progress(cluster, cluster.leader, 2 * TIMEOUT)
    hangs_since, client = cluster.world.now, cluster.client()
    while not call.done:
        cluster.write(client)
        cluster.world.run(0.05)
    assert isinstance(call.error, CallTimeout)
    assert "node 1 has made no progress for" in str(call.error)
    assert call.ended_at - hangs_since == pytest.approx(TIMEOUT, abs=0.2)


def test_the_client_gives_up_on_a_node_that_has_frozen(monkeypatch):
    """That node cannot say why."""
    cluster = Cluster(1, members=1)
    node = cluster.leader
    call = begin_slow_snapshot(monkeypatch, cluster, node, seconds=100.0)
    make_progress(cluster, node, 2 * TIMEOUT)
    monkeypatch.setattr(node.replica.snapshots.requests, "tick", lambda: None)
    cluster.wait(call, limit=2 * TIMEOUT)
    assert isinstance(call.error, CallTimeout)
    assert "has reported no progress of the snapshot" in str(call.error)


def test_a_client_of_1_8_gets_no_reports(monkeypatch):
    """Its request lacks the last field. It would take a report for a promise that the node keeps sending."""
    monkeypatch.setattr("octopii.sim.world.node.VIEW_TIME", (100.0, 100.0))
    cluster = Cluster(1, members=1)
    fields = msgspec.msgpack.decode(encode_request(ForceSnapshot(1, int(TIMEOUT * 1e9), wants_progress=True)))
    replies = cluster.request(cluster.leader, decode_request(msgspec.msgpack.encode(fields[:-1])))
    make_progress(cluster, cluster.leader, 2 * TIMEOUT)
    assert [reply.kind for reply in replies] == [FailureKind.CALL_TIMEOUT]
