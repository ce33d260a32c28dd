"""Gathers the facts for `recovery.py`, and takes the steps that it decides on.

A node that differs from a receipt in the log refuses calls at once, and counts as unconfirmed. It halts when it has
caught up with the log and passed the other checks: these may replace its state, and a later entry may say that an
operator has given up that receipt.

An operator does so by starting a voter with `accept_replay` while no member serves the acknowledged state. That voter
reports it, and the leader logs `AcceptReplay`. All members then take a new receipt, and only that one counts. So
neither a restart nor a new member needs the flag, and the former leader halts before it answers again.

Until the operator has decided, a voter whose state a majority may share refuses the leader's snapshot, even if it
cannot catch up without it.
"""

import math
from collections.abc import Callable

from octopii.errors import ShuttingDown
from octopii.replica.apply.receipts import Contradiction
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.core.group import Core
from octopii.replica.integrity.divergence import DivergenceDetector
from octopii.replica.integrity.recovery import Event, RecoveryFacts, Step, decide
from octopii.replica.integrity.replay import ReplayCheck
from octopii.replica.integrity.resync import Resync
from octopii.replica.integrity.verdicts import Verdicts
from octopii.wire.entries import AcceptReplay, CompareDigests, EntryItem, ResultChecks


class ContradictionHandler:
    """Follows a node from a `Contradiction` to its halt, or to the end of that contradiction."""

    def __init__(
        self,
        core: Core,
        catch_up: CatchUp,
        replay: ReplayCheck,
        detector: DivergenceDetector,
        resync: Resync,
        verdicts: Verdicts,
        propose: Callable[[EntryItem], None],
    ) -> None:
        self._node = core.node
        self._health = core.health
        self._pipeline = core.pipeline
        self._catch_up = catch_up
        self._replay = replay
        self._detector = detector
        self._resync = resync
        self._verdicts = verdicts
        self._propose = propose
        self._was_empty = core.node.directory.identity.is_empty
        self._is_from_replay = False  # whether it was found before the node served
        self._next_proposal = core.node.clock.now
        self._behind_at = math.inf  # finite while it refuses the snapshot that it needs
        self._end_at_offer = 0  # of the own log; another leader may have the entries after it
        self.current: Contradiction | None = None
        self.given_up_index: int = 0
        """The entry with the receipt that this node has given up; 0 if there is none."""

    def follow(self, contradiction: Contradiction | None) -> None:
        """The applied state has a different contradiction than `current`, or none."""
        availability = self._node.availability
        self.current = contradiction
        self._behind_at = math.inf
        self._is_from_replay = not self._catch_up.is_done or availability.unconfirmed is not None
        if contradiction is None:
            self._verdicts.forget_overruled()  # a snapshot or `AcceptReplay` ends both
            self._set_refusal(None)
        elif availability.failure is None:
            text = f"node {self._node.config.node_id} does not serve: it differs from the acknowledged results"
            self._set_refusal(ShuttingDown(text))

    def _set_refusal(self, error: ShuttingDown | None) -> None:
        self._node.availability.set_contradicted(error)
        self._replay.publish()

    def step(self) -> None:
        """Decide, if the node still refuses calls for a contradiction and nothing else has halted it."""
        availability = self._node.availability
        found = self.current
        if found is None or availability.contradicted is None or availability.failure is not None:
            return
        match self._decide(Event.DIFFERS_FROM_RECEIPT):
            case Step.TAKE_LEADERS_STATE:
                self._resync.fetch_unchecked()
            case Step.SERVE_OWN_STATE:
                self._give_up(found)
            case Step.HALT:
                self._halt(found)

    def _give_up(self, found: Contradiction) -> None:
        """Serve the own state. The status tells the leader, which then logs `AcceptReplay`."""
        self.given_up_index = found.logged_at
        # Only the other members count its digests so far as votes, so both sides could be outvoted.
        self._detector.forget_before(self._detector.newest.index + 1)
        text = "has accept_replay, and gives up what was acknowledged from entry %d on: it differs in %s"
        self._node.logger.warning(text, found.first, found.differences)
        self._set_refusal(None)
        self.on_confirmed()

    def _halt(self, found: Contradiction) -> None:
        """Halt for a verdict if one has overruled the node too, because that also tells which code the leader ran."""
        self._set_refusal(None)  # a verdict halts no node that still counts as unconfirmed
        self._verdicts.maybe_halt()
        if self._node.availability.failure is None:
            self._detector.report_contradiction(found)

    def on_confirmed(self) -> None:
        """The node has passed the other checks, so decide about a verdict from which its replay has differed."""
        if self._decide(Event.DIFFERS_FROM_VERDICT) is Step.SERVE_OWN_STATE:
            self._verdicts.forget_overruled()
        self._verdicts.maybe_halt()

    def maybe_resync(self, index: int) -> None:
        """The node has halted at this entry, and the leader's state would be a remedy."""
        if self._decide(Event.HALTED) is Step.TAKE_LEADERS_STATE:
            self._resync.start(index, has_state_to_lose=not self._replay.has_never_served)

    @property
    def waits_for_operator(self) -> bool:
        """Whether a resync waits because a majority may share the state that it would discard."""
        return self._resync.is_running and self._decide(Event.SNAPSHOT_OFFERED) is Step.WAIT

    @property
    def is_behind(self) -> bool:
        """Whether the node cannot catch up, because it keeps refusing the leader's snapshot."""
        has_no_new_entries = self._node.raft.last_index == self._end_at_offer
        return self.current is not None and has_no_new_entries and self._node.clock.now > self._behind_at

    def admit_snapshot(self) -> bool:
        """The leader offers a snapshot that would replace the state. Return whether to take it."""
        node = self._node
        self._end_at_offer = node.raft.last_index
        if self._decide(Event.SNAPSHOT_OFFERED) is Step.TAKE_LEADERS_STATE:
            self._behind_at = math.inf
            return True
        # The statuses of the other voters may still show that this node is in the minority.
        self._behind_at = min(self._behind_at, node.clock.now + 2 * node.config.election_timeout)
        return False

    def _decide(self, event: Event) -> Step:
        return decide(event, self._gather_facts())

    def _gather_facts(self) -> RecoveryFacts:
        node = self._node
        health = self._health
        found = self.current
        failure = node.availability.failure
        membership = node.directory.membership.newest
        serving = [peer for peer in node.directory.membership.members.by_id if health.is_serving(peer)]
        has_receipts = node.agreement.receipts.checks is not ResultChecks.MAJORITY
        has_later_membership = found is not None and membership is not None and membership.index > found.last
        saved = node.directory.checkpoints.newest
        contradicted_at = 0 if saved is None else saved.contradicted_at  # by an earlier process
        is_receipt_ahead = self._pipeline.applied_index < contradicted_at <= node.raft.committed
        served_index = max(map(health.applied_index, serving), default=0)
        overruled = self._verdicts.overruled
        logged_at = max(0 if found is None else found.logged_at, 0 if overruled is None else overruled.at)

        return RecoveryFacts(
            accepts_replay=node.config.accept_replay,
            wants_resync=node.config.on_divergence == "resync",
            is_voter=node.raft.is_voter,
            is_standby=node.availability.standby is not None,
            is_checking=not self._catch_up.is_done or self._replay.is_pending,
            is_behind=self.is_behind,
            is_from_replay=self._is_from_replay,
            is_after_catch_up=logged_at > self._catch_up.first_current_index,
            is_between_programs=failure is not None and failure.is_between_programs,
            is_given_up=self._is_given_up(),
            has_joined_later=self._was_empty and has_later_membership,
            has_never_served=self._replay.has_never_served,
            is_resyncing=self._resync.is_running,
            has_state_to_lose=self._resync.has_state_to_lose,
            may_have_majority=found is not None and has_receipts and self._detector.may_have_majority(found),
            may_differ_again=found is None and failure is None and is_receipt_ahead,
            has_halted_peer=any(map(health.halted_at, health.reachable_voters)),
            has_working_peer=any(map(health.is_working, node.connected)),
            has_serving_peer=bool(serving),
            is_receipt_served=found is not None and served_index >= found.logged_at,
        )

    def _is_given_up(self) -> bool:
        """Whether a member has given up a receipt, and the applied log does not say so yet."""
        newest = max(self.given_up_index, self._health.newest_given_up)
        return newest > self._node.agreement.receipts.accepted_at

    def maybe_propose(self) -> None:
        """As a leader that has applied an entry of its term, log that a member has given up a receipt."""
        node = self._node
        if self._is_given_up() and node.availability.refusal is None and node.clock.now >= self._next_proposal:
            self._next_proposal = node.clock.now + node.config.election_timeout
            self._propose(AcceptReplay())
            self._propose(CompareDigests())  # the earlier comparisons no longer count
