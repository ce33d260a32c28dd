"""The leader's rules, as a table."""

import pytest
from msgspec.structs import replace

from octopii.replica.apply.gate import ActiveProgram, Precopy
from octopii.replica.deploy.decision import Facts, GiveUp, HandOver, NoState, decide
from octopii.replica.deploy.phases import Phase
from octopii.wire.entries import NameProgram, RenameProgram, SetHold, SetPrecopy, SwitchProgram
from octopii.wire.peer_messages import DeployStatus

NONE, RUNNING = ActiveProgram(), ActiveProgram("a", 5)
HELD, SWITCHED = ActiveProgram("a", 5, 30, "b"), ActiveProgram("a", 5, 5, "a")
A = DeployStatus(program="a", wants_name=True, has_state=True)


def standby(program="b", **fields):
    return DeployStatus(program=program, is_standby=True, **{"has_loaded": True} | fields)


def stopped(index, program="b", **fields):
    """The report after a clean stop at this entry."""
    return standby(program, covered=index, answered=index, **fields)


def case(name, active, reports, expected, **facts):
    """Node 1 leads in term 7 and has applied entry 40. Nodes 1 to 3 vote; a further one is a learner."""
    present = {member: each for member, each in enumerate(reports, start=1) if each is not None}
    members = frozenset(range(1, len(reports) + 1))
    facts = Facts(
        leader=1, term=7, active=active, voters=frozenset({1, 2, 3}), members=members, reports=present, applied=40,
        **facts,
    )  # fmt: skip
    return pytest.param(facts, expected, id=name)


def switch(base, held_at=0, **fields):
    return SwitchProgram(5, held_at, 7, "b", base, **fields)


def to(*voters):
    return HandOver(frozenset(voters))


B, READY, KILLED = standby(), standby(covered=30), standby(covered=20)
X, Y = (standby(covered=30, hashes={"orders": value}) for value in (1, 2))
P, Q = replace(A, packages="-pkg00000001"), replace(A, packages="-pkg00000002")
NEW = {"is_new": True, "excused": frozenset({3})}
COPYING = {"precopy": Precopy("b", 25, 7)}
COPIED = COPYING | {"phase": Phase.CAUGHT_UP}

CASES = [
    case("all agree on a name", NONE, [A, A, A], NameProgram("a")),
    case("no name without a learner", NONE, [A, A, A, None], None),
    case("no name with other code", NONE, [A, A, replace(A, program="b")], None),
    case("no name against a setting", NONE, [A, A, replace(A, wants_name=False)], None),
    case("a new cluster names its majority", NONE, [A, A, replace(A, program="b")], NameProgram("a"), is_new=True),
    case("it waits for an unknown member", NONE, [A, A, None], None, is_new=True),
    case("but not for an excused one", NONE, [A, A, None], NameProgram("a"), **NEW),
    case("unless its log may have commands", NONE, [A, A, None], None, is_at_end=False, **NEW),
    case("equal packages join the name", RUNNING, [P, P, P], RenameProgram("a-pkg00000001", "a"), may_rename=True),
    case("not before the cluster version", RUNNING, [P, P, P], None),
    case("not while they differ", RUNNING, [P, P, Q], None, may_rename=True),
    case("not without a member", RUNNING, [P, P, P, None], None, may_rename=True),
    case("not beside a standby", RUNNING, [P, P, standby(packages="-pkg00000001")], None, may_rename=True),
    case("not during a hold", SWITCHED, [P, P, P], SetHold(5, 5, ""), may_rename=True),
    case(
        "and only once",
        ActiveProgram("a-pkg00000001", 5),
        [replace(P, program="a-pkg00000001")] * 3,
        None,
        may_rename=True,
    ),
    case("a minority stands by", RUNNING, [A, A, B], None),
    case("learners do not count", RUNNING, [A, A, B, B, B], None),
    case("three programs", RUNNING, [A, B, standby("c")], None),
    case("a standby has not loaded", RUNNING, [A, B, standby(has_loaded=False)], None),
    case("a majority gets a hold", RUNNING, [A, B, B], SetHold(5, 0, "b")),
    case("no hold after a failure", RUNNING, [A, B, B], None, may_hold=False),
    case("a pre-copy comes first", RUNNING, [A, B, B], SetPrecopy(5, 0, "b"), phase=Phase.DUE),
    case("commands go on during it", RUNNING, [A, B, B], None, phase=Phase.LOADING, **COPYING),
    case("the hold follows it", RUNNING, [A, B, B], SetHold(5, 0, "b"), **COPIED),
    case("but not beside a snapshot", RUNNING, [A, B, B], None, is_taking_snapshot=True, **COPIED),
    case("its standbys are awaited", RUNNING, [A, B, None], None, **COPYING),
    case("until they are late", RUNNING, [A, B, None], SetPrecopy(5, 25, ""), is_late=True, **COPYING),
    case("one has the state", HELD, [A, READY, KILLED], None),
    case("a majority has the state", HELD, [A, READY, READY], switch(30, 30)),
    case("equal hashes", HELD, [A, X, X], switch(30, 30, hashes=X.hashes)),
    case("different hashes", HELD, [A, X, Y], GiveUp),
    case("too late", HELD, [A, READY, B], GiveUp, is_late=True),
    case("the majority is lost", HELD, [A, READY, None], SetHold(5, 30, "")),
    case("the new leader ends the hold", SWITCHED, [A, A, B], SetHold(5, 5, "")),
    case("but not before a snapshot", SWITCHED, [A, A, B], None, may_release=False),
    case("a standby hands over", RUNNING, [B, B, A], to(3)),
    case("to one that serves", RUNNING, [B, standby("a", has_state=True), A], to(3)),
    case("a standby with the state stays", RUNNING, [standby("a", has_state=True), B, B], None),
    case("all have stopped cleanly", RUNNING, [stopped(20), stopped(20), stopped(10)], switch(20)),
    case("no switch to the active program", RUNNING, [stopped(20, "a")] * 3, NoState()),
    case("the log is not applied", RUNNING, [stopped(20)] * 3, None, is_at_end=False),
    case("the others fetch first", RUNNING, [stopped(20), stopped(10), stopped(10)], None),
    case("but not for ever", RUNNING, [stopped(20), stopped(10), stopped(10)], GiveUp, is_late=True),
    case("the last to stop leads", RUNNING, [stopped(10), stopped(20), stopped(10)], to(2)),
    case("an absent member is awaited", RUNNING, [stopped(20), stopped(20), None], None),
    case("it may have answered all", RUNNING, [stopped(20), stopped(20), None], NoState(), awaits_absent=False),
    case("so may a killed one", RUNNING, [stopped(20), stopped(20), KILLED], NoState()),
    case("and a learner", RUNNING, [*[stopped(20)] * 3, A], NoState()),
    case("and a removed one", RUNNING, [stopped(20)] * 3, NoState(), members_changed_at=25),
    case("unless no command follows", RUNNING, [standby(covered=40), standby(covered=40), None], switch(40)),
    case("the leader vouches", RUNNING, [standby(vouches=True), B, B], switch(40, source=1)),
    case("another one vouches", RUNNING, [B, standby(vouches=True), B], to(2)),
    case("nobody vouches beside the state", RUNNING, [standby(vouches=True), B, A], to(3)),
]


@pytest.mark.parametrize(("facts", "expected"), CASES)
def test_the_decision(facts, expected):
    """Each situation leads to the step that its row names."""
    decision = decide(facts)
    assert isinstance(decision, GiveUp) if expected is GiveUp else decision == expected
