"""How long requests of operators may take: their callers decide."""

import msgspec
import pytest

from octopii.replica.cluster import admin
from octopii.wire.requests import (
    ChangeAddress,
    ChangeMembership,
    Done,
    Failure,
    FailureKind,
    ForceSnapshot,
    MemberChange,
    MemberOperation,
    ReadIndex,
    Request,
    TransferLeader,
)
from tests.replica.clusters import Cluster

SLOW = 8.0
"""Seconds that a disk or a snapshot needs, more than the `call_timeout` of simulated nodes."""

CHANGES: list[Request] = [
    ChangeMembership(1, [MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address="127.0.0.1:9004")]),
    ChangeAddress(request_id=1, node_id=3, address="127.0.0.1:9003"),
    ForceSnapshot(1),
]


def with_timeout(request: Request, seconds: float) -> Request:
    """Return the request of a caller that waits for so long."""
    return msgspec.structs.replace(request, timeout_ns=int(seconds * 1e9))


@pytest.mark.slow
@pytest.mark.parametrize("request_", CHANGES, ids=lambda request: type(request).__name__)
def test_a_change_may_take_longer_than_a_call(request_: Request) -> None:
    """The reply comes when the change is complete if the caller waits for it."""
    cluster = Cluster(31)
    cluster.write(cluster.client())
    leader, began = cluster.wait_for_leader(), cluster.world.now
    assert leader.config.call_timeout < SLOW
    cluster.world.conditions.job_time = cluster.world.conditions.sync_time = (SLOW, SLOW)
    patient = cluster.request(leader, with_timeout(request_, 10 * SLOW))
    cluster.world.run_until(lambda: bool(patient), what="the change is complete")
    assert isinstance(patient[0], Done), patient
    assert cluster.world.now - began >= SLOW


def test_a_transfer_continues_until_the_caller_stops_waiting() -> None:
    """A member that does not receive the leader's first message to it becomes leader as soon as it does."""
    cluster = Cluster(7)
    leader, target = cluster.wait_for_leader(), cluster.followers[0]
    cluster.world.network.cut_one_way(leader.id, target.id)
    impatient = cluster.request(leader, with_timeout(TransferLeader(1, target.id), 1.0))
    patient = cluster.request(leader, with_timeout(TransferLeader(1, target.id), 60.0))
    cluster.world.run(2 * leader.config.call_timeout)
    assert not patient
    (failure,) = impatient
    assert isinstance(failure, Failure)
    assert failure.kind is FailureKind.CALL_TIMEOUT
    assert f"node {target.id} has not become leader yet" in failure.text
    cluster.world.network.restore_all_links()
    cluster.world.run_until(lambda: bool(patient), what="leadership is transferred")
    assert isinstance(patient[0], Done), patient
    assert cluster.wait_for_leader() is target


@pytest.mark.slow
def test_a_read_index_waits_for_a_leader_as_long_as_its_caller() -> None:
    """It does not fail after `call_timeout` if the caller waits for longer."""
    cluster = Cluster(8)
    node, *others = cluster.nodes.values()
    for other in others:
        cluster.world.network.cut(node.id, other.id)
    patient = cluster.request(node, with_timeout(ReadIndex(1), 60.0))
    cluster.world.run(2 * node.config.call_timeout)
    assert not patient
    cluster.world.network.restore_all_links()
    cluster.world.run_until(lambda: bool(patient), what="the read index arrives")
    assert isinstance(patient[0], Done), patient


def test_a_change_that_cannot_be_waited_for_has_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader has proposed it by then, so the reply must not say that it was not applied."""
    monkeypatch.setattr(admin, "MAX_WAITING_REQUESTS", 0)
    cluster = Cluster(31)
    cluster.write(cluster.client())
    leader = cluster.wait_for_leader()
    reply = cluster.reply(leader, CHANGES[0])
    cluster.world.run(2.0)
    assert 4 in leader.replica.membership.members.by_id
    assert isinstance(reply, Failure)
    assert reply.kind is FailureKind.CONNECTION_LOST
