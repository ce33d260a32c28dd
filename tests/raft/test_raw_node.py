"""A single node and its messages: rules that clusters seldom need."""

from __future__ import annotations

from typing import Any

import pytest

from octopii.raft import (
    ChangeOperation,
    ConfState,
    MembershipChange,
    MembershipStep,
    Message,
    Role,
    Snapshot,
    SnapshotMetadata,
)
from tests.raft.driven_node import Driven, Kind, T, entry


def step_of(operation: ChangeOperation, node_id: int) -> MembershipChange:
    """Return a change with one step."""
    return MembershipChange(steps=[MembershipStep(operation, node_id)])


# --- elections


def test_a_follower_that_knows_its_terms_leader_votes_for_nobody_else() -> None:
    """It refuses other candidates of this term, even if it has not voted in it."""
    driven = Driven(1, 2, 3, check_quorum=False)
    driven.hear(Kind.HEARTBEAT, 2, term=1)
    (result,) = driven.hear(Kind.VOTE_REQUEST, 3, term=1, index=9, log_term=1)
    assert (result.type, result.reject) == (Kind.VOTE_RESPONSE, True)


def test_a_promise_outlives_the_term_it_was_given_in() -> None:
    """After a message of a leader, a voter refuses all candidates for an election timeout, in newer terms too."""
    driven = Driven(1, 2, 3)
    driven.hear(Kind.HEARTBEAT, 2, term=1)
    driven.hear(Kind.APPEND_RESPONSE, 3, term=5)
    assert (driven.node.term, driven.node.leader) == (5, 0)
    (refused,) = driven.hear(Kind.VOTE_REQUEST, 3, term=5, index=9, log_term=4)
    assert refused.reject
    (granted,) = driven.hear(Kind.VOTE_REQUEST, 3, term=5, index=9, log_term=4, context=b"transfer")
    assert not granted.reject


def test_granting_a_vote_puts_off_ones_own_election() -> None:
    """A voter gives its candidate a whole election timeout (paper, section 5.2)."""
    driven = Driven(1, 2, 3, term=1, check_quorum=False)
    driven.tick(T - 1)
    (granted,) = driven.hear(Kind.VOTE_REQUEST, 2, term=1)
    assert not granted.reject
    driven.tick(T - 1)
    assert (driven.role(), driven.node.term) == (Role.FOLLOWER, 1)


def test_a_pre_vote_request_of_an_old_term_is_answered() -> None:
    """The candidate learns the current term from the refusal. Otherwise it would never stop asking."""
    driven = Driven(1, 2, 3, term=5, log=[entry(1, 5)], pre_vote=True)
    (result,) = driven.hear(Kind.PRE_VOTE_REQUEST, 2, term=3, index=9, log_term=2)
    assert (result.type, result.reject, result.term) == (Kind.PRE_VOTE_RESPONSE, True, 5)


def test_an_own_vote_counts_in_its_term_only() -> None:
    """When the vote of an earlier candidacy is on disk, it does not count for the current one."""
    driven = Driven(1, 2, 3, check_quorum=False)
    node = driven.node
    node.campaign()
    first = node.ready()
    node.campaign()
    second = node.ready()
    node.on_persisted(first.number)
    driven.hear(Kind.VOTE_RESPONSE, 2)
    assert (node.term, node.role) == (2, Role.CANDIDATE)
    node.on_persisted(second.number)
    assert node.role is Role.LEADER


def test_a_node_with_a_membership_change_to_apply_does_not_campaign() -> None:
    """Its quorum may be wrong, so it starts no election, not even if the leader asks for it."""
    add = step_of(ChangeOperation.ADD_VOTER, 4)
    driven = Driven(1, 2, 3, check_quorum=False)
    driven.applies = False
    driven.hear(Kind.APPEND, 2, term=1, entries=[entry(1, 1, change=add)], commit=1)
    driven.node.campaign()
    assert driven.tick(3 * T) == []
    assert driven.hear(Kind.TIMEOUT_NOW, 2) == []
    assert driven.role() is Role.FOLLOWER
    driven.node.apply_membership(add)
    driven.node.on_applied(1)
    driven.node.campaign()
    assert driven.role() is Role.CANDIDATE


