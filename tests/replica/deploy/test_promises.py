"""A member answers nothing that a switch may cancel, and nothing after it."""

import msgspec
import pytest

from octopii.errors import LogFull
from octopii.replica.core.actions import LOCAL
from octopii.replica.disk import checkpoint
from octopii.wire.entries import CompareDigests
from octopii.wire.peer_messages import MemberStatus
from octopii.wire.requests import Consistency, Query, QueryReply
from tests.replica.deploy.rollouts import Shop, active, is_ready, order, restart, start, started
from tests.replica.deploys import add_learner, take_snapshots


def with_learner(members):
    cluster = started(members)
    add_learner(cluster, members + 1, Shop, "a")
    cluster.world.run_until(lambda: is_ready(cluster, members + 1))
    return cluster, cluster.nodes[members + 1]


def query(consistency):
    return Query(request_id=1, consistency=consistency, commands=[Shop.listed.encode()])


def answers(cluster, node, consistency):
    return isinstance(cluster.reply(node, query(consistency)), QueryReply)


def refuse(*_):
    raise LogFull("the disk is full", path="log", needed=1)


@pytest.mark.slow
def test_a_query_that_waits_behind_the_switch_gets_no_result():
    """The member was active when it accepted the query, but lacks the commands of the next program."""
    cluster, learner = with_learner(3)
    assert restart(cluster, 3, "b")
    learner.slow_apply = 3.0
    order(cluster, 20)
    cluster.world.run(0.2)
    learner.slow_apply = 0.0
    assert restart(cluster, 2, "b")
    assert order(cluster, 1) == "b1"
    assert learner.replica.availability.refusal is None
    replies = []
    learner.reply_to[LOCAL] = replies.append  # a member that is so slow would send any other caller away
    learner.take_request(LOCAL, query(Consistency.LINEARIZABLE))
    cluster.world.run_until(lambda: replies)
    assert not isinstance(replies[0], QueryReply)


@pytest.mark.slow
def test_a_killed_member_may_have_answered_the_commands_after_its_snapshot():
    """Only a clean stop records the last answer."""
    cluster = started(2)
    take_snapshots(cluster)
    order(cluster, 20)
    for node in cluster.nodes.values():
        node.kill()
    for node_id in cluster.nodes:
        start(cluster, node_id, "b")
    cluster.world.run(3.0)
    assert active(cluster) == "a"


@pytest.mark.slow
def test_a_promise_is_reported_only_when_it_is_on_disk():
    """A member that loses power before that would serve at once with the old program."""
    cluster = started()
    node = cluster.nodes[3]
    node.stop()
    node.stall_disk(True)
    start(cluster, 3, "b")
    cluster.world.run(0.3)
    assert (node.replica.deploy.report.is_standby, node.replica.deploy.report.answered) == (True, None)
    node.stall_disk(False)
    cluster.world.run(0.3)
    assert node.replica.deploy.report.answered


@pytest.mark.slow
def test_a_promise_that_a_full_disk_has_delayed_needs_its_own_sync(monkeypatch):
    """The sync that is running when it is written at last does not cover it."""
    cluster = started()
    node = cluster.nodes[3]
    node.stop()
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "replace_record", refuse)
        start(cluster, 3, "b")
        cluster.world.run(0.3)
        writer = node.replica.core.writer
        cluster.leader.replica.calls.proposals.propose_system(CompareDigests())  # any entry makes the node sync
        cluster.world.run_until(lambda: writer.running_sync is not None)
    earlier = writer.running_sync
    node.replica.integrity.tick()
    cluster.world.run_until(lambda: writer.running_sync is not earlier)
    node.stall_disk(True)
    cluster.world.run(0.3)
    assert (node.replica.deploy.report.is_standby, node.replica.deploy.report.answered) == (True, None)
    node.stall_disk(False)
    cluster.world.run(0.3)
    assert node.replica.deploy.report.answered


def test_a_clean_stop_is_recorded_although_the_disk_was_full_just_before(monkeypatch):
    """No tick lies between the end of the shortage and the stop."""
    cluster = started(1)
    node = cluster.nodes[1]
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "replace_record", refuse)
        order(cluster, 5)
        cluster.world.run(1.5)
    applied = node.replica.core.pipeline.applied_index
    node.stop()
    start(cluster, 1, "a")
    assert node.replica.integrity.checkpointer.stopped_at >= applied


def test_a_promise_holds_while_a_standby_leads():
    """That leader may still cancel commands, although the member has the active program again."""
    cluster, learner = with_learner(1)
    assert restart(cluster, learner.id, "b")
    order(cluster, 20)
    cluster.nodes[1].kill()
    start(cluster, 1, "b")
    start(cluster, learner.id, "a")
    cluster.world.run(3.0)
    assert learner.replica.deploy.report.has_state
    assert not answers(cluster, learner, Consistency.STALE)


def test_a_promise_from_an_earlier_term_does_not_count():
    """The member may have answered under another leader since."""
    cluster, lag = started(2), 1

    def delay_reports(node, receive):
        def delayed(peer, message):
            is_report = isinstance(message, MemberStatus)
            receive(peer, msgspec.structs.replace(message, term=message.term - lag) if is_report else message)

        node.receive = delayed

    for node in cluster.nodes.values():
        node.stop()
    for node in cluster.nodes.values():
        delay_reports(node, node.receive)
        start(cluster, node.id, "b")
    cluster.world.run(3.0)
    assert active(cluster) == "a"
    lag = 0
    assert order(cluster, 1) == "b1"
