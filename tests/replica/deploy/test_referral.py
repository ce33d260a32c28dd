"""A sick node sends its callers to the leader, and fails no call that it could have served."""

import math

import pytest

from octopii import ClientLimits, ConnectionSettings
from octopii.client.core.subscriptions import PendingObservation, PendingWatch
from octopii.replica.apply.work import QueryResult
from octopii.replica.calls.reads import QueryQueue
from octopii.replica.core.actions import LOCAL
from octopii.store.messages import GetKey, KeyChange, Write, encode
from octopii.wire.peer_messages import Diagnosis, Fitness, Resource
from octopii.wire.requests import Consistency, Failure, FailureKind, Query, QueryReply
from octopii.wire.subscriptions import Event, Observe, SubscriptionsAlive, Unsubscribe, Watch
from tests.replica.parts import Parts
from tests.replica.slow_clusters import slow_cluster

MOVING = ClientLimits(request_timeout=60.0, connection=ConnectionSettings(silence_timeout=math.inf))
"""This client never repeats a call by itself."""

STAYING = ClientLimits(connection=ConnectionSettings(silence_timeout=math.inf, follow_leader=False))

FAULTS = {"disk": lambda node: node.stall_disk(True), "apply": lambda node: setattr(node, "slow_apply", 1e6)}


@pytest.fixture
def cluster():
    """Return a cluster whose first client is at the leader."""
    cluster = slow_cluster()
    cluster.write(cluster.client(at=cluster.leader.id, limits=MOVING))
    cluster.settle()
    return cluster


def confined_client(cluster, node):
    """Return a client that can reach only this node."""
    client = cluster.client(at=node.id, limits=STAYING)
    client._find_node = {node.address: node}.get
    return client


def put(cluster, seconds):
    """Change a key twice a second."""
    for _ in range(2 * seconds):
        cluster.wait(cluster.clients[0].propose(encode(Write([KeyChange("key", b"")])), for_store=True))
        cluster.world.run(0.5)


def sick_follower(cluster, fault):
    node = cluster.followers[0]
    FAULTS[fault](node)
    put(cluster, 6)
    assert node.replica.availability.is_sick
    return node


def raise_alarm(node):
    """Make a node take itself for sick, for good."""
    node.replica.health.next_examination = math.inf
    node.replica.availability.set_diagnosis(Diagnosis(Fitness.SICK, Resource.STATE_MACHINE))


def query(consistency=Consistency.LINEARIZABLE):
    return Query(request_id=1, consistency=consistency, commands=[b""])


def local_replies(node):
    replies = []
    node.reply_to[LOCAL] = replies.append
    return replies


def next_result(client, subscription):
    return client.start(lambda protocol, deadline: protocol.next_result(subscription, deadline=deadline), math.inf)


@pytest.mark.slow_variants
@pytest.mark.parametrize("fault", FAULTS)
def test_new_clients_go_on_at_the_leader(cluster, fault):
    """Their first request has left before they could follow the hint."""
    node = sick_follower(cluster, fault)
    writer, reader, stale, observer = (cluster.client(at=node.id, limits=MOVING) for _ in range(4))
    calls = [writer.propose(b"new"), reader.query(), stale.query(Consistency.STALE)]
    calls.append(next_result(observer, PendingObservation(query=b"")))
    cluster.wait(*calls, limit=0.3)
    assert [each.error for each in calls] == [None] * 4
    assert writer.protocol.connected_to == cluster.leader.address


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_calls_at_a_hung_leader_go_on_when_its_successor_leads(cluster, fault):
    """So do those that a follower has forwarded."""
    old = cluster.leader
    clients = [cluster.clients[0], cluster.client(at=cluster.followers[0].id, limits=STAYING)]
    FAULTS[fault](old)
    calls = [clients[0].propose(cluster.name())]
    cluster.world.run(0.1)
    while cluster.leader in (old, None):
        assert len(calls) < 100
        calls += [call for each in clients for call in (each.propose(cluster.name()), each.query())]
        cluster.world.run(0.3)
    cluster.wait(*calls, limit=0.5)
    assert {each.error for each in calls} == {None}
    names = cluster.leader.state_machine.state.names
    assert len(names) == len(set(names)) == 2 + len(calls) // 2


@pytest.mark.slow
def test_a_client_that_cannot_move_is_served_by_the_sick_node(cluster):
    """That node has applied each command that it answers, and is left with no pending call."""
    node = cluster.followers[0]
    node.slow_apply = 0.3
    raise_alarm(node)
    client = confined_client(cluster, node)
    for _ in range(3):
        read = client.query()
        (written,) = cluster.write(client)
        assert written.commands[0] in node.state_machine.state.names
        cluster.wait(read)
        assert read.error is None
    cluster.world.run(2.0)
    assert node.replica.calls.queries.pending == node.replica.calls.proposals.pending == (0, 0)


