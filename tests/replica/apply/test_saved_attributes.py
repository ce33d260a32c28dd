"""State machines that save or replace their whole `__dict__`, which also holds their clock."""

import json
import pickle  # noqa: TID251  (users write their snapshots with it)
import re

import pytest

from octopii import StateMachine
from octopii.machines import CompositeStateMachine, InstrumentedStateMachine
from octopii.testing import ManualClock, check_determinism
from octopii.wire.requests import ForceSnapshot
from tests.replica.deploys import deploy, halted, result, running, take_snapshots, warnings

ADVICE = 'leave out "clock"'


class Visits(StateMachine):
    """Follows the advice for its snapshot, and replaces its `__dict__` in `restore`."""

    def __init__(self):
        self.count = 0

    def apply(self, command):
        self.count += 1
        return json.dumps([self.count, self.clock.index, self.clock.now(), self.rng.random()]).encode()

    def snapshot(self):
        return json.dumps({name: value for name, value in vars(self).items() if name != "clock"}).encode()

    def restore(self, data):
        self.__dict__ = json.loads(bytes(data))


class Cleared(Visits):
    def restore(self, data):
        vars(self).clear()
        vars(self).update(json.loads(bytes(data)))


class ClockAsText(Visits):
    def snapshot(self):
        return json.dumps(self.__dict__, default=lambda value: "unknown").encode()

    def restore(self, data):
        self.__dict__.update(json.loads(bytes(data)))


class DeletesClock(Visits):
    def snapshot(self):
        attributes = dict(self.__dict__)
        del attributes["clock"]
        return json.dumps(attributes).encode()


class AllAsJson(Visits):
    def snapshot(self):
        return json.dumps(vars(self)).encode()


class AllAsNestedJson(Visits):
    def snapshot(self):
        return json.dumps(self, default=lambda value: value.__dict__).encode()


class AllPickled(Visits):
    def snapshot(self):
        return pickle.dumps(self.__dict__)


class AllPickledLater(Visits):
    def snapshot(self):
        frozen = dict(self.__dict__)
        return lambda: pickle.dumps(frozen)


def as_part():
    return CompositeStateMachine({"visits": Visits})


def instrumented():
    return InstrumentedStateMachine(Visits(), timer=lambda: 0.0)


def visit(cluster):
    """Return the number of visits, and the index and the time that this one has seen."""
    return json.loads(result(cluster, b"visits:one"))[:3]


def restored(program):
    """Return a cluster with one visit, whose first node has restored a snapshot."""
    cluster = running(*[program] * 3)
    visit(cluster)
    take_snapshots(cluster, 1)
    deploy(cluster, 1, program)
    return cluster


@pytest.mark.parametrize("program", [Visits, Cleared, ClockAsText, DeletesClock, as_part, instrumented])
def test_a_restore_keeps_the_clock(program):
    """A node that has restored gives the same times and random numbers as the nodes that have not."""
    cluster = restored(program)
    count, index, time = visit(cluster)
    assert count == 2
    assert index > 0
    assert time > 0
    assert warnings(cluster, "") == []
    assert halted(cluster) == {}


@pytest.mark.parametrize("program", [AllAsJson, AllAsNestedJson, AllPickled, AllPickledLater])
def test_a_snapshot_with_the_clock_fails_with_advice(program):
    """The node names the clock and the remedy, which `Visits` follows."""
    cluster = running(program)
    visit(cluster)
    cluster.reply(cluster.nodes[1], ForceSnapshot(1))
    assert ADVICE in cluster.nodes[1].replica.snapshots.snapshotter.error


@pytest.mark.parametrize("program", [AllAsJson, AllAsNestedJson, AllPickled, AllPickledLater])
def test_check_determinism_gives_the_same_advice(program):
    """A snapshot that would fail on a node fails in the check too."""
    with pytest.raises((TypeError, AttributeError, pickle.PicklingError), match=ADVICE):
        check_determinism(program, [b"a", b"b"], other_processes=False)


def test_check_determinism_accepts_a_replaced_dict():
    """The check keeps the clock as a node does."""
    check_determinism(Visits, [b"a", b"b", b"c"], other_processes=False)


def test_the_advised_snapshot_leaves_out_the_scratch_directory():
    """Otherwise a member that restores it would use the directory of the member that has written it."""
    with pytest.raises(TypeError) as raised:
        check_determinism(AllAsJson, [b"a"], other_processes=False)
    notes = "\n".join(raised.value.__notes__)  # on newer Pythons, `json` adds a note of its own
    (advised,) = re.findall(r"\{.*\}", notes)
    visits = Visits()
    visits.use_clock(ManualClock())
    assert visits.scratch_dir
    assert eval(advised, {"self": visits}) == {"count": 0}


def test_a_misspelled_attribute_gets_no_advice_about_the_clock():
    """The error already names its cause."""

    class Misspelled(Visits):
        def snapshot(self):
            return b"%d" % self.cuont

    with pytest.raises(AttributeError, match="cuont") as raised:
        check_determinism(Misspelled, [b"a"], other_processes=False)
    assert not hasattr(raised.value, "__notes__")
