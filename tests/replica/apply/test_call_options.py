"""The options of a snapshot or a restore reach the parts inside the user's wrappers, and end with the call."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import StateMachine
from octopii.machine_api.snapshot_options import RESTORE
from octopii.machines import IncrementalStateMachine, KvStateMachine
from octopii.machines.composite import read_nested
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import SnapshotFailed, SnapshotWork
from octopii.state_machine import SnapshotChunks
from tests.replica.deploy.rollouts import roll
from tests.replica.deploys import deploy, outcome, result, running, take_snapshots

STORED = b"SET stored 1"


class Wrapper(StateMachine):
    """The command `reload` restores the inner state machine from a snapshot of a base and one command."""

    def __init__(self):
        self.inner = IncrementalStateMachine(KvStateMachine)

    def use_clock(self, clock):
        super().use_clock(clock)
        self.inner.use_clock(clock)

    def apply(self, command):
        if command != b"reload":
            return self.inner.apply(command)
        other = IncrementalStateMachine(KvStateMachine)
        other.snapshot()
        other.apply(STORED)
        self.inner.restore(memoryview(bytes(SnapshotChunks(other.snapshot()))))
        return b""

    def query(self, command):
        return self.inner.query(command)

    def snapshot(self):
        return self.inner.snapshot()

    def restore(self, data):
        self.inner.restore(data)


class Lazy(Wrapper):
    def snapshot(self):
        yield from self.inner.snapshot()()


class Pooled(Wrapper):
    def snapshot(self):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(self.inner.snapshot).result()


class Failing(Wrapper):
    def snapshot(self):
        raise ValueError("not now")


class WithoutClock(Wrapper):
    use_clock = StateMachine.use_clock


def take(applier, *, is_routine):
    return applier.read_snapshot(SnapshotWork("a test", is_routine), lambda view: bytes(view.source))


def add_command(state_machine):
    """Let the inner state machine take a base, and apply a command after it."""
    state_machine.inner.snapshot()
    state_machine.apply(STORED)


def has_command(snapshot):
    return STORED in bytes(read_nested(memoryview(snapshot))["commands"][1])


@pytest.mark.parametrize("is_routine", [True, False])
@pytest.mark.parametrize("cls", [Wrapper, Lazy, Pooled])
def test_only_a_routine_snapshot_stores_commands(cls, is_routine):
    applier = Applier(cls(), timer=float)
    add_command(applier.state_machine)
    assert has_command(take(applier, is_routine=is_routine)) is is_routine


def test_a_part_with_its_own_clock_gets_no_option():
    applier = Applier(WithoutClock(), timer=float)
    add_command(applier.state_machine)
    assert has_command(take(applier, is_routine=False))


@pytest.mark.parametrize("cls", [Wrapper, Lazy, Failing])
def test_the_option_of_a_snapshot_ends_with_it(cls):
    applier = Applier(cls(), timer=float)
    assert isinstance(take(applier, is_routine=False), SnapshotFailed) is (cls is Failing)
    add_command(applier.state_machine)
    assert has_command(bytes(SnapshotChunks(applier.state_machine.inner.snapshot())))


def test_a_command_that_restores_a_part_after_a_deploy_runs_its_stored_commands():
    """Each node has skipped stored commands when it loaded the old program's state. That rule has ended."""
    cluster = running(Wrapper, Wrapper, Wrapper, code="a", rolling_deploys=True)
    cluster.world.run(2.0)
    result(cluster, b"SET a x")
    assert not roll(cluster, "b", Wrapper)
    result(cluster, b"reload")
    assert [outcome(cluster, b"GET stored", at=each).result for each in cluster.nodes] == [[b"1"]] * 3


@pytest.mark.parametrize(("code", "is_standby"), [("a", False), ("b", True)])
def test_a_restore_learns_whether_its_node_is_a_standby(code, is_standby):
    restores = []

    class Spy(Wrapper):
        def restore(self, data):
            restores.append(RESTORE.get(self.clock.octopii_environment))
            super().restore(data)

    cluster = running(Spy, Spy, Spy, code="a", rolling_deploys=True)
    cluster.world.run(2.0)
    result(cluster, b"SET a x")
    take_snapshots(cluster)
    deploy(cluster, 3, Spy, code=code)
    restore = restores[-1]
    assert restore.is_ahead is is_standby
    assert restore.skips_stored_commands is is_standby
    assert restore.is_same_code is not is_standby
