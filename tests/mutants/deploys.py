"""Bugs of rolling deploys: answers of the wrong program, cancelled answers, and rollouts that never end."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from octopii.replica.apply.work import QueryWork
from octopii.replica.deploy.decision import HandOver
from octopii.replica.deploy.roles import Role
from octopii.wire.entries import SetHold, SwitchProgram
from octopii.wire.peer_messages import DeployStatus
from octopii.wire.requests import Consistency, QueryReply
from tests.mutants.loading import load_tests
from tests.mutants.planting import Build, Check, Mutant
from tests.mutants.replica import tests_of

DECISION_TESTS = load_tests("replica/deploy/test_decision.py")
GATE_TESTS = load_tests("replica/deploy/test_gate.py")
NO_ACTIVE_VOTER_TESTS = load_tests("replica/deploy/test_no_active_voter.py")
PROMISES_TESTS = load_tests("replica/deploy/test_promises.py")
ROLLOUT_TESTS = load_tests("replica/deploy/test_rollout.py")

Function = Callable[..., Any]


def run_foreign_commands(right: Function) -> Function:
    """A standby runs the commands of the active program, and takes the result for its state."""
    return lambda gate, index: right(gate, index) if gate.local is None else not gate.standing.active.held_at


def run_held_commands(right: Function) -> Function:
    """The active members go on with commands while the standbys load the state."""
    return lambda gate, index: (gate.standing.has_state and bool(gate.standing.active.held_at)) or right(gate, index)


def cross_with_any_state(right: Function) -> Function:
    """A member that has missed commands serves after the switch."""
    return lambda gate, item: right(gate, replace(item, base=0))


def cross_with_any_hashes(right: Function) -> Function:
    """A member serves although it has made something else of the snapshot than the majority."""
    return lambda gate, item: right(gate, replace(item, hashes=gate.standing.hashes))


def apply_stale(kind: type) -> Build:
    """An item counts although the program or the hold has changed since it was decided."""

    def build(right: Function) -> Function:
        def wrong(gate: Any, item: Any, *arguments: int) -> None:
            active = gate.standing.active
            is_hit = isinstance(item, kind)
            right(gate, replace(item, since=active.since, held_at=active.held_at) if is_hit else item, *arguments)

        return wrong

    return build


def apply_in_any_term(right: Function) -> Function:
    """The switch of a former leader counts."""
    return lambda gate, item, index, term, *rest: right(gate, item, index, getattr(item, "term", term), *rest)


def serve_as_standby(right: Function) -> Function:
    """A standby answers stale reads from its own state."""

    def wrong(replica: Any, origin: Any, request: Any, *arguments: Any) -> None:
        if replica.availability.standby is not None and getattr(request, "consistency", None) is Consistency.STALE:
            queries = replica.simulated.applier.queries
            results = queries.query(QueryWork(0, list(request.commands))).results
            replica.outbox.reply(origin, QueryReply(request_id=request.request_id, results=results))
        else:
            right(replica, origin, request, *arguments)

    return wrong


def reply_as_standby(right: Function) -> Function:
    """A query that was accepted before the switch gets a result from the state after it."""

    def wrong(queries: Any, result: Any) -> None:
        availability = queries._node.availability
        unconfirmed, availability.unconfirmed = availability.unconfirmed, None
        right(queries, result)
        availability.unconfirmed = unconfirmed

    return wrong


def switch_with_any_hashes(right: Function) -> Function:
    """The leader does not compare what the standbys have loaded."""
    return lambda facts, program, base: {
        member: replace(each, hashes={}) for member, each in right(facts, program, base).items()
    }


def forget_absent_members(right: Function) -> Function:
    """Only connected members may have answered."""
    return lambda facts: right(replace(facts, members=frozenset(facts.reports)))


def forget_removed_members(right: Function) -> Function:
    """Only present members may have answered."""
    return lambda facts: right(replace(facts, members_changed_at=0))


def promise_after_a_kill(right: Any) -> Any:
    """A member that was killed says that it has answered nothing after its snapshot."""

    def wrong(standby: Any) -> int:
        newest = standby._node.directory.snapshots.newest
        return right.fget(standby) or (newest.index if newest is not None else 0)

    return property(wrong)


def forget_the_promise(right: Function) -> Function:
    """A standby that is restarted with the active program serves at once."""

    def wrong(standby: Any, core: Any, *arguments: Any) -> None:
        right(standby, core, *arguments)
        standby.role = Role.SERVING
        core.node.availability.set_standby(None)

    return wrong


def follow_any_leader(right: Function) -> Function:
    """A former standby serves under a leader that stands by."""
    return lambda standby, leader: right(standby, leader and DeployStatus())


def count_any_term(right: Function) -> Function:
    """A report from an earlier term counts."""
    return lambda group: {
        member: each for member, each in group.reports.items() if each.since == group.standby.standing.active.since
    }


def keep_leading(right: Function) -> Function:
    """A standby that has won an election stays the leader."""
    return lambda facts: None if isinstance(decision := right(facts), HandOver) else decision


_GATE = "octopii.replica.apply.gate:ProgramGate"
_DECISION = "octopii.replica.deploy.decision"
_STANDBY = "octopii.replica.deploy.standby:Standby"

_TABLE: list[tuple[str, str, Build, str]] = [
    ("a standby runs foreign commands", f"{_GATE}.admits", run_foreign_commands, "a_migration_sees_all"),
    ("no hold", f"{_GATE}.admits", run_held_commands, "no_command_runs"),
    ("a late member crosses the switch", f"{_GATE}._may_cross", cross_with_any_state, "only_the_agreed"),
    ("other hashes cross the switch", f"{_GATE}._may_cross", cross_with_any_hashes, "only_the_agreed"),
    ("a stale hold counts", f"{_GATE}.apply", apply_stale(SetHold), "an_item_from_another"),
    ("a stale switch counts", f"{_GATE}.apply", apply_stale(SwitchProgram), "an_item_from_another"),
    ("a switch counts in any term", f"{_GATE}.apply", apply_in_any_term, "an_item_from_another"),
    (
        "a replay of cancelled commands counts", f"{_GATE}.apply",
        lambda right: lambda gate, item, index, term, last_command=0: right(gate, item, index, term), "a_replay_that",
    ),
    ("a standby answers", "octopii.replica.replica:Replica.request", serve_as_standby, "a_former_standby"),
    (
        "a query is answered after the switch", "octopii.replica.calls.reads:QueryQueue.on_result", reply_as_standby,
        "a_query_that_waits",
    ),
    ("a switch despite different hashes", f"{_DECISION}:_prepared", switch_with_any_hashes, "a_random_migration"),
    ("the base ignores an absent member", f"{_DECISION}:_last_answered", forget_absent_members, "the_decision"),
    ("the base ignores a removed member", f"{_DECISION}:_last_answered", forget_removed_members, "a_removed_member"),
    ("the base ignores a killed member", f"{_STANDBY}.answered", promise_after_a_kill, "a_killed_member"),
    ("a restart ends a promise", f"{_STANDBY}.__init__", forget_the_promise, "a_former_standby"),
    ("any leader ends a promise", f"{_STANDBY}.step", follow_any_leader, "a_promise_holds"),
    (
        "a promise before it is on disk", "octopii.replica.integrity.checkpointer:Checkpointer.is_durable",
        lambda right: property(lambda checkpointer: True), "a_promise_is_reported",
    ),
    (
        "reports of other terms count", "octopii.replica.deploy.group:DeployGroup._current_reports", count_any_term,
        "a_promise_from_an_earlier",
    ),
    (
        "a standby is always ready", "octopii.replica.deploy.progress:DeployProgress.missing",
        lambda right: lambda progress, reports: None, "a_third_program",
    ),
    ("a standby keeps leading", f"{_DECISION}:decide", keep_leading, "a_standby_that_wins"),
]  # fmt: skip
"""Name, target, bug, and the beginning of the name of the test that has to fail."""

MUTANTS = [Mutant(name, 27, target, build, profile="rollouts") for name, target, build, _ in _TABLE]


def families(mutant: Mutant) -> dict[str, dict[str, Check]]:
    """Return the checks that have to catch a mutant."""
    (test,) = (test for name, _, _, test in _TABLE if name == mutant.name)
    modules = DECISION_TESTS, GATE_TESTS, NO_ACTIVE_VOTER_TESTS, PROMISES_TESTS, ROLLOUT_TESTS
    return {"named": {name: each for one in modules for name, each in tests_of(one).items() if name.startswith(test)}}
