"""Serves a typed class, alone or in a composite, to callers that have another version of it."""

import contextlib

from octopii import BlockingNode, Config
from octopii.machines import CompositeStateMachine, InstrumentedStateMachine
from octopii.testing.cluster import FAST_SETTINGS


@contextlib.contextmanager
def serving(directory, state_machine, address="127.0.0.1:0"):
    config = Config(bind_addr=address, data_dir=str(directory), is_initial_leader=True, **FAST_SETTINGS)
    with BlockingNode(config, state_machine) as node:
        yield node


def in_a_composite(cls):
    return CompositeStateMachine({"accounts": lambda: InstrumentedStateMachine(cls(), timer=lambda: 0.0)})
