"""Saves and restores only the typed fields of a state machine, so that showing them need not copy a database.

No `snapshot` of a composite, a wrapper or a user's class runs here, because it may keep what it has saved.
"""

from typing import TypeAlias

from octopii.machine_api.database import FIELDS, class_database_of
from octopii.machines.composite import NestedSnapshot, nested_snapshot, read_nested
from octopii.state_machine import StateMachine, find_parts, unwrap
from octopii.typed.machine import state_types
from octopii.typed.parts import routed_parts

SavedParts: TypeAlias = dict[str, tuple[int, memoryview]]
"""The version and the snapshot of each typed part, by a name that only the same part of the same class has."""


def _typed_parts(state_machine: StateMachine) -> dict[str, tuple[str, StateMachine]]:
    """Return the place of each typed part, and the part. `find_parts` would set the clocks of a running node again."""
    root = unwrap(state_machine)
    typed = [(place, part) for place, part in routed_parts(state_machine) if state_types(part)]
    return {
        f"{type(root).__name__}/{root.snapshot_version}/{place}{type(part).__name__}": (place, part)
        for place, part in typed
    }


def _fields(state_machine: StateMachine) -> dict[str, StateMachine]:
    """Return what saves and restores the fields of each typed part."""
    return {
        name: part if (database := class_database_of(part)) is None else database.fields()
        for name, (_, part) in _typed_parts(state_machine).items()
    }


def can_restore_fields(state_machine: StateMachine) -> bool:
    """Whether these functions reach all its typed parts. They miss shards, and parts of a hand-written composite."""
    return len(_typed_parts(state_machine)) == sum(bool(state_types(part)) for _, part in find_parts(state_machine))


def save_fields(state_machine: StateMachine) -> NestedSnapshot:
    """Return a frozen view of the fields, from which `read_nested` makes `SavedParts`."""
    return nested_snapshot(_fields(state_machine))


def find_fields(state_machine: StateMachine, snapshot: memoryview) -> SavedParts:
    """Return the fields in a whole snapshot that the same code has written.

    Raises `ValueError` if they are within anything but composites.
    """
    found: SavedParts = {}
    for name, (place, part) in _typed_parts(state_machine).items():
        saved = (state_machine.snapshot_version, snapshot)
        for step in place.split(":")[:-1] + ([] if class_database_of(part) is None else [FIELDS]):
            inner = read_nested(saved[1])
            if step not in inner:
                raise ValueError(f"the snapshot has no part {step!a}")
            saved = inner[step]
        found[name] = saved
    return found


def restore_fields(state_machine: StateMachine, saved: SavedParts) -> None:
    """Give a new state machine its fields. Raises `ValueError` if they would need a migration, or do not fit."""
    fields = _fields(state_machine)
    versions = {name: version for name, (version, _) in saved.items()}
    if versions != {name: each.snapshot_version for name, each in fields.items()}:
        raise ValueError("the fields are those of other classes, or of other versions")
    for name, (_, data) in saved.items():
        fields[name].restore(data)
