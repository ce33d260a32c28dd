"""A user's test may give the ready-made state machines any object with the methods of a clock."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from octopii import CommandError, machines
from octopii.state_machine import cluster_version_of, locks_of
from octopii.testing import ManualClock


def with_own_clock(state_machine):
    state_machine.use_clock(SimpleNamespace(now=lambda: 5.0, monotonic=lambda: 5.0))
    return state_machine


class Halving(machines.ImmutableStateMachine):
    transition = encode = decode = None

    def initial(self):
        """Begin with an even number."""
        return 8

    def compact_state(self, state):
        """Drop a half."""
        return state // 2


def test_what_depends_on_the_cluster_version_runs():
    """Such a clock has none, and the results are those of 1.0."""
    queue = with_own_clock(machines.TaskQueueStateMachine())
    queue.apply(b"SUBMIT\tvideo")
    assert json.loads(queue.query(b"DESCRIBE\t1"))["payload"] == "video"
    with pytest.raises(CommandError, match="no part is named"):
        with_own_clock(machines.CompositeStateMachine({"a": machines.KvStateMachine})).apply(b"b:GET a")
    with pytest.raises(CommandError, match="unknown command"):
        with_own_clock(machines.DeferredWorkStateMachine()).apply(b"TAKE")
    assert list(with_own_clock(machines.IncrementalStateMachine(machines.KvStateMachine)).snapshot()())
    halving = with_own_clock(Halving())
    halving.compact()
    assert halving.state == 4


def test_a_subclass_of_a_clock_keeps_its_own_attributes():
    """What Octopii stores on a clock takes no ordinary name."""

    class Staged(ManualClock):
        def __init__(self):
            super().__init__()
            self.environment = "staging"

    store = machines.KvStateMachine()
    store.use_clock(Staged())
    assert store.clock.environment == "staging"


def test_a_mock_is_a_clock_outside_a_cluster():
    """It has every attribute, but none of them is Octopii's."""
    assert (cluster_version_of(Mock()), locks_of(Mock())) == (1, None)
