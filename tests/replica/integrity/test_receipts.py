"""What a leader has acknowledged stands, although other members compute something else."""

from functools import partial

import pytest

from octopii import StateMachine
from octopii.machines import CompositeStateMachine
from octopii.raft import ProposalDropped
from octopii.replica.apply.items import items_of
from octopii.replica.calls import proposer, reads
from octopii.replica.integrity import receipts
from octopii.wire import requests
from octopii.wire.entries import Compact, CompareDigests, Receipt
from octopii.wire.requests import Consistency
from tests.replica.deploy.marks import Marks
from tests.replica.deploys import halted, result, running
from tests.replica.integrity.prices import (
    BUY,
    LISTED,
    VISIT,
    buy,
    client_at,
    priced,
    served,
    start,
    started,
)
from tests.support.probe import Probe, call

STRICT = pytest.mark.parametrize("checks", ["receipts", "verdicts"])


@pytest.fixture
def late_receipts(monkeypatch):
    """Call it, and a receipt waits for another entry for as long as a test takes."""
    return partial(monkeypatch.setattr, receipts, "RECEIPT_SECONDS", 100.0)


def logged(node, after=0):
    """Return the types of the items in each entry."""
    store = node.replica.store
    return [[type(item) for item in items_of(each)] for each in store.entries_from(max(after + 1, store.first_index()))]


def checks_of(cluster):
    cluster.world.run(3.0)
    return cluster.leader.replica.status.report()["digest"]["result_checks"]


# --- whose results count ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@STRICT
def test_changed_followers_do_not_outvote_the_leader(checks):
    """They halt, although they are a majority in every comparison."""
    cluster = started(100, 90, 90, result_checks=checks, digest_interval=0.5)
    assert buy(cluster) == 100
    assert served(cluster) == {1: [100]}


@pytest.mark.slow
def test_changed_followers_outvote_the_leader_with_majority():
    """The caller's result is replaced."""
    cluster = started(100, 90, 90, result_checks="majority", digest_interval=0.5)
    assert buy(cluster) == 100
    assert served(cluster) == {2: [90], 3: [90]}


def test_receipts_cover_a_class_on_bytes():
    """Its result shows the difference."""
    cluster = running(Marks, *[partial(Marks, b"X")] * 2)
    assert result(cluster, b"1") == b"a1"
    cluster.world.run(2.0)
    assert list(halted(cluster)) == [2, 3]


@pytest.mark.slow
def test_receipts_cover_the_parts_of_a_composite():
    """The halt names the field of the part that differs."""
    machines = [partial(CompositeStateMachine, {"marks": Marks, "shop": priced(price)}) for price in (100, 90, 90)]
    cluster = running(*machines)
    result(cluster, b"marks:1", b"shop:" + BUY)
    cluster.world.run(2.0)
    assert [node_id for node_id, reason in halted(cluster).items() if "the field 'sold'" in reason] == [2, 3]


def test_receipts_cover_the_common_fields_of_different_classes():
    """A field with a different type halts nobody, and hides no difference in the others."""
    other = partial(Probe, fields=("names/2", "ids/1"), local="odd")
    cluster = running(Probe, other, other)
    result(cluster, call("set", "x"))
    cluster.world.run(2.0)
    assert not halted(cluster)
    result(cluster, call("stamp"))
    cluster.world.run(2.0)
    assert list(halted(cluster)) == [2, 3]


@pytest.mark.slow
def test_comparison_does_not_count_before_the_receipt():
    """The followers reach the comparison while the leader is still applying the command."""
    cluster = started(100, 90, 90)
    leader = cluster.leader
    leader.slow_apply = 1.0
    cluster.clients[0].propose(BUY, timeout=10.0)
    cluster.world.run(0.1)
    leader.enter(lambda: leader.replica.calls.proposals.propose_system(CompareDigests()))
    cluster.world.run(0.5)
    leader.slow_apply = 0.0
    assert served(cluster) == {1: [100]}


