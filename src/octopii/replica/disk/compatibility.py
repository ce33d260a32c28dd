"""Whether a program can continue with the state in a data directory.

A data directory belongs to one state machine class. For typed state machines it also remembers the commands, because
every start applies the entries after the newest snapshot again.

Another class may *take over*: any class from an empty default, and a composite from one of its parts. It inherits a
snapshot (`machines/predecessors.py`), and must not apply the commands of its predecessor.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

import msgspec

from octopii.errors import ConfigError
from octopii.program import Program, ProgramRecord
from octopii.raft import Entry
from octopii.replica.apply.items import items_of
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.disk.identity import Identity
from octopii.replica.disk.programs import MAX_PROGRAMS, add_program, find_writer
from octopii.wire.entries import USER_BATCHES, ActivateVersion, CommandBatch

DEFAULT_CLASS = "KvStateMachine"
"""The state machine of a node whose user has chosen none."""

EMPTY_DEFAULT_BYTES = 24
"""The size of its snapshot while it has no keys."""

_TAKE_SNAPSHOT = "take a snapshot (octopii snapshot create --every-node), then start this one"


def check_compatible(
    program: Program, identity: Identity, *, directory: str, log: Iterable[Entry], active_version: int = 1
) -> None:
    """Raise `ConfigError` if the program cannot continue with the state in a data directory.

    `log` has the entries after the newest snapshot. It is only read if commands have changed. `active_version` is that
    of the commands in this snapshot.
    """
    require_same_class(program, identity, directory)
    missing = [] if program.commands is None else program.commands.missing(identity.commands)
    if missing and not _is_older(program, identity.programs, len(identity.programs) - 1):
        # A later program that lacks a command has probably renamed or removed it without saying so.
        raise _missing_command(program, missing[0], directory)
    if missing:  # going back is safe as long as the later commands have not been used
        log = _in_own_version(program, log, active_version, directory)
    if identity.programs and program.shapes is not None:
        _require_shapes(program, identity.programs, directory, log)
    elif program.commands is not None:
        _require_signatures(program, identity.commands, directory, log)


def programs_after_start(
    program: Program, identity: Identity, *, directory: str, log_index: int, log_term: int, snapshot_index: int
) -> tuple[ProgramRecord, ...]:
    """Return what to remember of the programs if this one starts with such a log. Raises `ConfigError` at the limit."""
    if program.shapes is None:
        return ()
    new = msgspec.structs.replace(program.shapes.record, log_index=log_index, log_term=log_term)
    programs = add_program(identity.programs if identity.cluster_id else (), new, snapshot_index=snapshot_index)
    if programs is None:
        raise ConfigError(
            f"{MAX_PROGRAMS} programs with different commands have written to the log in {directory} since its newest "
            f"snapshot, which is the limit; start the last one, {_TAKE_SNAPSHOT}",
            field="state_machine",
        )
    return programs


def require_same_class(program: Program, identity: Identity, directory: str) -> None:
    """Raise `ConfigError` if a directory belongs to a class with another name."""
    before = identity.state_machine
    known = {before, identity.renamed_to or before}
    if before and program.name and known.isdisjoint((program.name, program.renamed_from)):
        raise ConfigError(
            f"{directory} belongs to state machine {before}, not {program.name}; if you renamed the class, start with "
            f'--renamed-from {before} (renamed_from="{before}" when embedded); to run both, start a '
            f"CompositeStateMachine in which exactly one part is {before}; for a new cluster, give every node an empty "
            "data directory with --data-dir (data_dir when embedded)",
            field="state_machine",
        )


def takes_over(program: Program, identity: Identity) -> bool:
    """Whether the directory belongs to another class that this program may follow."""
    before = identity.state_machine
    return program.name not in ("", before) and (before == DEFAULT_CLASS or program.parts.count(before) == 1)


def check_takeover(
    program: Program,
    identity: Identity,
    *,
    directory: str,
    snapshot: SnapshotManifest | None,
    log: Iterable[Entry],
    is_alone: bool,
    is_named: bool,
) -> None:
    """Raise `ConfigError` if a program that `takes_over` would lose state, or differ from the other members.

    `is_named` says that the log names the active program, so that the members of a cluster switch together.
    """
    if reason := _find_takeover_obstacle(program, identity, snapshot, log, is_alone=is_alone, is_named=is_named):
        text = f"{directory} belongs to state machine {identity.state_machine}, not {program.name}, and {reason}"
        raise ConfigError(text, field="state_machine")


def _find_takeover_obstacle(
    program: Program,
    identity: Identity,
    snapshot: SnapshotManifest | None,
    log: Iterable[Entry],
    *,
    is_alone: bool,
    is_named: bool,
) -> str:
    """Return why a program must not take over, and what to do; empty if it may."""
    before = identity.state_machine
    is_part = before in program.parts
    is_renamed = program.renamed_from == before
    has_keys = (
        snapshot is not None and snapshot.state_machine in ("", before) and snapshot.state_size != EMPTY_DEFAULT_BYTES
    )
    if has_keys and not (is_part or is_renamed):
        # A class that follows the default begins with its own initial state, so these values would disappear.
        return (
            f"it has values that were stored with SET; to keep them, start a CompositeStateMachine in which one part "
            f"is {before}; to drop them, start {before}, DELETE them, and stop it cleanly"
        )
    if is_named and not is_alone:
        # The node stands by, runs no command of its predecessor, and gets the state in a deploy.
        return ""

    # From here on, the node restores its own snapshot and replays its own log.
    must_convert_snapshot = is_part or not has_keys  # only a renamed class reads it as it is
    if snapshot is not None and not snapshot.state_machine and must_convert_snapshot:
        # Without the name of the class that wrote the snapshot, the new class would take the snapshot for its own.
        return f"its snapshot does not name its class; start {before}, {_TAKE_SNAPSHOT}"
    if identity.renamed_to == program.name:
        # An earlier start of this class has passed these checks, and the commands in the log may be its own by now.
        return ""
    if any(True for entry in log for _ in _commands_of(entry)):
        return f"its log has commands that no snapshot includes; start {before}, {_TAKE_SNAPSHOT}"
    if not (is_alone or is_renamed):
        # No deploy makes the members change together, so two classes could apply the same commands. With
        # `renamed_from`, the user says that all members were stopped for the change.
        return (
            f"the other members may still run it; first run {before} on all members, with this release of Octopii and "
            f"without rolling_deploys=False, or stop all and start each with "
            f'--renamed-from {before} (renamed_from="{before}")'
        )
    return ""


def _is_older(program: Program, programs: Sequence[ProgramRecord], position: int) -> bool:
    """Whether this program is known to be older than the one at a position."""
    if program.shapes is None or not programs:
        return False
    own = program.shapes.record
    other = programs[position]
    if own.command_version < other.command_version:
        return True
    # Most edits leave the version as it is. Then the order in which the programs first ran here is all that tells.
    before = takewhile(lambda each: not each.has_same_commands(other), programs)
    return any(map(own.has_same_commands, before))


def _missing_command(program: Program, command: str, directory: str) -> ConfigError:
    assert program.commands is not None
    name = program.commands.name_in_class(command)
    return ConfigError(
        f"{program.name} has no command {command!r}, but the log in {directory} may contain it; if this program is "
        f'older than the data, start the later one; if you renamed the method, write @command(name="{name}"); if you '
        f'removed it, add "{name}" to removed_commands',
        field="state_machine",
    )


def _in_own_version(program: Program, log: Iterable[Entry], version: int, directory: str) -> Iterator[Entry]:
    """Yield the entries. Raises `ConfigError` if `version`, or one that they activate, is too high for the program."""
    for entry in log:
        version = max([version, *(item.version for item in items_of(entry) if type(item) is ActivateVersion)])
        if version > program.command_version:
            break
        yield entry
    if version > program.command_version:
        raise ConfigError(
            f"{program.name} is older than the data in {directory}: it has command_version {program.command_version}, "
            f"and the cluster has activated version {version}; start the later program",
            field="state_machine",
        )


def _require_shapes(program: Program, programs: Sequence[ProgramRecord], directory: str, log: Iterable[Entry]) -> None:
    """Raise `ConfigError` if the program would read a logged call differently from the program that has logged it."""
    own = program.shapes
    assert own is not None
    changes = [own.changes_since(each) for each in programs]
    if not any(changes):
        return  # the usual start does not read the log
    for entry in log:
        writer = find_writer(programs, entry)
        if not changes[writer]:
            continue
        for command in _commands_of(entry):
            found = own.incompatibility(command, changes[writer])
            if not found:
                continue
            is_older = _is_older(program, programs, writer)
            if is_older and found.may_be_older and own.reads_whole(command, programs[writer]):
                # The later program has logged this call, but an older caller has sent it. It has nothing that this
                # program would drop, so it does not prevent going back.
                continue
            remedy = _remedy_for_shapes(is_older=is_older, may_be_older=found.may_be_older)
            raise _cannot_apply(program, entry, directory, f"{found.text}; {remedy}")


def _remedy_for_shapes(*, is_older: bool, may_be_older: bool) -> str:
    if is_older:
        return f"this program is older than the data: start the later one; to go back, {_TAKE_SNAPSHOT}"
    if may_be_older:  # for example, a removed command looks the same as one that was not added yet
        return (
            "if this program is older than the data, start the later one; if you meant the change, start "
            f"the earlier program, {_TAKE_SNAPSHOT}"
        )
    return f"start the earlier program, {_TAKE_SNAPSHOT}"


def _require_signatures(
    program: Program, remembered: dict[str, list[str]], directory: str, log: Iterable[Entry]
) -> None:
    """Check the calls of release 1.0, which has recorded only the names of their parameters and types."""
    table = program.commands
    assert table is not None
    changed = table.changed(remembered)
    if not changed:
        return
    for entry in log:
        for command in _commands_of(entry):
            if found := table.incompatibility(command, changed):
                raise _cannot_apply(program, entry, directory, f"{found}; start the earlier program, {_TAKE_SNAPSHOT}")


def _cannot_apply(program: Program, entry: Entry, directory: str, reason: str) -> ConfigError:
    text = f"{program.name} cannot apply entry {entry.index} of the log in {directory}: {reason}"
    return ConfigError(text, field="state_machine")


def _commands_of(entry: Entry) -> Iterable[bytes]:
    for item in items_of(entry):
        if isinstance(item, CommandBatch) and type(item) in USER_BATCHES:
            yield from item.commands