def test_queries_behind_a_slow_one_leave_its_work_item():
    """Each caller gets exactly one last reply."""
    parts = Parts()
    queries = QueryQueue(parts.node, parts.pipeline, parts.query_time, iter(range(100)))
    for client in ("quick", "slow", "waiting"):
        queries.query(client, query(Consistency.STALE))
    queries.on_dispatched(0)
    [work] = parts.outbox.take(None).work
    queries.on_slow_query(work.token, [b"1"], 1, parts.clock.now, notifies=False)
    failure = Failure(request_id=1, kind=FailureKind.NO_LEADER)
    queries.fail_leaving(lambda _: True, failure, includes_stale=True)
    queries.on_result(QueryResult(work.token, [b"1", b"2", b"3"], None))
    sent = parts.outbox.take(None)
    assert sent.replies == [("quick", QueryReply(1, [b"1"])), ("waiting", failure), ("slow", QueryReply(1, [b"2"]))]
    assert not sent.messages


def test_only_queries_that_lose_nothing_are_sent_away(cluster):
    """A running one would begin again, a stale one may read pages of this node, and a local one has no other node."""
    node = cluster.followers[0]
    cluster.world.run(1.0)
    node.slow_apply = 1.0
    running = cluster.request(node, query())
    cluster.world.run(0.1)
    node.slow_apply = 0.0
    queued = cluster.request(node, query())
    stale = cluster.request(node, query(Consistency.STALE))
    local = local_replies(node)
    node.take_request(LOCAL, query())
    raise_alarm(node)
    cluster.world.run(1.5)
    assert running == stale == local == [QueryReply(1, [b"1"])]
    assert [type(each) for each in queued if isinstance(each, Failure | QueryReply)] == [Failure]


@pytest.mark.slow
def test_nobody_is_sent_away_while_the_leader_is_sick_too(cluster):
    """A leader without a successor keeps serving, and so do its followers."""
    for node in cluster.nodes.values():
        raise_alarm(node)
    cluster.world.run(2.0)
    assert [cluster.reply(node, query()) for node in cluster.nodes.values()] == [QueryReply(1, [b"1"])] * 3


@pytest.mark.slow
def test_a_watch_moves_to_the_leader_and_back_without_a_gap(cluster):
    """Its client stays with the node, as that of the HTTP server does."""
    client = confined_client(cluster, cluster.followers[0])
    first = cluster.leader.applier.state.built_in.store.revision
    watch = PendingWatch(key="key", is_prefix=False, after=first)
    revisions = []

    def follow(call=None):
        revisions.extend(each.revision - first for each in (call.result.changes if call else ()))
        call = next_result(client, watch)
        call.on_end = follow
        if call.done:
            follow(call)

    follow()
    node = sick_follower(cluster, "disk")
    assert revisions == list(range(1, 13))
    node.stall_disk(False)
    put(cluster, 7)
    assert revisions == list(range(1, 27))
    assert node.replica.calls.subscriptions.by_client
    assert not cluster.leader.replica.calls.subscriptions.by_client


@pytest.mark.slow
def test_queries_of_the_store_stay_beside_a_watch_that_has_moved(cluster):
    """A lock must not be granted ahead of the local state, and only the leader may say how far the watch is."""
    node = sick_follower(cluster, "disk")
    replies = local_replies(node)
    node.take_request(LOCAL, Observe(1, encode(GetKey("key")), True))
    put(cluster, 3)
    replies.clear()
    node.take_request(LOCAL, Observe(2, encode(GetKey("key")), True))
    node.take_request(LOCAL, Watch(request_id=3, key="key", is_prefix=False, after=0))
    cluster.world.run(0.2)
    assert {each.request_id for each in replies if isinstance(each, Event)} == {3}

    node.take_request(LOCAL, Unsubscribe(3))
    cluster.world.run(0.1)
    replies.clear()
    cluster.world.run(1.0)
    assert replies
    assert all(each == SubscriptionsAlive() for each in replies)


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [False, True])
def test_cut_off_node_sends_new_clients_on(cluster, is_read):
    """Some of these clients dial it first. It knows no leader that it could name."""
    apart = cluster.followers[0].id
    for peer in cluster.nodes.keys() - {apart}:
        cluster.world.network.cut_one_way(apart, peer)
        cluster.world.network.cut_one_way(peer, apart)
    cluster.world.run(6.0)
    clients = [cluster.client(limits=MOVING) for _ in range(12)]
    calls = [each.query(timeout=1.0) if is_read else each.propose(cluster.name(), timeout=1.0) for each in clients]
    cluster.wait(*calls)
    assert [call.error for call in calls if call.error] == []


@pytest.mark.slow
def test_slow_call_of_a_client_that_cannot_move_gets_through(cluster):
    """Each time that it is turned away, it loses its place in the queue."""
    node = cluster.followers[0]
    raise_alarm(node)
    node.slow_sync = 2.0
    client = cluster.client(at=node.id, limits=MOVING)
    client._find_node = {node.address: node}.get
    call = client.propose(cluster.name(), timeout=10.0)
    put(cluster, 10)
    assert call.result is not None
