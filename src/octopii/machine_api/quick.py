"""Quick queries: those that the node's own thread answers while the apply thread is idle."""

from functools import singledispatch

from octopii.state_machine import StateMachine


@singledispatch
def query_quickly(_state_machine: StateMachine, _command: bytes) -> bytes | None:
    """Return what `query` would, or None if the query has to run on the apply thread.

    The node sends no heartbeats meanwhile. So this must not run the user's code, wait for a disk, or raise.
    """
    return None
