"""A standby passes its callers on to an active member, and their replies back."""

import pytest

from octopii.replica.deploy import relay
from octopii.wire.access import ClientRole
from octopii.wire.requests import (
    Consistency,
    Done,
    Failure,
    FailureKind,
    ForceSnapshot,
    OpenSessionReply,
    OpenSessionRequest,
    Query,
    QueryReply,
    StatusReply,
    StatusRequest,
    SubscriptionEnded,
)
from octopii.wire.subscriptions import Event, Observe, Unsubscribe
from tests.replica.deploy.rollouts import Shop, order, restart, started

LISTED = Shop.listed.encode()


@pytest.fixture
def cluster():
    """Return a cluster whose node 3 stands by, and whose node 1 leads."""
    cluster = started()
    assert restart(cluster, 3, "b")
    assert cluster.leader.id == 1
    return cluster


def send(cluster, request, principal="", role=ClientRole.ADMIN):
    """Send a request to the standby over the connection of one client. Return the list of all its replies."""
    node = cluster.nodes[3]
    replies = node.reply_to.setdefault("client", [].append).__self__
    node.enter(lambda: node.replica.request("client", request, principal, role))
    cluster.world.run(0.3)
    return replies


def query(request_id, count=1):
    return Query(request_id=request_id, consistency=Consistency.LINEARIZABLE, commands=[LISTED] * count)


def events(replies):
    return [Shop.listed.decode(each.result) for each in replies if isinstance(each, Event)]


def subscriptions(cluster):
    return [node.replica.status.report()["subscriptions"] for node in cluster.nodes.values() if node.up]


@pytest.mark.slow
def test_a_command_runs_with_the_active_program(cluster):
    """The program of the standby would have refused it."""
    call = cluster.client(at=3).propose(Shop.order.encode(60))
    cluster.wait(call)
    assert Shop.order.decode(call.result[0]) == "a60"


@pytest.mark.slow
def test_the_client_keeps_its_role_and_its_name(cluster):
    """The standby checks the role, and the session counts for the client, not for the standby."""
    (denied,) = send(cluster, OpenSessionRequest(request_id=1, nonce=b"1", ttl_ns=0), "ann", ClientRole.READ)
    assert denied.kind is FailureKind.PERMISSION_DENIED
    opened = send(cluster, OpenSessionRequest(request_id=2, nonce=b"2", ttl_ns=0), "bob", ClientRole.WRITE)[-1]
    assert isinstance(opened, OpenSessionReply)
    sessions = cluster.leader.applier.state.sessions.capture()
    assert [each.principal for each in sessions if each.id == opened.session] == ["bob"]


@pytest.mark.slow
def test_a_request_about_the_standby_itself_stays_there(cluster):
    """A backup needs any snapshot, but `--every-node` must not be told that the standby has taken one."""
    send(cluster, StatusRequest(1))
    send(cluster, ForceSnapshot(2))
    status, taken, refused = send(cluster, ForceSnapshot(3, member=3))
    assert isinstance(status, StatusReply)
    assert b'"state": "standby"' in status.body
    assert (type(taken), type(refused)) == (Done, Failure)


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [False, True])
def test_a_subscription_lasts_until_its_client_ends_it_or_leaves(cluster, leaves):
    """The active member frees it in both cases."""
    replies = send(cluster, Observe(1, LISTED))
    order(cluster, 20)
    cluster.world.run(0.3)
    assert (events(replies), subscriptions(cluster)) == ([["a50"], ["a50", "a20"]], [1, 0, 0])
    if leaves:
        cluster.nodes[3].end_connection("client")
    else:
        send(cluster, Unsubscribe(1))
    cluster.world.run(0.3)
    assert subscriptions(cluster) == [0, 0, 0]


def test_the_active_member_frees_the_subscriptions_of_a_standby_that_is_gone(cluster):
    """No message says that the clients have left."""
    send(cluster, Observe(1, LISTED))
    cluster.nodes[3].kill()
    cluster.world.run(0.5)
    assert subscriptions(cluster) == [0, 0]


@pytest.mark.slow
def test_calls_end_at_once_when_their_member_is_lost(cluster):
    """Their clients repeat them, and the standby then uses the other active member."""
    send(cluster, Observe(1, LISTED))
    cluster.leader.slow_apply = 5.0
    replies = send(cluster, query(2))
    cluster.nodes[1].kill()
    cluster.world.run(0.3)
    ended, failed = replies[-2:]
    assert isinstance(ended, SubscriptionEnded)
    assert (ended.failure.kind, failed.kind, failed.request_id) == (FailureKind.CONNECTION_LOST,) * 2 + (2,)
    cluster.world.run(3.0)
    assert isinstance(send(cluster, query(3))[-1], QueryReply)


def test_a_client_that_does_not_read_gets_no_further_large_results(cluster):
    """Otherwise the standby would have to buffer all of them."""
    cluster.leader.applier.queries.max_bytes = 0  # each result counts as large
    cluster.nodes[3].unread["client"] = 1
    replies = send(cluster, query(1, count=100))
    assert 0 < len(replies) < 50
    cluster.nodes[3].unread.clear()
    cluster.world.run(1.0)
    assert sum(len(each.results) for each in replies) == 100


def test_a_tunnel_with_too_many_open_requests_is_replaced(cluster, monkeypatch):
    """Answered requests do not count."""
    monkeypatch.setattr(relay, "MAX_TUNNEL_REQUESTS", 2)
    for request_id in range(3):
        replies = send(cluster, query(request_id))
    assert set(map(type, replies)) == {QueryReply}
    cluster.leader.slow_apply = 5.0
    for request_id in range(3, 6):
        send(cluster, query(request_id))
    assert [(each.request_id, each.kind) for each in replies[3:]] == [(n, FailureKind.CONNECTION_LOST) for n in (3, 4)]


@pytest.mark.slow
def test_large_results_wait_while_the_connection_to_the_standby_is_full(cluster, monkeypatch):
    """The queue between the members is shared with the log."""
    monkeypatch.setattr(relay, "MAX_UNSENT_BYTES", -1)
    cluster.leader.applier.queries.max_bytes = 0
    replies = send(cluster, query(1, count=3))
    assert len(replies) == 1
    monkeypatch.undo()
    cluster.world.run(0.3)
    assert len(replies) == 3
