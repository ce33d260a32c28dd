"""What the leader does next about the active program. It is a pure function of what the members have reported."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

import msgspec

from octopii.program import ProgramName
from octopii.replica.apply.gate import ActiveProgram, Precopy
from octopii.replica.apply.write_digests import MAX_NAMED_FIELDS, field_names
from octopii.replica.deploy.phases import Phase
from octopii.wire.entries import NameProgram, RenameProgram, SetHold, SetPrecopy, SwitchProgram
from octopii.wire.peer_messages import DeployStatus


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What a leader knows once it has applied an entry of its own term."""

    leader: int
    term: int
    active: ActiveProgram
    voters: frozenset[int]
    members: frozenset[int]
    reports: Mapping[int, DeployStatus]
    """Of the leader, and of the connected members that apply the log; from this term, and about this active program."""
    applied: int
    is_new: bool = False
    """Whether no command of the user has run since the cluster was created or restored."""
    excused: frozenset[int] = frozenset()
    """The members without which a new cluster may name its program."""
    may_rename: bool = False
    """Whether the name of the active program may get the digest of its packages."""
    is_at_end: bool = True
    """Whether the leader has applied its whole log."""
    members_changed_at: int = 0
    """A member that has left may have answered any entry before this one."""
    may_hold: bool = True
    """False if the switch to the program of the majority has failed, and none of its members has restarted since."""
    may_release: bool = True
    """False while the state that the active program has inherited is in no snapshot."""
    is_late: bool = False
    """Whether the standbys have had enough time to load the state."""
    awaits_absent: bool = True
    """False once the leader has waited long enough for absent members."""
    precopy: Precopy = Precopy()
    phase: Phase | None = None
    """That of the pre-copy for the `next_program`; None without one, and during a hold."""
    is_taking_snapshot: bool = False


class HandOver(msgspec.Struct, frozen=True):
    """One of these voters has to lead."""

    voters: frozenset[int]


class GiveUp(msgspec.Struct, frozen=True):
    """The switch to a program has failed."""

    program: str
    reason: str


class NoState(msgspec.Struct, frozen=True):
    """No voter has the state, so the cluster waits for an operator."""


Decision = NameProgram | SetPrecopy | SetHold | SwitchProgram | HandOver | GiveUp | NoState | None


def majority_program(reports: Mapping[int, DeployStatus], voters: frozenset[int]) -> str:
    """Return the program that most voters run; empty if there is none."""
    counts = Counter(report.program for member, report in reports.items() if member in voters)
    return next((program for program, count in counts.items() if 2 * count > len(voters)), "")


def decide(facts: Facts) -> Decision:
    """Return the next step; None if there is nothing to do but wait for reports."""
    assert facts.leader in facts.reports, "a leader has its own report"
    if not facts.active.name:
        return _name(facts)
    if facts.reports[facts.leader].is_standby:
        return _decide_as_standby(facts)
    return _rename(facts) or _decide_as_active(facts)


def _name(facts: Facts) -> NameProgram | None:
    """Name the first program of a cluster, once that cannot disown anything that a member has answered."""
    program = majority_program(facts.reports, facts.voters)
    if not program or not all(each.wants_name for each in facts.reports.values()):
        return None
    absent = facts.members - facts.reports.keys()
    # A minority with other code may have acknowledged another effect of a command, so all members have to agree.
    all_agree = not absent and all(each.program == program for each in facts.reports.values())
    # Before the first command, a majority will do. Entries that the leader has not applied may have that command.
    is_first = facts.is_new and facts.is_at_end and absent <= facts.excused
    return NameProgram(program) if all_agree or is_first else None


def _rename(facts: Facts) -> RenameProgram | None:
    """Add the packages to the name once all members answer with the same ones."""
    active = facts.active
    packages = facts.reports[facts.leader].packages
    if not (facts.may_rename and packages) or active.held_at or ProgramName.parse(active.name).packages:
        return None
    same = {member for member, each in facts.reports.items() if each.packages == packages and not each.is_standby}
    renamed = ProgramName.from_report(active.name, packages)
    return RenameProgram(str(renamed), active.name) if same >= facts.members else None


def next_program(facts: Facts) -> str:
    """Return the program to switch to, because most voters have loaded the state with it; empty if there is none."""
    loaded = {member: each for member, each in facts.reports.items() if each.has_loaded}
    program = majority_program(loaded, facts.voters) if facts.may_hold else ""
    return "" if program == facts.active.name else program