def test_a_node_that_installs_a_snapshot_does_not_campaign() -> None:
    """Until the snapshot is on disk, it has neither a log nor a membership."""
    driven = Driven(1, 2, 3, check_quorum=False)
    metadata = SnapshotMetadata(7, 1, ConfState(voters=[1, 2, 3]))
    driven.node.step(Message(type=Kind.SNAPSHOT, to=1, sender=2, term=1, snapshot=Snapshot(metadata)))
    ready = driven.node.ready()
    driven.node.campaign()
    assert driven.role() is Role.FOLLOWER
    driven.write(ready)
    driven.node.on_persisted(ready.number)
    driven.node.campaign()
    assert driven.role() is Role.CANDIDATE


def test_a_candidate_that_is_removed_gives_up() -> None:
    """It becomes a follower when it applies its removal."""
    remove = step_of(ChangeOperation.REMOVE, 1)
    driven = Driven(1, 2, 3, check_quorum=False)
    driven.node.campaign()
    driven.settle()
    assert driven.role() is Role.CANDIDATE
    driven.node.apply_membership(remove)
    assert driven.role() is Role.FOLLOWER


@pytest.mark.parametrize(("voters", "campaigns"), [((1,), True), ((1, 2, 3), False)])
def test_a_restarted_voter_waits_unless_it_is_alone(voters: tuple[int, ...], campaigns: bool) -> None:
    """It may have confirmed a lease before the restart. The only voter of a cluster has not."""
    driven = Driven(*voters, term=1, log=[entry(1, 1)])
    driven.node.campaign()
    assert (driven.role() is Role.CANDIDATE) is campaigns


def test_a_restarted_voter_is_not_alone_when_its_log_adds_another() -> None:
    """A membership change that is not applied yet may already be in effect."""
    driven = Driven(1, term=1, log=[entry(1, 1), entry(2, 1, change=step_of(ChangeOperation.ADD_VOTER, 2))])
    driven.node.campaign()
    assert driven.role() is Role.FOLLOWER


# --- leading


def test_an_acknowledgement_beyond_the_log_is_ignored() -> None:
    """A match index is never higher than the last index of the leader."""
    driven = Driven(1, 2, 3).lead()
    driven.hear(Kind.APPEND_RESPONSE, 2, index=999)
    assert (driven.node.match_index(2), driven.node.committed) == (0, 0)


def test_a_snapshot_goes_only_to_who_is_there_to_take_it() -> None:
    """Snapshots are expensive, so a member gets one only after it has responded."""
    driven = Driven(1, 2, 3).lead()
    driven.acknowledge(2, 3)
    for _ in range(4):
        driven.node.propose(b"x")
    driven.settle()
    driven.acknowledge(2)
    driven.storage.create_snapshot(5, ConfState(voters=[1, 2, 3]))
    driven.storage.compact(5)
    for _ in range(2 * T):
        driven.confirm(2)
    driven.node.report_unreachable(3)
    driven.node.propose(b"y")
    driven.settle()
    assert not any(message.type is Kind.SNAPSHOT for message in driven.sent)
    driven.confirm(3)
    assert [message.to for message in driven.sent if message.type is Kind.SNAPSHOT] == [3]


def test_a_snapshot_that_tells_nothing_new_is_not_sent() -> None:
    """`send_snapshot` refuses a member that already has all of it."""
    driven = Driven(1, 2, 3).lead()
    driven.acknowledge(2, 3)
    driven.storage.create_snapshot(1, ConfState(voters=[1, 2, 3]))
    assert not driven.node.send_snapshot(2)
    assert not driven.node.send_snapshot(1)
    assert not driven.node.send_snapshot(9)
    assert driven.node.status().peers[2].match < driven.node.status().peers[2].next


def test_a_new_member_is_given_time_to_respond() -> None:
    """A quorum check soon after a change does not depose the leader because the new voter has not responded yet."""
    driven = Driven(1).lead()
    driven.tick(T - 1)
    add = step_of(ChangeOperation.ADD_VOTER, 2)
    driven.node.propose_membership(add)
    driven.settle()
    driven.node.apply_membership(add)
    driven.tick(1)
    assert driven.role() is Role.LEADER
    driven.tick(T)
    assert driven.role() is Role.FOLLOWER


def test_a_leader_that_becomes_a_learner_steps_down() -> None:
    """A learner is in no quorum and cannot lead."""
    demote = step_of(ChangeOperation.ADD_LEARNER, 1)
    driven = Driven(1, 2, 3).lead()
    driven.acknowledge(2, 3)
    driven.node.propose_membership(demote)
    driven.settle()
    driven.acknowledge(2, 3)
    driven.node.apply_membership(demote)
    assert driven.role() is Role.FOLLOWER
    driven.tick(3 * T)
    assert driven.role() is Role.FOLLOWER


