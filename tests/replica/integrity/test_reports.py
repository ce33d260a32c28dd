"""What node 1 concludes from the digests and the code that the members report, in orders that clusters rarely show."""

from itertools import count

import pytest

from octopii.errors import ShuttingDown
from octopii.replica.apply.members import Member, Members
from octopii.replica.apply.receipts import Contradiction
from octopii.replica.apply.write_digests import Comparison, Judgement
from octopii.replica.integrity.divergence import DivergenceDetector, WitnessComparison
from octopii.replica.integrity.resync import Resync
from octopii.replica.snapshot.snapshot_transfer import SnapshotSender
from octopii.replica.snapshot.snapshotter import Snapshotter
from octopii.wire.entries import LeaderVerdict
from octopii.wire.peer_messages import CodeStatus, MemberStatus
from tests.replica.parts import Parts, without_terms


class Node:
    """Node 1, connected to the other two voters. Node 2 leads."""

    def __init__(self):
        self.parts = parts = Parts()
        by_id = {member: Member(f"127.0.0.1:500{member}") for member in (1, 2, 3)}
        parts.directory.membership.members = Members(cluster_id=b"c" * 16, by_id=by_id)
        parts.node.connected.update((2, 3))
        parts.node.programs.update(dict.fromkeys(by_id, CodeStatus(code="a")))
        parts.leadership.leader = 2
        self.detector = DivergenceDetector(parts.node, parts.health, lambda failure: None)

    def report(self, index, by_member):
        """Pass on the digests of an entry: bytes for the results, or a dict with a number for each field."""
        for member, value in by_member.items():
            digest = value if isinstance(value, bytes) else b"same"
            writes = {} if isinstance(value, bytes) else {field: {0: each} for field, each in value.items()}
            if member == 1:
                self.detector.on_compared(Comparison(index, digest, writes))
            else:
                status = MemberStatus(0, False, digest_index=index, digest=digest, writes=writes)
                self.detector.on_member_status(member, status)

    def become_unconfirmed(self):
        self.parts.availability.set_unchecked_code(ShuttingDown("it is checking"))

    def requests_snapshot(self, *, has_diverged=True):
        """Begin a resync, and return whether the node asks the leader."""
        parts = self.parts
        snapshotter = Snapshotter(parts.node, parts.pipeline, parts.writer, lambda *_: None, without_terms)
        sender = SnapshotSender(parts.node, count(1), without_terms)
        resync = Resync(parts.node, self.detector, parts.pipeline, snapshotter, sender, lambda item: None)
        if has_diverged:
            resync.start(9, has_state_to_lose=True)
        else:
            resync.fetch_unchecked()
        resync.tick(may_request=True)
        return 2 in parts.outbox.take(None).messages


@pytest.fixture
def node():
    return Node()


# --- votes ------------------------------------------------------------------------------------------------------------


def test_member_without_the_disputed_field_forms_no_majority_with_one_side(node):
    node.report(10, {1: {"stock": 1}, 2: {"stock": 2}, 3: {}})
    node.report(20, {1: {"stock": 1}, 3: {}})
    assert "at entry 10" in node.detector.undecided


def test_dispute_ends_when_both_sides_agree(node):
    node.report(10, {1: {"stock": 1}, 2: {"stock": 2}, 3: {}})
    node.report(20, {1: {"stock": 1}, 2: {"stock": 1}})
    assert not node.detector.undecided


def test_late_report_begins_no_dispute_after_a_later_agreement(node):
    node.report(10, {1: b"x", 2: b"y"})
    node.report(20, {1: b"x", 2: b"x"})
    node.report(10, {3: b"z"})
    assert not node.detector.undecided


def test_late_report_blames_no_member_that_has_agreed_since(node):
    node.report(10, {1: b"x", 3: b"y"})
    node.report(20, {1: b"x", 3: b"x"})
    node.report(10, {2: b"x"})
    assert not node.detector.diverged