def test_leader_that_dies_before_its_receipt_loses_the_result():
    """This is the window of "receipts" that the manual names."""
    cluster = started(100, 90, 90, result_checks="receipts")
    buy(cluster)
    cluster.nodes[1].kill()
    assert served(cluster) == {2: [90], 3: [90]}


@pytest.mark.slow_variants
@pytest.mark.parametrize("on_divergence", ["halt", "resync"])
def test_leader_may_die_at_once_by_default(on_divergence):
    """The receipt was committed before the answer, so no other state is served."""
    cluster = started(100, 90, 90, on_divergence=on_divergence)
    buy(cluster)
    cluster.nodes[1].kill()
    assert served(cluster) == {}


def test_leader_with_verdicts_gives_no_answer_until_its_receipt_is_committed():
    """It is cut off while it applies the command, so the others may go on with another result."""
    cluster = started(100, 90, 90)
    client = client_at(cluster, 1)
    cluster.commit_receipts()
    leader = cluster.leader
    leader.slow_apply = 0.1
    committed = leader.replica.raft.committed
    asked = client.propose(BUY, timeout=2.0)
    cluster.world.run_until(lambda: leader.replica.raft.committed > committed)
    for follower in cluster.followers:
        cluster.world.network.cut_one_way(leader.id, follower.id)
    cluster.wait(asked)
    assert leader.replica.core.pipeline.applied_index > committed
    assert asked.result is None


@pytest.mark.slow
def test_leader_logs_its_receipt_before_a_transfer(late_receipts):
    """The successor halts instead of logging its own."""
    cluster = started(100, 90, 90, result_checks="receipts")
    late_receipts()
    buy(cluster)
    cluster.request(cluster.leader, requests.TransferLeader(1, 2))
    cluster.world.run(0.5)
    assert list(halted(cluster)) == [2, 3]


