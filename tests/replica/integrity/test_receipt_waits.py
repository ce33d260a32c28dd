"""A result waits for the commit of its receipt, and for nothing else."""

import pytest

from octopii.replica.apply.items import items_of
from octopii.replica.calls import proposer
from octopii.replica.core.deferred_appends import DEFER_SECONDS
from octopii.store.messages import EndLeases, encode
from octopii.wire import requests
from octopii.wire.entries import AcceptReplay, CommandBatch, Receipt
from octopii.wire.requests import Consistency
from tests.replica.integrity.prices import BUY, LISTED, VISIT, client_at, started

SYNC_SECONDS = 0.01
STORE_COMMAND = encode(EndLeases([]))


def steady_cluster(*, sync_seconds=SYNC_SECONDS, **settings):
    """Return a cluster whose syncs take far longer than its messages, and two clients of its leader."""
    cluster = started(100, 100, 100, **settings)
    conditions = cluster.world.conditions
    conditions.sync_time = sync_seconds, sync_seconds
    conditions.delay = conditions.job_time = 0.0001, 0.0001
    clients = client_at(cluster, 1), client_at(cluster, 1)
    cluster.commit_receipts()
    cluster.world.run(10 * sync_seconds)
    return cluster, *clients


def wait_for_open_receipt(cluster, node):
    cluster.world.run_until(lambda: node.replica.node.agreement.awaited_index)


def wait_for_sync(cluster):
    cluster.world.run_until(lambda: cluster.leader.replica.core.writer.running_sync)


def kinds_in_last_entries(cluster, count):
    store = cluster.leader.replica.store
    return [[type(item) for item in items_of(each)] for each in store.entries_from(store.last_index() - count + 1)]


def duration(call):
    assert call.error is None
    return call.ended_at - call.started_at


# --- the apply thread -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
def test_result_waits_for_no_work_of_the_apply_thread(node_id):
    """A slow query, a snapshot or another caller's command may be ahead of the receipt there."""
    cluster, *_ = steady_cluster()
    node = cluster.nodes[node_id]
    client = client_at(cluster, node_id)
    cluster.commit_receipts()
    call = client.propose(BUY)
    wait_for_open_receipt(cluster, node)
    node.slow_apply = 1.0
    cluster.wait(call)
    assert duration(call) < 0.1


def test_read_at_a_follower_waits_for_no_deferred_commit_index():
    cluster, client, _ = steady_cluster()
    write = client.propose(BUY)
    wait_for_open_receipt(cluster, cluster.leader)
    read = requests.Query(request_id=1, consistency=Consistency.LINEARIZABLE, commands=[LISTED], timeout_ns=10**9)
    assert isinstance(cluster.reply(cluster.nodes[2], read), requests.QueryReply)
    answered_at = cluster.world.now
    cluster.wait(write)
    assert abs(answered_at - write.ended_at) < DEFER_SECONDS / 2


def test_receipt_behind_an_accepted_replay_releases_no_result():
    """No member checks that receipt, so the result has to wait for the next one."""
    cluster, client, _ = steady_cluster()
    leader = cluster.leader
    leader.slow_apply = 0.2
    call = client.propose(BUY)
    cluster.world.run(0.1)
    leader.enter(lambda: leader.replica.calls.proposals.propose_system(AcceptReplay()))
    cluster.world.run_until(lambda: kinds_in_last_entries(cluster, 2) == [[AcceptReplay], [Receipt]])
    cluster.world.run(0.1)
    assert leader.replica.raft.committed == leader.replica.raft.last_index
    assert not call.done
    cluster.wait(call)
    assert call.error is None


# --- sharing a sync ---------------------------------------------------------------------------------------------------


def test_waiting_call_shares_the_entry_of_the_receipt():
    cluster, first, second = steady_cluster()
    first.propose(VISIT)
    wait_for_sync(cluster)
    cluster.wait(second.propose(VISIT))
    assert kinds_in_last_entries(cluster, 3) == [[CommandBatch], [CommandBatch, Receipt], [Receipt]]


def test_call_waits_only_briefly_for_the_receipt_of_a_slow_command():
    cluster, first, second = steady_cluster()
    cluster.leader.slow_apply = 1.0
    first.propose(VISIT)
    wait_for_sync(cluster)
    second.propose(VISIT)
    cluster.world.run((proposer.RECEIPT_SYNCS + 0.5) * SYNC_SECONDS)
    assert kinds_in_last_entries(cluster, 2) == [[CommandBatch], [CommandBatch]]


def test_call_does_not_wait_for_a_receipt_that_never_comes():
    """A stalled sync makes the wait long, and makes clients repeat their commands, which need no receipt."""
    cluster, client, _ = steady_cluster()
    leader = cluster.leader
    opened = cluster.reply(leader, requests.OpenSessionRequest(request_id=1, nonce=b"n" * 16, ttl_ns=0))
    repeated = requests.Propose(1, CommandBatch(session=opened.session, base_sequence=0, acked=0, commands=[VISIT]))
    cluster.reply(leader, repeated)
    cluster.commit_receipts()
    leader.replica.core.writer.last_sync_seconds = 2.0
    cluster.reply(leader, repeated)
    call = client.propose(VISIT)
    cluster.wait(call)
    assert duration(call) < 0.1


def test_command_of_the_store_takes_one_sync():
    """Keys, locks and jobs need no receipt."""
    cluster, client, _ = steady_cluster()
    call = client.propose(STORE_COMMAND, for_store=True)
    cluster.wait(call)
    assert duration(call) < 1.5 * SYNC_SECONDS


def test_time_as_a_follower_does_not_count_as_a_wait_in_the_queue():
    cluster, first, second = steady_cluster()
    node = cluster.leader
    first.propose(VISIT)
    wait_for_sync(cluster)
    second.propose(VISIT)
    cluster.world.run_until(lambda: node.replica.calls.proposals.queue)
    node.enter(lambda: node.replica.raft.transfer_leader(2))
    cluster.world.run(10.0)
    cluster.leader.enter(lambda: cluster.nodes[2].replica.raft.transfer_leader(1))
    cluster.world.run_until(lambda: cluster.leader is node)
    cluster.wait(first.propose(VISIT))
    assert node.replica.statistics.queue.report()["sum"] < 5.0