def test_nothing_cannot_be_proposed() -> None:
    """An empty batch raises an error."""
    with pytest.raises(ValueError, match="nothing"):
        Driven(1).lead().node.propose_batch([])


# --- leadership transfer


def test_a_transfer_has_a_whole_election_timeout() -> None:
    """The time limit starts with the transfer (thesis, section 3.10)."""
    driven = Driven(1, 2, 3, check_quorum=False).lead()
    driven.acknowledge(2, 3)
    driven.tick(T - 1)
    driven.node.transfer_leader(2)
    driven.tick(T - 1)
    assert driven.node.status().transferee == 2
    driven.tick(1)
    assert driven.node.status().transferee == 0


def test_a_transfer_ends_when_its_target_does_not_vote_any_more() -> None:
    """A node that has become a learner cannot lead."""
    demote = step_of(ChangeOperation.ADD_LEARNER, 2)
    driven = Driven(1, 2, 3).lead()
    driven.acknowledge(2, 3)
    driven.node.propose_membership(demote)
    driven.settle()
    driven.node.transfer_leader(2)
    assert driven.node.status().transferee == 2
    driven.node.apply_membership(demote)
    assert driven.node.status().transferee == 0


# --- reads


def test_the_lease_ends_one_tick_and_the_drift_before_the_promise() -> None:
    """It lasts an election timeout from the start of the round, less one tick and the drift."""
    driven = Driven(1, 2, 3, tick_seconds=0.1, lease_drift=0.2).lead()
    driven.acknowledge(2, 3)
    assert not driven.node.lease_holds(driven.clock)
    driven.confirm(2)
    end = driven.clock + (T - 1) * 0.1 * 0.8
    assert driven.node.lease_holds(driven.clock)
    assert driven.node.lease_holds(end - 0.001)
    assert not driven.node.lease_holds(end + 0.001)
    assert not driven.node.lease_holds(driven.clock - 0.001), "a clock that went back proves nothing"


def test_no_lease_before_the_terms_first_commit() -> None:
    """Until then, even a confirmed leader may not know what is committed (paper, section 8)."""
    driven = Driven(1, 2, 3).lead()
    driven.confirm(2, 3)
    assert not driven.node.lease_holds(driven.clock)
    driven.acknowledge(2)
    assert driven.node.lease_holds(driven.clock)


@pytest.mark.parametrize("missing", ["check_quorum", "lease_reads"])
def test_no_lease_without_the_promises_it_stands_on(missing: str) -> None:
    """Leases need check-quorum and lease reads."""
    driven = Driven(1, 2, 3, **dict[str, Any]({missing: False})).lead()
    driven.acknowledge(2, 3)
    driven.confirm(2, 3)
    assert not driven.node.lease_holds(driven.clock)


def test_pending_reads_are_bounded() -> None:
    """At the limit, further reads are dropped, also postponed ones, until others are confirmed."""
    driven = Driven(1, 2, 3, max_pending_reads=2).lead()
    ask = driven.node.read_index

    def results() -> list[bytes]:
        rounds = {message.index for message in driven.settle() if message.type is Kind.HEARTBEAT}
        for number in sorted(rounds):
            driven.hear(Kind.HEARTBEAT_RESPONSE, 2, index=number)
        return driven.take_reads()

    for context in (b"a", b"b", b"c"):
        ask(context)
    assert results() == []
    driven.node.step(Message(type=Kind.APPEND_RESPONSE, to=1, sender=2, term=driven.node.term, index=1))
    assert results() == [b"a"], "the first starts a round, the others gather for the next"
    driven.confirm(2)
    assert driven.take_reads() == [b"b"]
    for context in (b"d", b"e", b"f"):
        ask(context)
    assert results() == [b"d"]
    driven.confirm(2)
    assert driven.take_reads() == [b"e"]


# --- configuration


@pytest.mark.parametrize(
    "settings",
    [
        {"id": 0},
        {"heartbeat_ticks": 0},
        {"election_ticks": 1},
        {"tick_seconds": 0.0},
        {"lease_drift": 1.0},
        {"max_inflight_messages": 0},
        {"max_inflight_bytes": 0},
        {"max_message_bytes": -1},
    ],
)
def test_settings_that_make_no_sense_are_refused(settings: dict[str, Any]) -> None:
    """The configuration is checked on construction."""
    with pytest.raises(ValueError, match=r"has to be|have to be|never negative|positive number"):
        Driven(1, **settings)
