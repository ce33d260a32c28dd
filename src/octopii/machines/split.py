"""Splits a state machine for a pre-copy: its *databases* are loaded ahead, and the *rest* travels whole.

SQLite reports each row that changes, so two programs can check that their databases stay equal. Any other class can
change unnoticed, even a typed one, and only its whole snapshot is sure to have every write.
"""

from octopii.machines.composite import (
    CompositeStateMachine,
    find_part,
    nested_snapshot,
    read_nested,
    restore_into,
    restore_other_parts,
)
from octopii.state_machine import SnapshotChunks, StateMachine, unwrap
from octopii.typed.parts import has_methods_of, inner_state_machines, is_plain_database


class SplitStateMachine:
    """A state machine in these two portions, until its next restore."""

    def __init__(self, state_machine: StateMachine) -> None:
        self._root = root = unwrap(state_machine)
        self._composite: CompositeStateMachine | None = None
        parts = {"": state_machine}
        if isinstance(root, CompositeStateMachine) and has_methods_of(root, CompositeStateMachine):
            inner = {prefix.removesuffix(":"): part for prefix, part in inner_state_machines(root).items()}
            if any(map(_is_database, inner.values())):
                self._composite = root
                parts = inner
        self._databases = {name: part for name, part in parts.items() if _is_database(part)}
        self._rest = {name: part for name, part in parts.items() if name not in self._databases}

    @property
    def layout(self) -> str:
        """What two programs need in common. A migration may only convert the rest."""
        fixed = {"": self._root} | self._databases if self._databases else {}
        return ascii((type(self._root).__name__, sorted((name, each.snapshot_version) for name, each in fixed.items())))

    def measure_rest(self, writer: str, version: int, data: memoryview) -> int | None:
        """Return the bytes of the rest in a snapshot of the class `writer`; None if that has a different layout."""
        if writer != type(self._root).__name__ or (self._databases and version != self._root.snapshot_version):
            return None
        saved = {"": (version, data)} if self._composite is None else read_nested(data)
        if any(name not in saved or saved[name][0] != each.snapshot_version for name, each in self._databases.items()):
            return None
        return len(data) - sum(len(saved[name][1]) for name in self._databases)

    def is_for_database(self, command: bytes) -> bool:
        """Whether a command goes to one of the databases."""
        if self._composite is None:
            return bool(self._databases)
        part = find_part(self._composite, command)
        return any(part is each for each in self._databases.values())

    def compact_databases(self) -> None:
        """Run their share of a compaction."""
        for each in self._databases.values():
            each.compact()

    def save_rest(self) -> SnapshotChunks:
        """Take a snapshot without the databases."""
        return SnapshotChunks(nested_snapshot(self._rest))

    def restore_rest(self, data: memoryview) -> None:
        """Restore what a program with the same layout has saved."""
        if self._composite is None:
            restore_into(self._rest, read_nested(data))
        else:
            restore_other_parts(self._composite, data, self._databases)


def _is_database(part: StateMachine) -> bool:
    return is_plain_database(unwrap(part))
