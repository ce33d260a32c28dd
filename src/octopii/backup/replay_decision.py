"""Decides whether a program may replay a history. Other code than the cluster's may lead to another state.

A history only collects the facts. A data directory and an archive record different ones, so each has its own rules.
"""

from collections.abc import Iterable, Sequence

import msgspec

from octopii.program import Program, ProgramName, describe_needed_packages

_RISK = "which may lead to another state"
_CONSEQUENCE = "acknowledged writes can change or be lost in this replay"


class DirectoryFacts(msgspec.Struct, frozen=True):
    """What a data directory knows about the commands after entry `start`."""

    start: int
    programs: set[ProgramName]
    """The programs that have applied them; the name of an unnamed one is empty."""
    code: str | None = None
    """The code that has taken `next_snapshot`; without that, the last code known to have served. None if unknown."""
    last_program: ProgramName = ProgramName()
    """The program as which that code has served. It only counts without `next_snapshot`."""
    next_snapshot: int = 0
    """The index of the snapshot up to which a trial has replayed the log; 0 if there was no trial."""
    differs: bool = False
    """Whether a trial replay has led to another state than that snapshot has."""
    package_lists: Sequence[dict[str, str]] = ()
    """The lists of packages that it has, of any programs."""


class ArchiveFacts(msgspec.Struct, frozen=True):
    """What an archive knows about the commands after entry `start`."""

    start: int
    codes: dict[ProgramName, set[str]]
    """The code of each program that has applied them; "" for unknown code."""
    has_several_seeds: bool = False
    package_lists: Sequence[dict[str, str]] = ()
    """The lists of packages that it has, of any programs."""


ReplayFacts = DirectoryFacts | ArchiveFacts


class Decision(msgspec.Struct, frozen=True):
    """Why the replay is refused, or why it is in doubt. Without either, the program may replay."""

    error: str = ""
    warning: str = ""


def decide(facts: ReplayFacts, program: Program) -> Decision:
    """Refuse code that is known to differ, unless a trial speaks for it. Warn unless it is known to be the same."""
    decision = _decide_archive(facts, program) if isinstance(facts, ArchiveFacts) else _decide_directory(facts, program)
    return Decision(warning=f"{decision.warning}; {_CONSEQUENCE}") if decision.warning else decision


def programs_with_other_code(names: Iterable[ProgramName], program: Program) -> list[ProgramName]:
    """Return the names that contain the hash of other code than this program has."""
    return sorted(each for each in names if each.code and each.code not in program.codes)


def _decide_directory(facts: DirectoryFacts, program: Program) -> Decision:
    if not facts.programs:
        return Decision()  # the replay runs none of the user's commands
    if others := programs_with_other_code(facts.programs, program):
        text = f"the log has commands of program {others[0]} after entry {facts.start}, but this is code {program.code}"
        return Decision(error=f"{text}, {_RISK}")

    doubts = _describe_other_environments(facts.programs, facts, program)
    if facts.differs:
        # Even the same code can lead to another state, for example with other packages. The doubts may name the cause.
        text = f"this code does not lead to the state and results that the node had at entry {facts.next_snapshot}"
        return Decision(error="; ".join([text, *doubts]))
    names_tell_code = all(each.code for each in facts.programs)
    if not names_tell_code:
        decide_by_node = _decide_after_trial if facts.next_snapshot else _decide_without_trial
        by_node = decide_by_node(facts, program)
        if by_node.error:
            return by_node
        doubts.append(by_node.warning)
    return Decision(warning="; ".join(filter(None, doubts)))


def _describe_other_environments(names: Iterable[ProgramName], facts: ReplayFacts, program: Program) -> list[str]:
    """Return a doubt for each program with this code, but with other packages or another Python or SQLite."""
    doubts = []
    for name in sorted(names):
        own = ProgramName.from_program(program, name.code)
        if name.code and not name.stands_for(own):
            text = f"program {name} has applied the entries after {facts.start}, but this is {own}, {_RISK}"
            packages = name.find_packages(facts.package_lists)
            if packages and (needed := describe_needed_packages(packages, program.packages)):
                text += f"; that program needs {needed}"
            elif name.packages not in ("", own.packages):  # release 1.3 has stored no list
                digest = name.packages.removeprefix("-")
                text += f'; look for "packages {digest}" in the log output of a node, and install those versions'
            doubts.append(text)
    return doubts


def _decide_after_trial(facts: DirectoryFacts, program: Program) -> Decision:
    """Go by the code that has taken the next snapshot, whose state a trial has reached."""
    if not (program.code and facts.code):
        return _warn_of_unknown_code(facts)
    if facts.code in program.codes:
        return Decision()
    # The trial has only compared the end. The state that is wanted lies before that, and a later command may have
    # overwritten a difference.
    trial = f"both lead to the same state at entry {facts.next_snapshot}, but may differ before it"
    return Decision(warning=f"{_describe_other_code(facts, program)}; {trial}")


def _decide_without_trial(facts: DirectoryFacts, program: Program) -> Decision:
    """Go by the recorded code, usually the last to serve. It has applied only the commands of its own program."""
    is_last_code = facts.code in (program.code, *program.codes)
    chosen_names = {each for each in facts.programs if each.base and not each.code}
    others = chosen_names - {facts.last_program}
    if others and is_last_code and facts.last_program.base:
        # The user has given this code one name, and the log has commands under another, so those are of other code.
        text = f"the log has commands of program {min(others)}, but this is the code of {facts.last_program}"
        return Decision(error=f"{text}, {_RISK}")
    if others == facts.programs:
        # The last code has applied none of the commands, so a program that differs from it may be just the right one.
        return _warn_of_unknown_code(facts)
    if not (program.code and facts.code):
        return _warn_of_unknown_code(facts)
    if is_last_code:
        return Decision()
    return Decision(error=f"{_describe_other_code(facts, program)}, {_RISK}")


def _warn_of_unknown_code(facts: DirectoryFacts) -> Decision:
    text = f"it is not known whether this code has applied the entries after {facts.start}"
    return Decision(warning=f"{text}; other code may have led to another state")


def _describe_other_code(facts: DirectoryFacts, program: Program) -> str:
    return f"code {facts.code} has applied the entries after {facts.start}, but this is code {program.code}"


def _decide_archive(facts: ArchiveFacts, program: Program) -> Decision:
    """A generation has no later snapshot for a trial, so any code that is known to differ is refused."""
    entries = f"the commands after entry {facts.start}"
    doubts = []
    for name, codes in sorted(facts.codes.items()):
        if program.code and (others := sorted(codes - {*program.codes, ""})):
            needed = _describe_program(name, others[0])
            return Decision(error=f"{entries} need {needed}, but this is code {program.code}, {_RISK}")
        if not program.code or "" in codes:
            doubts.append(f"it is not known whether this code has applied {entries}")
        else:
            doubts += _describe_other_environments([name], facts, program)
    if facts.has_several_seeds:
        doubts.append(f"members with different hash seeds have applied {entries}")
    return Decision(warning="; ".join(doubts))


def _describe_program(name: ProgramName, code: str) -> str:
    if not name.base:
        return f"code {code}"
    return f"program {name}" if name.code else f"program {name}, code {code}"
