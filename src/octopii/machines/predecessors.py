"""Lets a state machine take over from one of another class: from the default, or from one of its own parts.

An empty `KvStateMachine` is what a node has if its user has chosen none, so any class may follow it, with its initial
state. A composite may follow the class of one of its parts, which then inherits the snapshot.
"""

from octopii.machines.composite import CompositeStateMachine, adopt_snapshot
from octopii.machines.kv import KvStateMachine
from octopii.state_machine import SnapshotChunks, StateMachine, restore_snapshot, unwrap


def restore_from_other_class(
    state_machine: StateMachine, *, writer: str, version: int, data: memoryview, is_initial: bool, is_standby: bool
) -> bool:
    """Restore a snapshot of the class `writer`, which is empty if it is unknown. Raises what `restore` raises.

    `is_initial` says that nothing has changed the state machine since it was created. Returns whether that still holds.
    `is_standby` says that the snapshot is of another program, so no check at the start may have seen it.
    """
    inner = unwrap(state_machine)
    name, follows_default = (
        type(inner).__name__,
        writer == KvStateMachine.__name__ and not isinstance(inner, KvStateMachine),
    )
    if follows_default and data == bytes(SnapshotChunks(KvStateMachine().snapshot())):
        if is_initial:
            return True
        raise ValueError(
            f"{name} has to begin anew, because this snapshot is from a time when the cluster had no state machine; "
            "restart this node"
        )
    if isinstance(inner, CompositeStateMachine) and adopt_snapshot(inner, writer, version, data):
        return False
    if follows_default and is_standby and _is_of_default(data):
        raise ValueError(
            f"the snapshot has values that were stored with SET, which {name} would lose; start {writer} again, or a "
            f"CompositeStateMachine in which one part is {writer}"
        )
    restore_snapshot(state_machine, version=version, data=data)
    return False


def _is_of_default(data: memoryview) -> bool:
    """A class of the user may have the same name."""
    try:
        KvStateMachine().restore(data)
    except ValueError:
        return False
    return True
