"""A part or a shard that raises outside a command does not affect the others."""

import math

import pytest

from octopii.machines import (
    CompositeStateMachine,
    IncrementalStateMachine,
    InstrumentedStateMachine,
    ShardedStateMachine,
)
from octopii.replica.apply.work import WakeupWork
from octopii.sim.checks.invariants import snapshot_bytes
from octopii.version import CLUSTER_VERSION
from octopii.wire import entries
from octopii.wire.requests import CompactRequest
from tests.jobs.enqueuing import Raw, Replica, note
from tests.machines.failing_parts import Part
from tests.replica.clusters import Cluster


class Holder(Raw):
    """Does not pass its clock on, so its part cannot learn the cluster version from there."""

    def __init__(self, part):
        self.part = part

    def compact(self):
        """Compact the part."""
        self.part.compact()


def composite(*parts):
    return CompositeStateMachine({str(number): lambda part=part: part for number, part in enumerate(parts)})


def three_parts(error=ValueError):
    return [Part("first"), Part("broken", error), Part("last")]


WRAPPERS = {
    "composite": composite,
    "sharded": lambda *parts: ShardedStateMachine(shards=len(parts), factory=iter(parts).__next__),
    "nested": lambda *parts: composite(composite(*parts[:2]), *parts[2:]),
    "incremental": lambda *parts: IncrementalStateMachine(lambda: composite(*parts)),
    "instrumented": lambda *parts: InstrumentedStateMachine(composite(*parts), timer=float),
}
COMPACTED = WRAPPERS | {"held": lambda *parts: Holder(composite(*parts))}


@pytest.mark.parametrize("wrapper", COMPACTED)
def test_a_part_that_fails_to_compact_loses_only_its_own_jobs(wrapper):
    """The parts before it and after it are compacted, and get their jobs."""
    replica = Replica(COMPACTED[wrapper](*three_parts()))
    replica.run(entries.Compact())
    assert replica.texts == ["first", "last"]


@pytest.mark.parametrize("wrapper", COMPACTED)
def test_a_compaction_of_cluster_version_4_replays_as_it_ran(wrapper):
    """It ends at the failing part, and makes no job."""
    parts = three_parts()
    replica = Replica(COMPACTED[wrapper](*parts), version=4)
    replica.run(entries.Compact())
    assert ([part.compactions for part in parts], replica.texts) == ([1, 0, 0], [])


def test_a_composite_whose_own_compact_fails_keeps_the_jobs_of_its_parts():
    """The changes of the parts stay too. Only the jobs of the subclass are dropped."""

    class Shop(CompositeStateMachine):
        def compact(self):
            note.enqueue("own")
            super().compact()
            raise ValueError

    replica = Replica(Shop({"a": lambda: Part("part")}))
    replica.run(entries.Compact())
    assert replica.texts == ["part"]


@pytest.mark.parametrize("item", [entries.Compact(), entries.CompareDigests()])
def test_a_local_error_of_a_part_halts_the_replica(item):
    """The ordinary exception of an earlier part does not hide it."""
    replica = Replica(composite(Part("a", ValueError), Part("b", MemoryError)))
    assert replica.run(item).failure.reason == "MemoryError: b"


@pytest.mark.parametrize("version", [4, 5, CLUSTER_VERSION])
def test_an_incremental_snapshot_replays_a_failed_compaction_as_it_ran(version):
    """The last part is compacted in the restore exactly if it was compacted on the replica."""
    state_machine = IncrementalStateMachine(lambda: composite(*three_parts()))
    replica = Replica(state_machine, version)
    snapshot_bytes(state_machine)
    replica.run(entries.Compact())
    state_machine.restore(memoryview(snapshot_bytes(state_machine)))
    assert state_machine.inner["2"].compactions == (version >= 5)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("fault", [{"error": ValueError}, {"wakeup": math.nan}, {"wakeup": "soon"}, {"wakeup": 1.0}])
def test_the_wakeup_of_a_part_is_not_hidden_by_another_part(wrapper, fault):
    """The other part raises, returns no time, or returns a time that its compaction has left in the past."""
    replica = Replica(WRAPPERS[wrapper](Part("a", **fault), Part("b", wakeup=7.0)))
    replica.applier.state.time = entries.ReplicatedTime(monotonic=2 * 10**9)
    replica.run(entries.Compact())
    assert replica.applier.run(WakeupWork()).wakeup == 7.0


@pytest.mark.parametrize("version", [4, 5, CLUSTER_VERSION])
def test_the_digest_of_a_part_is_compared_although_another_part_raises(version):
    """This holds from cluster version 5 on; an earlier entry reports only the exception."""
    one, other = (
        Replica(composite(Part("a", ValueError), Part(name)), version).run(entries.CompareDigests()).digests
        for name in "bc"
    )
    assert (one != other) == (version >= 5)


@pytest.mark.parametrize("hook", ["digest", "next_wakeup"])
def test_a_direct_call_gets_the_exception_of_a_part(hook):
    """A user's test has no log output in which it could appear."""
    with pytest.raises(ValueError, match="broken"):
        getattr(composite(*three_parts()), hook)()


def test_the_exception_of_a_part_fails_the_compaction():
    """So the node logs it and warns, although the later parts have succeeded."""
    result = Replica(composite(*three_parts())).run(entries.Compact())
    assert result.compaction_error == "ValueError"


def test_the_status_warns_until_a_compaction_succeeds():
    """The warning names the exception, and outlasts commands."""
    cluster = Cluster(1, members=1)
    client = cluster.client()
    node = cluster.nodes[1]
    node.state_machine.compact = lambda: 1 // 0
    cluster.wait(client.request(CompactRequest(0)))
    cluster.write(client)
    assert "ZeroDivisionError" in node.replica.status.warnings.find()["compaction"]
    del node.state_machine.compact
    cluster.wait(client.request(CompactRequest(0)))
    assert node.replica.status.warnings.find() == {}
