"""Quick queries: those that the node's own thread answers while the apply thread is idle."""

from functools import singledispatch

from octopii.machine_api.database import HasDatabase
from octopii.state_machine import StateMachine


def query_quickly(state_machine: StateMachine, command: bytes) -> bytes | None:
    """Return what `query` would, or None if the query has to run on the apply thread. Only a database can answer."""
    if isinstance(state_machine, HasDatabase):  # `database_of`, without a call
        return state_machine._octopii_database().query_quickly(command)
    return query_part_quickly(state_machine, command)


@singledispatch
def query_part_quickly(_state_machine: StateMachine, _command: bytes) -> bytes | None:
    """Pass a quick query on to the part that it is meant for. The composite registers here."""
    return None
