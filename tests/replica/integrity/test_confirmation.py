"""The rules of an unconfirmed node, as a table."""

import pytest

from octopii.replica.integrity.confirmation import Decision, Evidence, decide
from octopii.wire.peer_messages import CodeStatus

OLD = CodeStatus(code="old")


def new(since):
    """A confirmed member that has run the new code from this entry on."""
    return CodeStatus(code="new", since=since)


def waiting(stopped_at=0):
    return CodeStatus(code="new", is_unconfirmed=True, stopped_at=stopped_at)


def case(name, others, expected, **facts):
    """The node runs the new code, trusts entry 20, and has applied its read index 40. The last command is entry 30."""
    present = {member: each for member, each in enumerate(others, start=2) if each is not None}
    defaults = {"code": "new", "trusted_index": 20, "read_index": 40, "last_command_index": 30}
    facts = Evidence(
        others=frozenset(range(2, len(others) + 2)),
        present=present,
        witnesses={member: each for member, each in present.items() if not each.is_unconfirmed},
        **defaults | facts,
    )
    return pytest.param(facts, expected, id=name)


DIFFERS = {"is_contradicted": True}
FETCH, HALT = Decision.FETCH_SNAPSHOT, Decision.HALT_CONTRADICTED

CASES = [
    case("trusted up to the last command", [], Decision.CONFIRM, trusted_index=30),
    case("trusted up to the read index", [], Decision.CONFIRM, trusted_index=40, last_command_index=50),
    case("one command is not trusted", [OLD, OLD], Decision.WAIT, trusted_index=29),
    case("a witness has run this code since", [new(20), new(35)], Decision.CONFIRM),
    case("the witnesses have changed later", [new(21), new(35)], Decision.WAIT),
    case("one witness has other code", [new(20), OLD], Decision.WAIT),
    case("unknown code is never the same", [CodeStatus(code="")], Decision.WAIT, code=""),
    case("all have stopped at trusted entries", [waiting(20), waiting(18)], Decision.CONFIRM, stopped_at=19),
    case("another has stopped later", [waiting(21), waiting(18)], Decision.WAIT, stopped_at=19),
    case("another was killed", [waiting(20), waiting()], Decision.WAIT, stopped_at=19),
    case("this node was killed", [waiting(20), waiting(18)], Decision.WAIT),
    case("another is absent", [waiting(20), None], Decision.WAIT, stopped_at=19),
    case("it differs from the old code", [OLD, OLD], HALT, stopped_at=20, **DIFFERS),
    case("the operator's word does not beat a witness", [OLD, OLD], HALT, may_vouch=True, is_late=True, **DIFFERS),
    case("it has stopped before they changed", [new(25), new(28)], FETCH, stopped_at=25, **DIFFERS),
    case("it has stopped after one changed", [new(24), new(28)], HALT, stopped_at=25, **DIFFERS),
    case("after a kill, nobody knows where it stopped", [new(25), new(28)], HALT, **DIFFERS),
    case("a new member has nothing to lose", [new(25), new(28)], FETCH, has_never_served=True, **DIFFERS),
    case("a new member needs their code", [new(25), OLD], HALT, has_never_served=True, **DIFFERS),
    case("a field has another type", [OLD, OLD], FETCH, is_incomparable=True),
    case("the operator accepts another type", [OLD, OLD], Decision.CONFIRM, is_incomparable=True, may_vouch=True),
    case("no member can be a witness", [waiting(), waiting()], Decision.VOUCH, may_vouch=True),
    case("a witness may still contradict", [OLD, waiting()], Decision.WAIT, may_vouch=True),
    case("an absent member may be a witness", [None, waiting()], Decision.WAIT, may_vouch=True),
    case("but it is not awaited for ever", [None, waiting()], Decision.VOUCH, may_vouch=True, is_late=True),
    case("the only member has the operator's word", [], Decision.VOUCH, may_vouch=True),
    case("the only member has nobody to wait for", [], Decision.HALT_ALONE),
    case("nobody has confirmed it in time", [waiting(), None], Decision.ASK_OPERATOR, is_late=True),
]


@pytest.mark.parametrize(("facts", "expected"), CASES)
def test_the_decision(facts, expected):
    """The evidence alone decides."""
    assert decide(facts) is expected
