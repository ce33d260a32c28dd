"""Overrides with the names of 0.1 are called. Methods that a class for 1.0 has for its own use are not."""

import pytest

from octopii.machines import ImmutableStateMachine, KvStateMachine
from octopii.sim import KvModel, KvWorkload, Simulation, SimulationFailed, Workload
from octopii.state_machine import ClockDriver


class Text(ImmutableStateMachine[bytes]):
    def initial(self):
        return b" text "

    def transition(self, state, command):
        return state + command, b""

    def encode(self, state):
        return state

    def decode(self, data):
        return bytes(data)


def test_an_old_check_fails_a_simulation():
    """It may come from a mixin."""

    class Strict:
        def check(self, states):
            raise AssertionError("the old check ran")

    with pytest.warns(DeprecationWarning, match="overriding check in Old .* rename it to check_states") as caught:

        class Old(Strict, KvWorkload):
            pass

    assert caught[0].filename == __file__
    with pytest.raises(SimulationFailed, match="the old check ran"):
        Simulation(KvStateMachine, workload=Old, profile="calm", members=1, seconds=1).run()


def test_old_methods_of_an_immutable_state_machine():
    """They answer queries and compact the state, also if one calls the other."""
    with pytest.deprecated_call():

        class Old(Text):
            def answer(self, state, query):
                return self.compacted(state) + query

            def compacted(self, state):
                return state.strip()

    old = Old()
    old.compact()
    assert (old.state, old.query(b"?")) == (b"text", b"text?")


def test_old_and_new_overrides_reach_their_bases():
    """Each class of the chain runs once."""
    with pytest.deprecated_call():

        class Old(KvModel):
            def part_of(self, request):
                return [KvModel.part_of(self, request), super().part_of(request)]

    class AlsoOld(Old):
        def part_of(self, request):
            return [*super().part_of(request), "old"]

    class New(AlsoOld):
        def partition_key(self, request):
            return [*super().partition_key(request), "new"]

    key = KvModel().partition_key(b"GET a")
    with pytest.deprecated_call():
        assert New().partition_key(b"GET a") == [key, key, "old", "new"]


def test_helpers_of_a_class_for_1_0_become_no_hooks():
    """The class has a new name, or the method has other parameters."""

    class New(Text):
        def query_state(self, state, query):
            return self.compacted(state)

        def compacted(self, state):
            return state.strip()

    class Other(Workload):
        judge = "somebody"

        def check(self):
            raise AssertionError

    new = New()
    new.compact()
    assert new.state == b" text "
    assert (Other.check_states, Other.check_history) == (Workload.check_states, Workload.check_history)


@pytest.mark.parametrize(
    "other",
    [
        {"query_state": lambda self, state, query: state},
        {"transition": lambda self, state, command: ([self.compacted(one) for one in (state,)].pop(), b"")},
    ],
)
def test_in_doubt_the_method_is_not_called_and_a_warning_says_so(other):
    """The class is half renamed, or calls the method itself."""
    with pytest.warns(RuntimeWarning, match=r"does not call Unclear\.compacted.*rename it to compact_state"):
        unclear = type("Unclear", (Text,), {"compacted": lambda self, state: b"", **other})()
    unclear.compact()
    assert unclear.state == b" text "


@pytest.mark.parametrize(
    ("cluster_version", "monotonic", "state"), [(1, 5.0, b" text "), (2, 5.0, b"text"), (1, 1_800_000_000.0, b"text")]
)
def test_compactions_replay_as_they_ran(cluster_version, monotonic, state):
    """1.0 did not call `compacted`. 0.1 did, and its migrated entries have a date as their monotonic time."""
    with pytest.deprecated_call():
        old = type("Old", (Text,), {"compacted": lambda self, state: state.strip()})()
    new = type("New", (Text,), {"compact_state": lambda self, state: state.strip()})()
    for state_machine in (old, new):
        driver = ClockDriver(state_machine)
        driver.set_cluster_version(cluster_version, frozenset())
        driver.enter_entry(1, 1, 1_800_000_000.0, monotonic)
        state_machine.compact()
    assert (old.state, new.state) == (state, b"text")
