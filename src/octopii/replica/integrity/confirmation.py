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
    if _is_proven(facts):
        return Decision.CONFIRM
    if facts.is_contradicted:
        return Decision.FETCH_SNAPSHOT if _has_stopped_before_witnesses(facts) else Decision.HALT_CONTRADICTED
    if facts.is_incomparable:
        return Decision.CONFIRM if facts.may_vouch else Decision.FETCH_SNAPSHOT
    if facts.may_vouch and (facts.is_late or (facts.present.keys() == facts.others and not facts.witnesses)):
        return Decision.VOUCH
    if not facts.others:
        return Decision.HALT_ALONE
    return Decision.ASK_OPERATOR if facts.is_late else Decision.WAIT


def _is_proven(facts: Evidence) -> bool:
    trusted = facts.trusted_index
    stops = [facts.stopped_at, *(each.stopped_at for each in facts.present.values())]
    return (
        trusted >= min(facts.read_index, facts.last_command_index)
        or (_is_code_of_witnesses(facts) and min(each.since for each in facts.witnesses.values()) <= trusted)
        or (facts.present.keys() == facts.others and min(stops) > 0 and max(stops) <= trusted)
    )


def _is_code_of_witnesses(facts: Evidence) -> bool:
    return bool(facts.code) and {each.code for each in facts.witnesses.values()} == {facts.code}


def _has_stopped_before_witnesses(facts: Evidence) -> bool:
    """Whether they run this code, and the earlier code has applied there all that it has applied here."""
    is_known = facts.has_never_served or facts.stopped_at > 0
    have_changed_later = all(each.since >= max(facts.stopped_at, 1) for each in facts.witnesses.values())
    return _is_code_of_witnesses(facts) and is_known and have_changed_later
