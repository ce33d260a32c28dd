"""What a node does whose state differs from that of others. It is a pure function of what the node knows.

Nothing tells changed followers from a faulty leader. So a node halts and keeps its state, unless it has none to lose,
or the operator has chosen a state with these settings:

    `accept_replay`             The own state, if the node is a voter and no member serves the acknowledged state.
    `on_divergence="resync"`    The leader's state, unless a majority may share the own state, or the programs differ.
    both                        The leader's state, even in those two cases. But if no member serves, and no other voter
                                is still halted, they mean the same as `accept_replay` alone.

`accept_replay` gives up only what the log had when the process first caught up.

`contradictions.py` gathers the facts and takes the steps. `apply/remedies.py` explains the choices to the operator.
"""

import enum

import msgspec


class Event(enum.Enum):
    """Why the node has to decide."""

    DIFFERS_FROM_RECEIPT = enum.auto()
    DIFFERS_FROM_VERDICT = enum.auto()
    """It has found that in a replay, and has passed the other checks. A node that serves halts at once."""
    HALTED = enum.auto()
    """It has just halted, and the leader's state would be a remedy."""
    SNAPSHOT_OFFERED = enum.auto()
    """The leader offers its snapshot, or a resync is about to request it."""


class Step(enum.Enum):
    """What the node does next. The last two steps can lose data."""

    WAIT = enum.auto()
    HALT = enum.auto()
    SERVE_OWN_STATE = enum.auto()
    TAKE_LEADERS_STATE = enum.auto()


class RecoveryFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows about itself and the other members."""

    accepts_replay: bool
    wants_resync: bool
    is_voter: bool
    is_standby: bool
    is_checking: bool
    """Whether it is still catching up, or waits for a confirmation. Either may replace its state."""
    is_behind: bool
    """Whether it cannot catch up, because it keeps refusing the leader's snapshot."""
    is_from_replay: bool
    """Whether it has found the difference before it served."""
    is_after_catch_up: bool
    """Whether the receipt or the verdict from which it differs was logged after this process had first caught up."""
    is_between_programs: bool
    """Whether it has halted after members ran different programs. A majority does not show which was right."""
    is_given_up: bool
    """Whether a member has given up a receipt, and the applied log does not say so yet."""
    has_joined_later: bool
    """Whether it has started empty, and the membership has changed after the entries that differ."""
    has_never_served: bool
    is_resyncing: bool
    has_state_to_lose: bool
    """Whether that resync replaces a state with which the node has served."""
    may_have_majority: bool
    """Whether it differs from a receipt that counts, and most voters may share its state."""
    may_differ_again: bool
    """Whether its replay has yet to reach a receipt from which it differed before the restart."""
    has_halted_peer: bool
    """Whether another voter is connected, and has halted."""
    has_working_peer: bool
    """Whether another member applies the log, even if it is unconfirmed."""
    has_serving_peer: bool
    is_receipt_served: bool
    """Whether a member that serves has applied the receipt, and so has the acknowledged state."""


def decide(event: Event, facts: RecoveryFacts) -> Step:
    """Return the next step; see the module's docstring."""
    match event:
        case Event.DIFFERS_FROM_RECEIPT:
            return _step_after_receipt(facts)
        case Event.DIFFERS_FROM_VERDICT:
            # Without another member, the state of the verdict may be lost.
            return Step.SERVE_OWN_STATE if _may_give_up(facts) and not facts.has_working_peer else Step.HALT
        case Event.HALTED:
            return Step.TAKE_LEADERS_STATE if _may_resync(facts) else Step.HALT
        case Event.SNAPSHOT_OFFERED:
            return Step.TAKE_LEADERS_STATE if _may_discard_state(facts) else Step.WAIT


def _step_after_receipt(facts: RecoveryFacts) -> Step:
    if facts.is_behind:
        return Step.HALT  # it would wait for ever to catch up
    if facts.is_checking or facts.is_standby or facts.is_given_up:
        # The difference may still end without a halt: a snapshot may replace the state, or the log may soon say that
        # an operator has given up this receipt.
        return Step.WAIT
    if not facts.is_from_replay:
        return Step.HALT  # a forgotten `accept_replay` must not give up later results
    if facts.has_joined_later and facts.has_serving_peer:
        return Step.TAKE_LEADERS_STATE  # a new member has no state to lose, and the hosts may have changed since

    if not (_may_give_up(facts) and facts.is_voter):
        return Step.HALT
    if facts.is_receipt_served:
        return Step.HALT  # the acknowledged state wins for as long as a member serves it
    if facts.wants_resync and facts.has_halted_peer:
        # The operator has not restarted all halted voters, so the flags ask for the state of a leader that is down.
        return Step.HALT
    if facts.has_serving_peer:
        return Step.WAIT  # that member may still agree with the receipt
    return Step.SERVE_OWN_STATE


def _may_give_up(facts: RecoveryFacts) -> bool:
    """Whether the operator has agreed to replace the acknowledged results from which the node differs."""
    # A process also replays long after its start, when it has fallen behind or has stood by. The operator could not
    # know those commands when they set the option.
    return facts.accepts_replay and not facts.is_after_catch_up


def _may_resync(facts: RecoveryFacts) -> bool:
    """Whether a node that has halted asks for the leader's state."""
    if facts.has_never_served:
        return True  # no caller has a result from its state
    if facts.is_between_programs:
        # Either program may have been the right one, so a standing `on_divergence` is not enough consent.
        return facts.wants_resync and facts.accepts_replay
    return facts.wants_resync


def _may_discard_state(facts: RecoveryFacts) -> bool:
    """Whether the leader's snapshot may replace the state.

    If the leader is the faulty member, an operator will want the state that the other voters share. So they keep it.
    """
    if facts.accepts_replay and facts.wants_resync:
        return True
    if facts.is_resyncing:
        # The node has asked for this snapshot. Only a state with which a majority may have served needs more consent.
        return facts.accepts_replay or not (facts.has_state_to_lose and facts.may_have_majority)
    if not facts.is_voter or facts.is_standby:
        return True  # an operator cannot choose its state
    # The leader offers the snapshot because the node lags. A restart must not make the node forget that it differs.
    return not (facts.may_have_majority or facts.may_differ_again)
