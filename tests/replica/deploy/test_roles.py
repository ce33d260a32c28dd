"""When a node stands by and when it answers again, as tables."""

import pytest

from octopii.replica.deploy.roles import Role, Situation, Step, must_stand_by, next_step

SERVING, STANDING_BY, RETURNING = Role.SERVING, Role.STANDING_BY, Role.RETURNING


@pytest.mark.parametrize(
    ("has_state", "may_be_foreign", "roles"),
    [
        (True, False, []),
        (True, True, [SERVING]),
        (False, False, [SERVING, RETURNING]),
        (False, True, [SERVING, RETURNING]),
    ],
)
def test_which_roles_begin_to_stand_by(has_state, may_be_foreign, roles):
    """A standby does not begin again, and one that returns falls back only if it loses the state."""
    assert [role for role in Role if must_stand_by(role, has_state=has_state, may_be_foreign=may_be_foreign)] == roles


def case(name, role, expected, **facts):
    """Unless the case says otherwise, nothing holds the node back."""
    names = "is_written", "is_durable", "has_new_name", "is_confirmed", "has_state", "is_caught_up", "follows_active"
    return pytest.param(Situation(role=role, **dict.fromkeys(names, True) | facts), expected, id=name)


CASES = [
    case("the log has named the program", SERVING, Step.RECORD_PROGRAM),
    case("it is recorded", SERVING, None, has_new_name=False),
    case("an unconfirmed node does not claim it", SERVING, None, is_confirmed=False),
    case("a standby has the state", STANDING_BY, Step.RETURN),
    case("it lacks the state", STANDING_BY, None, has_state=False),
    case("a later entry may cancel commands", STANDING_BY, None, is_caught_up=False),
    case("a leader that stands by relies on the promise", STANDING_BY, None, follows_active=False),
    case("the disk is full", STANDING_BY, None, is_written=False),
    case("the return is on disk", RETURNING, Step.SERVE),
    case("it is not on disk yet", RETURNING, None, is_durable=False),
]


@pytest.mark.parametrize(("facts", "expected"), CASES)
def test_the_next_step(facts, expected):
    """Each condition alone holds the node back."""
    assert next_step(facts) is expected


@pytest.mark.parametrize("role", [SERVING, RETURNING])
def test_no_other_role_is_possible_without_the_state(role):
    """A node that could answer without the state stops at an assertion."""
    (facts, _) = case("", role, None, has_state=False).values
    with pytest.raises(AssertionError, match="stands by"):
        next_step(facts)
