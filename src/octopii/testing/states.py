"""What the checks compare to decide whether two state machines have the same state."""

from octopii.machine_api.database import class_database_of
from octopii.state_machine import SnapshotChunks, StateMachine, snapshot_advice
from octopii.typed.parts import routed_parts


def comparable_state(state_machine: StateMachine) -> bytes:
    """Return the snapshot, but for a class with tables its rows in place of their file.

    Where a row lies in the file depends on when that member has restored a snapshot or returned its free pages.
    """
    parts = [part for _, part in routed_parts(state_machine)]
    if not any(map(class_database_of, parts)):
        return _snapshot(state_machine)
    return b"".join(map(_comparable_part, parts))


def _comparable_part(part: StateMachine) -> bytes:
    if (database := class_database_of(part)) is not None:
        return database.dump_rows() + _snapshot(database.fields())
    return _snapshot(part)


def _snapshot(state_machine: StateMachine) -> bytes:
    try:
        return bytes(SnapshotChunks(state_machine.snapshot()))
    except Exception as error:
        if advice := snapshot_advice(error):
            error.add_note(advice.strip())
        raise
