"""State machines whose queries continue in the background, alone and inside others."""

import functools

import pytest

from octopii.machine_api.background import begin_query
from octopii.machines import (
    CompositeStateMachine,
    IncrementalStateMachine,
    InstrumentedStateMachine,
    ShardedStateMachine,
)
from tests.machine_api.echoing import Echo, Echoing


@pytest.mark.parametrize(
    ("wrap", "query"),
    [
        (lambda create: create(), b"GET x"),
        (lambda create: CompositeStateMachine({"part": create}), b"part:GET x"),
        (lambda create: InstrumentedStateMachine(create(), timer=float), b"GET x"),
        (lambda create: IncrementalStateMachine(create), b"GET x"),
        (lambda create: ShardedStateMachine(shards=2, factory=create), b"GET x"),
    ],
)
def test_only_the_node_sees_a_background_query(wrap, query) -> None:
    """Wrappers pass it on, and whoever calls `query` gets bytes."""
    state_machine = wrap(Echoing)
    assert isinstance(begin_query(state_machine)(query), Echo)
    assert state_machine.query(query) == b"GET x"


def test_a_subclass_that_changes_results_is_not_bypassed() -> None:
    """Also if it has copied the attributes of the method that it overrides."""

    class Loud(Echoing):
        @functools.wraps(Echoing.query)
        def query(self, command: bytes) -> bytes:
            return super().query(command).upper()

    assert begin_query(Loud())(b"quiet") == b"QUIET"
