"""Queries on any node, and how fresh their results are."""

import pytest

from octopii.wire.requests import Consistency, Done, FailureKind, Query, ReadIndex
from tests.replica.clusters import Cluster, Node


@pytest.mark.slow
@pytest.mark.parametrize("consistency", [Consistency.LINEARIZABLE, Consistency.LEASE])
def test_a_query_on_any_node_sees_what_was_acknowledged_before(consistency: Consistency) -> None:
    """This includes followers that do not know the commit index yet, or apply slowly."""
    cluster = Cluster(1)
    cluster.world.conditions.job_time = (0.0, 0.05)
    writer = cluster.client(at=cluster.wait_for_leader().id)
    readers = [cluster.client(at=node.id) for node in cluster.nodes.values()]
    for number in range(1, 30):
        cluster.write(writer)
        queries = [reader.query(consistency) for reader in readers]
        cluster.wait(*queries)
        assert [query.result for query in queries] == [[b"%d" % number]] * 3


def test_a_follower_that_lacks_what_was_acknowledged_holds_the_query_back() -> None:
    """Its disk is stalled, so the query waits until it has applied the entries."""
    cluster = Cluster(6)
    follower = cluster.followers[0]
    writer = cluster.client(at=cluster.wait_for_leader().id)
    cluster.write(writer, 3)
    cluster.settle()
    follower.stall_disk(True)
    cluster.write(writer)
    query = cluster.client(at=follower.id).query(timeout=30.0)
    cluster.world.run(0.3)
    assert not query.done
    follower.stall_disk(False)
    cluster.wait(query)
    assert query.result == [b"4"]


def test_query_that_waits_for_entries_ends_with_its_timeout() -> None:
    """Otherwise the dead queries of a member that cannot catch up would fill `max_pending_calls`."""
    cluster = Cluster(1)
    follower = cluster.followers[0]
    follower.stall_disk(True)
    cluster.write(cluster.client(at=cluster.leader.id))
    replies = cluster.request(follower, Query(1, Consistency.LINEARIZABLE, [b"count"], timeout_ns=300_000_000))
    cluster.world.run(0.29)
    assert not replies
    cluster.world.run(0.2)
    assert [reply.kind for reply in replies] == [FailureKind.CALL_TIMEOUT]
    assert follower.replica.calls.queries.pending == (0, 0)


def wait_for_another(cluster: Cluster, old: Node) -> Node:
    """Wait until another node leads, even if the old leader does not know it."""

    def leaders() -> list[Node]:
        return [node for node in cluster.nodes.values() if node is not old and node.replica.leadership.is_leader]

    cluster.world.run_until(lambda: bool(leaders()), what="another leads")
    return leaders()[0]


@pytest.mark.slow
@pytest.mark.parametrize("consistency", [Consistency.LINEARIZABLE, Consistency.LEASE])
def test_an_isolated_leader_returns_no_old_state(consistency: Consistency) -> None:
    """It does not know that the others have elected a new leader, and have committed entries."""
    for seed in range(10):
        cluster = Cluster(seed)
        old = cluster.wait_for_leader()
        reader = cluster.client(at=old.id)
        cluster.write(reader)
        cluster.world.network.isolate(old.id)
        new = wait_for_another(cluster, old)
        writer = cluster.client(at=new.id)
        cluster.write(writer)
        query = reader.query(consistency, timeout=3.0)
        cluster.wait(query)
        assert query.result in (None, [b"2"])
        cluster.world.network.restore_all_links()
        again = reader.query(consistency)
        cluster.wait(again)
        assert again.result == [b"2"]


def test_a_lease_read_asks_nobody() -> None:
    """With a valid lease, a leader replies at once, even on a slow network."""
    cluster = Cluster(2)
    leader = cluster.wait_for_leader()
    client = cluster.client(at=leader.id)
    cluster.write(client)
    cluster.world.run(0.5)
    assert leader.replica.calls.queries.lease_holds
    cluster.world.conditions.job_time = (0.0, 0.0)
    sent = leader.replica.calls.queries._count
    query = client.query(Consistency.LEASE)
    cluster.wait(query)
    assert query.result == [b"1"]
    assert leader.replica.calls.queries._count == sent + 1  # the question itself, and no round before it


def test_a_stale_query_is_answered_without_a_leader() -> None:
    """It needs only the state of this node."""
    cluster = Cluster(3)
    cluster.write(cluster.client(), 3)
    cluster.settle()
    for node_id in (2, 3):
        cluster.nodes[node_id].crash()
    cluster.world.run(2.0)
    query = cluster.client(at=1).query(Consistency.STALE)
    cluster.wait(query)
    assert query.result == [b"3"]


def test_a_query_right_after_an_election_is_held_not_refused() -> None:
    """It waits until the new leader has committed an entry in its term."""
    cluster = Cluster(4)
    client = cluster.client()
    cluster.write(client, 3)
    cluster.wait_for_leader().crash()
    query = client.query(timeout=10.0)
    cluster.wait(query)
    assert query.result == [b"3"]


def test_the_read_index_can_be_asked_for() -> None:
    """It is at least the index of every acknowledged entry."""
    cluster = Cluster(5)
    cluster.write(cluster.client(), 3)
    leader = cluster.wait_for_leader()
    for node in cluster.nodes.values():
        reply = cluster.reply(node, ReadIndex(1))
        assert isinstance(reply, Done)
        assert reply.index == leader.replica.raft.committed


def test_a_leader_that_was_just_cut_off_confirms_no_read() -> None:
    """It still believes that it leads, but no quorum confirms that."""
    cluster = Cluster(1, heartbeat_interval=0.5, election_timeout=5.0)
    leader = cluster.wait_for_leader()
    reader = cluster.client(at=leader.id)
    cluster.write(reader)
    cluster.world.run(1.2)
    cluster.world.network.isolate(leader.id)
    query = reader.query()
    cluster.world.run(1.0)
    assert not query.done
