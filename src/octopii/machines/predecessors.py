"""Lets a state machine take over from one of another class: from the default, or from one of its own parts.

An empty `KvStateMachine` is what a node has if its user has chosen none, so any class may follow it, with its initial
state. A composite may follow the class of one of its parts, which then inherits the snapshot.
"""

from octopii.machines.composite import CompositeStateMachine, adopt_snapshot
from octopii.machines.kv import KvStateMachine
from octopii.state_machine import SnapshotChunks, StateMachine, restore_snapshot, unwrap


def restore_from_other_class(
    state_machine: StateMachine, *, writer: str, version: int, data: memoryview, is_initial: bool
) -> bool:
    """Restore a snapshot of the class `writer`, which is empty for release 1.0. Raises what `restore` raises.

    `is_initial` says that nothing has changed the state machine since it was created. Returns whether that still holds.
    """
    inner = unwrap(state_machine)
    follows_default = writer in ("", KvStateMachine.__name__) and not isinstance(inner, KvStateMachine)
    is_empty_default = follows_default and data == b"".join(SnapshotChunks(KvStateMachine().snapshot()))
    if (
        isinstance(inner, CompositeStateMachine)
        and not is_empty_default
        and adopt_snapshot(inner, writer, version, data)
    ):
        return False
    if not (is_empty_default and writer and is_initial):
        try:
            restore_snapshot(state_machine, version=version, data=data)
        except Exception:
            if not is_empty_default:
                raise
            if not is_initial:
                raise ValueError(
                    f"{type(inner).__name__} has to begin anew, because this snapshot is from a time when the cluster "
                    "had no state machine; restart this node"
                ) from None
        else:
            return False
    return True
