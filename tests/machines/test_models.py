"""The included state machines behave like their models, alone and as three replicas that lose power."""

import random
import re
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from octopii.errors import CommandError
from octopii.state_machine import StateMachine
from tests.machines.models import MODELS, Model
from tests.machines.replicas import ThreeReplicas
from tests.machines.specimens import written

START = 1_700_000_000.0
MONTH = 30 * 24 * 3600

Case = tuple[Callable[[], StateMachine], Callable[[], Model], st.SearchStrategy[bytes]]

pytestmark = pytest.mark.parametrize("case", MODELS.values(), ids=MODELS.keys())


def outcome(call: Callable[[bytes], bytes], command: bytes) -> bytes | None:
    try:
        return call(command)
    except CommandError:
        return None


@pytest.mark.slow_variants
@given(data=st.data())
def test_it_does_what_its_model_does(case: Case, data: st.DataObject) -> None:
    """The results are equal for any commands, with time, compactions, snapshots and restores in between."""
    factory, make_model, commands = case
    state_machine, model = factory(), make_model()
    state_machine.clock.set(START)
    model.now = START
    acts = st.one_of(
        commands, commands, commands, st.sampled_from([1.0, 15.0, 3000.0, MONTH - 1.0, "compact", "restore"])
    )
    for act in data.draw(st.lists(acts, max_size=40)):
        if isinstance(act, bytes):
            asked = outcome(state_machine.query, act)
            result = outcome(state_machine.apply, act)
            assert result == model.apply(act), act
            assert asked in (None, result)
        elif isinstance(act, float):
            state_machine.clock.advance(act)
            model.now += act
        elif act == "compact":
            state_machine.compact()
            model.compact()
        else:
            restored = factory()
            restored.restore(memoryview(written(state_machine)))
            assert written(restored) == written(state_machine)
            restored.use_clock(state_machine.clock)
            state_machine = restored


def without_times(result: bytes | None) -> bytes | None:
    """Return the result without replicated times, because the cluster has its own clock."""
    return None if result is None else re.sub(rb',"(\w+_at|last_heartbeat|lease_\w+|timestamp)":[\d.]+', b"", result)


@pytest.mark.slow
@given(data=st.data())
@settings(max_examples=settings().max_examples // 10)  # each is a whole cluster
def test_it_does_what_its_model_does_on_three_nodes(case: Case, data: st.DataObject) -> None:
    """A client gets the results of the model although replicas lose power, and all states are equal."""
    factory, make_model, commands = case
    model, rng = make_model(), random.Random(data.draw(st.integers(0, 1000)))
    cluster = ThreeReplicas(factory, seed=rng.randrange(10**6))
    # Time is the cluster's: a lease of seconds may run out or not.
    timeless = commands.map(lambda command: re.sub(rb"^(CLAIM\t\w+)\t\d+$", rb"\1", command))
    sent = data.draw(st.lists(timeless, min_size=20, max_size=40))
    for number, command in enumerate(sent):
        if number % 12 == 7:
            cluster.crash_one(rng)
        result = cluster.wait_for_result(cluster.client.propose(command, timeout=60.0))
        expected = model.apply(command)
        assert without_times(result) == without_times(expected), command
        reads = outcome(factory().query, command) is not None
        if reads:
            asked = cluster.wait_for_result(cluster.client.query(command=command, timeout=60.0))
            assert without_times(asked) == without_times(expected)
    cluster.wait_until_equal()
    assert len({written(node.state_machine) for node in cluster.nodes}) == 1