def test_node_has_no_vote_from_the_entry_at_which_it_differs_from_a_receipt(node):
    node.parts.node.agreement.contradiction = Contradiction(9, 9, 10, [], has_other_outcomes=True)
    node.report(10, {1: b"x", 2: b"y", 3: b"x"})
    assert 2 not in node.detector.diverged


# --- witnesses --------------------------------------------------------------------------------------------------------


def test_one_witness_is_enough_to_agree_with(node):
    node.become_unconfirmed()
    node.report(10, {1: b"x", 2: b"y", 3: b"x"})
    assert node.detector.compare_with({2, 3}, after=0) == WitnessComparison(agreed_index=10)


def test_difference_counts_only_when_all_witnesses_have_reported(node):
    node.become_unconfirmed()
    node.report(10, {1: b"x", 2: b"y"})
    assert node.detector.compare_with({2, 3}, after=0) == WitnessComparison()
    node.report(10, {3: b"y"})
    assert node.detector.compare_with({2, 3}, after=0).failure.index == 10


def test_later_agreement_with_a_witness_ends_a_difference(node):
    node.become_unconfirmed()
    node.report(10, {1: b"x", 2: b"y", 3: b"y"})
    node.report(20, {1: b"x", 2: b"x"})
    assert node.detector.compare_with({2, 3}, after=0) == WitnessComparison(agreed_index=20)


def test_earlier_agreement_with_a_witness_hides_no_difference(node):
    node.become_unconfirmed()
    node.report(10, {1: b"x", 2: b"x"})
    node.report(20, {1: b"x", 2: b"y"})
    compared = node.detector.compare_with({2}, after=0)
    assert (compared.agreed_index, compared.failure.index) == (10, 20)


# --- whose state a resync takes ---------------------------------------------------------------------------------------


def test_resync_waits_until_a_majority_has_judged_the_leader(node):
    assert not node.requests_snapshot()
    node.report(10, {1: b"x", 2: b"y", 3: b"y"})
    assert node.requests_snapshot()


def test_resync_after_a_verdict_needs_no_majority(node):
    node.detector.on_verdict(Judgement(10, LeaderVerdict(9, 2, "a", b"y", {}), Comparison(9, b"x")))
    assert node.requests_snapshot()


def test_resync_takes_no_state_from_a_leader_that_was_outvoted(node):
    node.report(10, {1: b"x", 2: b"y", 3: b"x"})
    assert not node.requests_snapshot()


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_resync_after_a_receipt_needs_only_a_confirmed_leader(node, is_confirmed):
    node.parts.node.agreement.contradiction = Contradiction(9, 9, 10, [], has_other_outcomes=True)
    node.parts.node.programs[2] = CodeStatus(code="b", is_unconfirmed=not is_confirmed)
    assert node.requests_snapshot() == is_confirmed


@pytest.mark.parametrize(
    ("leader", "has_diverged", "requests"),
    [
        (CodeStatus(code="a"), True, True),
        (CodeStatus(code="b"), True, False),
        (CodeStatus(code="b"), False, True),
        (CodeStatus(code="a", is_unconfirmed=True), False, False),
    ],
    ids=["same code", "diverged with other code", "unchecked with other code", "unconfirmed leader"],
)
def test_resync_of_an_unconfirmed_node_depends_on_the_code_of_the_leader(node, leader, has_diverged, requests):
    node.become_unconfirmed()
    node.parts.node.programs[2] = leader
    assert node.requests_snapshot(has_diverged=has_diverged) == requests


def test_resync_of_an_unconfirmed_node_waits_for_the_end_of_a_dispute(node):
    node.become_unconfirmed()
    node.parts.node.programs[1] = CodeStatus(code="a", is_unconfirmed=True)
    node.report(10, {1: b"x", 2: b"y", 3: b"z"})
    assert not node.requests_snapshot()