def test_transfer_waits_for_a_receipt_that_the_log_has_refused(monkeypatch):
    """The log refuses entries while too many are uncommitted."""

    def refuse(*_):
        raise ProposalDropped("too many uncommitted entries")

    cluster = started(100, 90, 90, result_checks="receipts")
    buy(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(type(cluster.leader.replica.raft), "propose_batch", refuse)
        cluster.request(cluster.leader, requests.TransferLeader(1, 2))
    cluster.world.run(1.0)
    assert list(halted(cluster)) == [2, 3]


@pytest.mark.parametrize("members", [1, 3])
def test_leader_commits_its_receipt_before_it_stops(members, late_receipts):
    """That also holds without a successor."""
    cluster = started(*[100] * members, result_checks="receipts")
    late_receipts()
    buy(cluster)
    node = cluster.nodes[1]
    proposing = node.replica.calls.proposer
    raft = node.replica.raft
    answered = raft.last_index
    node.stop()
    assert proposing.receipt is None
    assert raft.committed > answered


# --- followers --------------------------------------------------------------------------------------------------------


@STRICT
def test_changed_follower_returns_no_result(checks):
    """Its caller gets an error instead of the price 90."""
    cluster = started(100, 90, 100, result_checks=checks)
    asked = client_at(cluster, 2).propose(BUY, timeout=2.0)
    cluster.wait(asked)
    assert asked.result is None


def test_verdict_releases_no_result_of_a_later_entry():
    """Only the first of two entries awaits a verdict, as at the end of a rollout."""
    cluster = started(100, 90, 100)
    client = client_at(cluster, 2)
    cluster.commit_receipts()
    leader = cluster.leader
    leader.slow_apply = 0.1
    leader.replica.calls.proposals.require_verdicts(are_needed=True)
    leader.enter(lambda: leader.replica.calls.proposals.propose_system(CompareDigests()))
    cluster.world.run_until(lambda: cluster.nodes[2].applier.state.writes.awaited)
    leader.replica.calls.proposals.require_verdicts(are_needed=False)
    asked = client.propose(BUY, timeout=2.0)
    cluster.wait(asked)
    assert asked.result is None


def read(consistency):
    return requests.Query(request_id=1, consistency=consistency, commands=[LISTED], timeout_ns=10**9)


@pytest.mark.slow_variants
@pytest.mark.parametrize("asked", [read(Consistency.LINEARIZABLE), read(Consistency.LEASE), requests.ForceSnapshot(1)])
@pytest.mark.parametrize("price", [100, 90])
def test_follower_reads_ahead_of_the_log_only_if_it_agrees(price, asked, late_receipts):
    """The leader sends its receipt with the read index."""
    cluster = started(100, price, 100, result_checks="receipts")
    late_receipts()
    buy(cluster)
    assert isinstance(cluster.reply(cluster.nodes[2], asked), requests.Failure) == (price == 90)


@pytest.mark.slow
def test_snapshot_for_a_client_waits_for_the_receipts_after_its_read_index(late_receipts):
    """It has a later command, which differs."""
    cluster = started(100, 90, 100, result_checks="receipts")
    late_receipts()
    node = cluster.nodes[2]
    node.replica.snapshots.snapshotter._began = cluster.world.now  # as if an earlier one was running
    replies = cluster.request(node, requests.ForceSnapshot(1))
    cluster.world.run(0.1)
    buy(cluster)
    cluster.settle()
    node.replica.snapshots.snapshotter._began = None
    cluster.world.run_until(lambda: replies)
    assert isinstance(replies[0], requests.Failure)


def test_results_that_wait_for_a_receipt_are_limited(monkeypatch):
    """Further queries wait before they run, and all are answered in the end."""
    monkeypatch.setattr(reads, "MAX_UNAGREED", 2)
    cluster = started(100, 100, 100)
    cluster.leader.slow_apply = 0.3
    cluster.clients[0].propose(BUY)
    replies = []
    for _ in range(5):
        cluster.world.run(0.03)
        replies.append(cluster.request(cluster.nodes[2], read(Consistency.LINEARIZABLE)))
    assert len(cluster.nodes[2].replica.node.agreement.queries) == 2
    cluster.world.run(0.5)
    assert [type(reply) for (reply,) in replies] == [requests.QueryReply] * 5


def test_stale_read_waits_for_no_receipt(late_receipts):
    """The follower has an open receipt, and has not heard the leader's."""
    cluster = started(100, 100, 100, result_checks="receipts")
    late_receipts()
    buy(cluster)
    cluster.settle()
    assert isinstance(cluster.reply(cluster.nodes[2], read(Consistency.STALE)), requests.QueryReply)


def test_follower_answers_without_a_second_entry(late_receipts):
    """The leader sends its receipt to a member that forwards commands."""
    cluster = started(100, 100, 100, result_checks="receipts")
    client = client_at(cluster, 2)
    cluster.commit_receipts()
    late_receipts()
    before = cluster.leader.replica.raft.last_index
    cluster.wait(client.propose(BUY))
    assert cluster.leader.replica.raft.last_index == before + 1


def test_follower_that_has_dropped_heard_receipts_uses_the_log(monkeypatch):
    """It applies more slowly than the receipts arrive."""
    monkeypatch.setattr(receipts, "MAX_HEARD", 1)
    cluster = started(100, 100, 100)
    client = client_at(cluster, 2)
    cluster.nodes[2].slow_apply = 0.05
    calls = []
    for _ in range(5):
        calls.append(client.propose(BUY))
        cluster.world.run(0.01)
    cluster.wait(*calls)
    assert [each.error for each in calls] == [None] * 5


def test_open_receipts_are_limited_while_the_leader_is_slow(monkeypatch):
    """The leader stops proposing."""
    monkeypatch.setattr(proposer, "MAX_UNAPPLIED_ENTRIES", 4)
    cluster = started(100, 100, 100)
    clients = [client_at(cluster, 1) for _ in range(10)]
    cluster.commit_receipts()
    cluster.leader.slow_apply = 1.0
    for client in clients:
        client.propose(VISIT)
        cluster.world.run(0.02)
    assert len(cluster.nodes[2].applier.state.receipts.state.open) == 4


# --- entries ----------------------------------------------------------------------------------------------------------


def test_isolated_write_costs_one_further_entry():
    """That entry has only the receipt, and nothing follows it."""
    cluster = started(100, 100, 100)
    before = cluster.leader.replica.raft.last_index
    buy(cluster)
    cluster.world.run(5.0)
    assert logged(cluster.leader, before + 1) == [[Receipt]]


class Compacting(Probe):
    def compact(self):
        if self.local:
            self.apply(call("stamp"))


@pytest.mark.slow
def test_idle_cluster_writes_no_entry_for_the_receipt_of_a_compaction():
    """With "receipts", the next compaction carries it."""
    cluster = running(*[Compacting] * 3, compact_interval=1.0, result_checks="receipts")
    cluster.world.run(3.0)
    before = cluster.leader.replica.raft.last_index
    cluster.world.run(5.0)
    assert {each[0] for each in logged(cluster.leader, before)} == {Compact}


def test_compaction_that_writes_beside_a_comparison_gets_its_receipt_logged():
    """The comparison empties the tally of writes, but the cluster is not idle."""
    odd = partial(Compacting, local="odd")
    cluster = running(odd, odd, odd, digest_interval=60.0, result_checks="receipts")
    result(cluster, call("set"))
    cluster.world.run(1.0)
    leader = cluster.leader
    leader.enter(lambda: [leader.replica.calls.proposals.propose_system(each()) for each in (Compact, CompareDigests)])
    cluster.world.run(0.2)
    assert logged(leader)[-1] == [Receipt]


@STRICT
def test_compaction_that_differs_halts_followers_of_an_idle_cluster(checks):
    """The leader's has written nothing, so with "receipts", only their status makes it log the receipt."""
    odd = partial(Compacting, local="odd")
    cluster = running(Compacting, odd, odd, compact_interval=3.0, result_checks=checks)
    cluster.world.run_until(lambda: cluster.nodes[1].applier.last_command_index)
    cluster.world.run(1.0)
    assert list(halted(cluster)) == [2, 3]


def test_log_has_no_receipts_without_them():
    """So "majority" costs nothing."""
    cluster = started(100, 100, 100, result_checks="majority")
    assert not any(Receipt in each for each in logged(cluster.leader))


class Dice(StateMachine):
    def apply(self, command):
        return self.rng.randbytes(8)

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


@pytest.mark.slow
def test_command_gets_the_same_random_numbers_after_a_restore():
    """It is the last command that has used the generator, and runs again."""
    cluster = running(Dice, Dice, Dice)
    result(cluster, b"first")
    node = cluster.nodes[2]
    cluster.reply(node, requests.ForceSnapshot(1))
    result(cluster, b"again")
    cluster.commit_receipts()
    node.enter(lambda: node.replica.core.pipeline.rewind_to(node.replica.directory.snapshots.newest))
    cluster.world.run(1.0)
    assert not halted(cluster)


# --- the setting ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_result_checks_follow_the_strictest_voter():
    """One follower raises the value, and lowers it again."""
    cluster = started(100, 100, 100, result_checks="majority")
    for checks in ("verdicts", "receipts", "majority"):
        start(cluster, 3, 100, result_checks=checks)
        assert checks_of(cluster) == checks


def test_result_checks_of_a_voter_hold_while_it_is_down():
    """The others have restarted, so only their snapshots know the value."""
    cluster = started(100, 100, 100, result_checks="receipts")
    start(cluster, 3, 100, result_checks="verdicts")
    cluster.world.run(2.0)
    cluster.nodes[3].stop()
    for node_id in (1, 2):
        start(cluster, node_id, 100)
    assert checks_of(cluster) == "verdicts"


@pytest.mark.slow
def test_logged_receipt_stays_binding_with_majority():
    """All voters restart with the weaker value."""
    cluster = started(100, 90, 90)
    buy(cluster)
    cluster.world.run(1.0)
    for node_id, price in ((1, 100), (2, 90), (3, 90)):
        start(cluster, node_id, price, result_checks="majority")
    assert served(cluster) == {1: [100]}
