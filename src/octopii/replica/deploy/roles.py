"""When a node stands by, and when it answers again. These are pure functions; `standby.py` carries them out."""

import enum

import msgspec


class Role(enum.Enum):
    """A node goes through these in a circle. It can also fall back from `RETURNING` to `STANDING_BY`."""

    SERVING = enum.auto()
    STANDING_BY = enum.auto()
    """It answers nothing, and its checkpoint says so. Once that is on disk, the node reports it as a promise."""
    RETURNING = enum.auto()
    """It has taken the promise back, and answers nothing until that is on disk."""


class Step(enum.Enum):
    """What a node does next about its role."""

    RECORD_PROGRAM = enum.auto()
    RETURN = enum.auto()
    SERVE = enum.auto()


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows about itself and its leader."""

    role: Role
    is_written: bool
    """False while the disk has no room for the checkpoint."""
    is_durable: bool
    """Whether the checkpoint that has the last change of the role, and any later one that needs a sync, is on disk."""
    has_new_name: bool
    """Whether the log names a program that the node has not recorded."""
    is_confirmed: bool
    has_state: bool
    is_caught_up: bool
    """Whether it has applied an entry of the current term."""
    follows_active: bool
    """Whether it leads, or the leader of the current term is no standby."""


def must_stand_by(role: Role, *, has_state: bool, may_be_foreign: bool) -> bool:
    """Whether a node begins to stand by. `may_be_foreign` says that it is new, or has served with another program."""
    if not has_state:
        return role is not Role.STANDING_BY
    # The state looks complete, but a later entry may cancel commands that it has. So the node waits for an active
    # leader once. A node that is returning has met that leader already.
    return may_be_foreign and role is Role.SERVING


def next_step(facts: Situation) -> Step | None:
    """Return the next step; None if there is nothing to do but wait."""
    assert facts.has_state or facts.role is Role.STANDING_BY, "a node without the state stands by"
    if not facts.is_written:
        return None
    match facts.role:
        case Role.SERVING:
            return Step.RECORD_PROGRAM if facts.has_new_name and facts.is_confirmed else None
        case Role.STANDING_BY:
            return Step.RETURN if facts.has_state and facts.is_caught_up and facts.follows_active else None
        case Role.RETURNING:
            return Step.SERVE if facts.is_durable else None