def _decide_as_active(facts: Facts) -> Decision:
    """The leader has the state. It pre-copies and holds the commands, and the next program inherits all of them."""
    active = facts.active
    precopy = facts.precopy
    program = next_program(facts)
    if facts.phase is Phase.DUE:
        return SetPrecopy(active.since, precopy.began_at, program)
    if facts.phase in (Phase.LOADING, Phase.CATCHING_UP):
        return None  # commands go on until the standbys have little left to do
    if facts.phase is not None and precopy.term == facts.term and facts.is_taking_snapshot:
        return None  # the hold would take a second snapshot of the classes beside it
    if facts.phase is None and precopy.program and facts.is_late:
        # The standbys have not come back, or wait in vain for the last record.
        return SetPrecopy(active.since, precopy.began_at, "")

    if program != active.held_for:
        # With a program, this begins its hold. Without one, it ends the hold: the switch is done, has failed, or has
        # lost its majority. No command may build on an inherited state that a crash of this leader would lose.
        return SetHold(active.since, active.held_at, program) if facts.may_release else None
    if not program:
        return None
    return _switch(facts, program, base=active.held_at)


def _decide_as_standby(facts: Facts) -> Decision:
    """The leader serves nobody. Of the states that the cluster could continue with, the first of these wins.

    1. That of a voter with the active program, which has every command.
    2. A state that voters with the next program have loaded, and that has every command that anybody has answered.
    3. A replay of the log by other code, for which a voter vouches. That can change acknowledged results.
    """
    with_state = _voters_where(facts, lambda report: report.has_state)
    if with_state:
        if facts.reports[facts.leader].has_state:
            return None  # it is about to serve; see `roles.py`
        serving = with_state & _voters_where(facts, lambda report: not report.is_standby)
        return HandOver(serving or with_state)
    if not facts.is_at_end:
        return None  # the rest of the log may have further commands, or a switch

    program = majority_program(facts.reports, facts.voters)
    base = _last_answered(facts)
    # If most voters run the active program again, there is nothing to switch to.
    sources = _prepared(facts, program, base) if program != facts.active.name else {}
    if facts.leader in sources:
        return _switch(facts, program, base=base)  # the others fetch the leader's snapshot
    if sources:
        return HandOver(frozenset(sources))  # standbys fetch a snapshot only from the leader

    if facts.awaits_absent and not facts.reports.keys() >= facts.members:
        return None  # an absent member may bring the state, or promise that it has answered no later command
    return _fall_back_on_replay(facts)


def _fall_back_on_replay(facts: Facts) -> SwitchProgram | HandOver | NoState:
    """Continue with a replay for which a voter vouches. Only that voter has this state, so it has to lead."""
    own = facts.reports[facts.leader]
    if own.vouches:
        active = facts.active
        return SwitchProgram(active.since, active.held_at, facts.term, own.program, facts.applied, source=facts.leader)
    vouching = _voters_where(facts, lambda report: report.vouches)
    return HandOver(vouching) if vouching else NoState()


def _voters_where(facts: Facts, condition: Callable[[DeployStatus], bool]) -> frozenset[int]:
    return frozenset(member for member, report in facts.reports.items() if member in facts.voters and condition(report))


def _last_answered(facts: Facts) -> int:
    """Return an entry after which no member has answered a call, or will. A switch cancels the later commands.

    Learners answer calls too. A member that is absent, or can promise nothing, may have answered the whole log.
    """
    bounds = [facts.active.since, facts.members_changed_at]
    for member in facts.members:
        report = facts.reports.get(member)
        bounds.append(facts.applied if report is None or report.answered is None else report.answered)
    return min(max(bounds), facts.applied)


def _prepared(facts: Facts, program: str, base: int) -> dict[int, DeployStatus]:
    """Return the voters with this program whose state has all commands up to an entry."""
    return {
        member: each
        for member, each in facts.reports.items()
        if member in facts.voters and each.program == program and each.covered >= base
    }


def _switch(facts: Facts, program: str, *, base: int) -> SwitchProgram | GiveUp | None:
    """Switch once most voters have loaded the state at entry `base` with the same result.

    Each standby runs the migrations itself, so the results can differ. That of the majority wins: the switch has its
    hashes, and a member with other hashes needs a new snapshot.
    """
    prepared = list(_prepared(facts, program, base).values())
    for each in prepared:
        agreeing = sum(other.hashes == each.hashes for other in prepared)
        if 2 * agreeing > len(facts.voters):
            return SwitchProgram(facts.active.since, facts.active.held_at, facts.term, program, base, each.hashes)

    with_program = _voters_where(facts, lambda report: report.program == program)
    if len(prepared) < len(with_program):  # a voter that is still loading may complete a majority
        return GiveUp(program, "its members have not loaded the state in time") if facts.is_late else None
    fields = ", ".join(map(repr, _differing_fields(each.hashes for each in prepared)[:MAX_NAMED_FIELDS]))
    return GiveUp(
        program,
        f"its members have loaded the same state with different values in {fields}; a migration and a default may "
        "depend only on the state",
    )


def _differing_fields(hashes: Iterable[dict[str, int]]) -> list[str]:
    first, *others = hashes
    return field_names(key for other in others for key in first.keys() | other if first.get(key) != other.get(key))
