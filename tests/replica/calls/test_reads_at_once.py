"""A driver may answer a query by itself only where the queue would neither refuse it nor let it wait."""

import pytest

from octopii.replica.integrity import receipts
from octopii.wire.requests import Consistency, Query
from tests.replica.calls.slow_replays import crashed, replay_one_entry_at_a_time
from tests.replica.calls.witnessed_queries import listed, query
from tests.replica.deploy import rollouts
from tests.replica.integrity.prices import BUY, LISTED, buy, priced, start, started


def admits(node, consistency=Consistency.STALE, command=LISTED):
    return node.replica.calls.queries.admits_at_once(Query(request_id=1, consistency=consistency, commands=[command]))


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("voters", "node_id", "admitted"),
    [(3, 1, {"STALE", "LEASE"}), (3, 2, {"STALE"}), (1, 1, {"STALE", "LEASE", "LINEARIZABLE"})],
)
def test_idle_node_admits_what_needs_no_round(voters, node_id, admitted):
    """The only voter never needs one."""
    node = started(*[100] * voters).nodes[node_id]
    assert {each.name for each in Consistency if admits(node, each)} == admitted


def test_leader_admits_no_witnessed_read_before_it_has_applied_its_commits():
    """A follower may have acknowledged them."""
    cluster = started(100, 100, 100)
    found, replica = listed(cluster), cluster.leader.replica
    request = query(found.term, found.incarnations)
    assert replica.calls.queries.admits_at_once(request)
    cluster.clients[0].propose(BUY)
    cluster.world.run_until(lambda: replica.raft.committed > replica.core.pipeline.applied_index)
    assert not replica.calls.queries.admits_at_once(request)


def test_differing_follower_admits_nothing_before_or_after_the_receipt(monkeypatch):
    """A statement of a transaction is a stale query."""
    cluster = started(100, 90, 100)
    monkeypatch.setattr(receipts, "RECEIPT_SECONDS", 0.3)
    buy(cluster)
    node = cluster.nodes[2]
    cluster.world.run_until(lambda: node.applier.state_machine.sold)
    cluster.world.run_until(lambda: admits(node) or node.replica.availability.failure is not None)
    assert not admits(node)


@pytest.mark.slow
def test_restarted_node_admits_nothing_during_its_replay(monkeypatch):
    """Its apply thread can be idle between two parts of the log."""
    cluster = crashed()
    replay_one_entry_at_a_time(monkeypatch)
    start(cluster, 2, 100)
    node = cluster.nodes[2]
    cluster.world.run_until(lambda: admits(node))
    assert node.applier.state_machine.sold == [100] * 3


@pytest.mark.slow
def test_standby_admits_nothing():
    """Its state is not that of the active program."""
    cluster = started(100, 100, 100)
    rollouts.start(cluster, 2, "b", priced(90))
    cluster.world.run(2.0)
    assert not admits(cluster.nodes[2])


def test_node_admits_no_query_that_is_too_large():
    """The queue names the limit."""
    node = started(100).leader
    assert not admits(node, command=bytes(node.config.max_command_bytes + 1))
