"""Whether an unconfirmed node may serve. It is a pure function of what the node has replayed and heard.

The state is *trusted* up to the node's snapshot, a checkpoint that the replay has matched, or a comparison in which it
agreed with a *witness*: a connected member that is confirmed, and has neither halted nor diverged. Once the node has
applied its read index, which covers all that was acknowledged, it is confirmed if one of these holds:

- The state is trusted up to the read index, or up to the last command.
- The witnesses run the same code, and one of them has applied all later entries with it.
- All members are unconfirmed, and stopped cleanly at trusted entries. Nobody has acknowledged the later ones.

If a field has another type than on all witnesses, no comparison covers it, and the node takes the leader's snapshot. So
does one that disagrees only because it stopped before they changed to its code. Any other that disagrees halts, and is
unconfirmed at its next start, with any code. One without other members halts too. Otherwise it waits.

A node that *may vouch* has `accept_replay`, or has not changed its own code. Unless a witness contradicts it, it serves
instead of taking a snapshot, halting alone, or waiting for long.
"""

import enum
from collections.abc import Mapping

import msgspec

from octopii.wire.peer_messages import CodeStatus


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """What an unconfirmed node knows once it has applied its read index."""

    code: str
    trusted_index: int
    read_index: int
    last_command_index: int
    others: frozenset[int]
    """All other members."""
    present: Mapping[int, CodeStatus]
    """Those that are connected."""
    witnesses: Mapping[int, CodeStatus]
    stopped_at: int = 0
    """The entry at which the last process has stopped cleanly; 0 if it has not."""
    has_never_served: bool = False
    is_contradicted: bool = False
    """Whether its digests differ from those of a witness, after the trusted entry."""
    is_incomparable: bool = False
    """Whether a comparison after the read index lacks a field, because each witness has another type for it."""
    may_vouch: bool = False
    """Whether the node may take its own word, if no member confirms or contradicts it."""
    is_late: bool = False
    """Whether it has waited long enough for the others."""


class Decision(enum.Enum):
    """What an unconfirmed node does next."""

    CONFIRM = enum.auto()
    VOUCH = enum.auto()
    """Serve, although no witness has been compared."""
    FETCH_SNAPSHOT = enum.auto()
    HALT_CONTRADICTED = enum.auto()
    HALT_ALONE = enum.auto()
    WAIT = enum.auto()
    ASK_OPERATOR = enum.auto()
    """Warn, and go on waiting."""


def decide(facts: Evidence) -> Decision:
    """Return the next step; see the module's docstring."""
    assert facts.witnesses.keys() <= facts.present.keys(), "a witness is connected"
    if _is_trusted(facts) or _has_witness_with_same_code(facts) or _have_all_stopped_cleanly(facts):
        return Decision.CONFIRM
    if facts.is_contradicted:
        # The witnesses win, even against `accept_replay`: callers may have results from their state.
        return Decision.FETCH_SNAPSHOT if _has_stopped_before_witnesses(facts) else Decision.HALT_CONTRADICTED
    if facts.is_incomparable:
        # Waiting does not help, because the next comparison would lack the field too.
        return Decision.CONFIRM if facts.may_vouch else Decision.FETCH_SNAPSHOT

    # Nothing confirms or contradicts the state so far. Even a node that may vouch first gives a witness, or an absent
    # member that may be one, the time to contradict it.
    is_nobody_to_ask = _are_all_present(facts) and not facts.witnesses
    if facts.may_vouch and (facts.is_late or is_nobody_to_ask):
        return Decision.VOUCH
    if not facts.others:
        return Decision.HALT_ALONE
    return Decision.ASK_OPERATOR if facts.is_late else Decision.WAIT


def _is_trusted(facts: Evidence) -> bool:
    """Whether every command that may have been acknowledged is in the trusted part of the log."""
    return facts.trusted_index >= min(facts.read_index, facts.last_command_index)


def _has_witness_with_same_code(facts: Evidence) -> bool:
    """Whether this code has produced the acknowledged effect of all later entries, so that the replay repeats it."""
    return _is_code_of_witnesses(facts) and any(each.since <= facts.trusted_index for each in facts.witnesses.values())


def _have_all_stopped_cleanly(facts: Evidence) -> bool:
    """Whether nobody has answered a command after the trusted entry, so that any effect of the later ones will do.

    A member that is absent, serves or was killed names no such stop, and may have answered anything.
    """
    stops = [facts.stopped_at, *(each.stopped_at for each in facts.present.values())]
    return _are_all_present(facts) and all(0 < stop <= facts.trusted_index for stop in stops)


def _are_all_present(facts: Evidence) -> bool:
    return facts.present.keys() == facts.others


def _is_code_of_witnesses(facts: Evidence) -> bool:
    """Whether there are witnesses, and all run this code. An empty hash stands for unknown code, which equals none."""
    return bool(facts.code) and {each.code for each in facts.witnesses.values()} == {facts.code}


def _has_stopped_before_witnesses(facts: Evidence) -> bool:
    """Whether the witnesses run this code, and the earlier code has applied there all that it has applied here.

    The node then differs because it has run commands of the earlier code with the new one. Their state has all that it
    has ever answered, so it loses nothing by taking that state. After a kill, nobody knows how far it had got.
    """
    is_known = facts.has_never_served or facts.stopped_at > 0
    have_changed_later = all(each.since >= max(facts.stopped_at, 1) for each in facts.witnesses.values())
    return _is_code_of_witnesses(facts) and is_known and have_changed_later
