"""A state machine inside another one, which has not passed its clock on, follows the running command or query."""

import json

import msgspec
import pytest

from octopii import Replicated, StateMachine, command, query
from octopii.machines import IncrementalStateMachine
from octopii.replica.apply.work import WakeupWork
from octopii.state_machine import SnapshotChunks
from octopii.version import FOLLOWED_CLOCK_VERSION
from octopii.wire import entries
from tests.jobs.enqueuing import Raw, Replica

READS = {
    "now": lambda part: part.clock.now(),
    "monotonic": lambda part: part.clock.monotonic(),
    "index": lambda part: part.clock.index,
    "term": lambda part: part.clock.term,
    "context": lambda part: part.clock.context,
    "rng": lambda part: part.rng.getstate(),
}


def read_in_compaction(read, part, version=FOLLOWED_CLOCK_VERSION):
    """Return what a part and the state machine around it read."""
    outer, found = Raw(), []
    outer.compact = lambda: found.extend(map(read, (part, outer)))
    replica = Replica(outer, version)
    replica.applier.state.driver.enter_entry(2, 1, time=1e9, monotonic=7.0)
    replica.run(entries.Compact())
    return found


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_part_reads_what_the_state_machine_around_it_reads(read):
    inner, outer = read_in_compaction(read, Raw())
    assert inner == outer != read(Raw())


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_part_keeps_its_own_clock_under_an_earlier_cluster_version(read):
    assert read_in_compaction(read, Raw(), FOLLOWED_CLOCK_VERSION - 1)[0] == read(Raw())


def test_the_wakeup_of_a_part_counts_from_the_time_of_the_cluster():
    outer, part, found = Raw(), Raw(), []
    outer.next_wakeup = lambda: found.append(part.clock.monotonic())
    replica = Replica(outer)
    replica.applier.state.driver.enter_entry(2, 1, time=1e9, monotonic=7.0)
    replica.applier.run(WakeupWork())
    assert found == [7.0]


def test_a_part_keeps_a_clock_that_its_owner_has_set():
    part = Raw()
    part.clock.set(5.0)
    assert read_in_compaction(lambda each: (each.clock.now(), each.clock.index), part)[0] == (5.0, 0)


def test_an_object_outside_a_command_keeps_its_manual_clock():
    """A program may use other instances beside its node."""
    part = Raw()
    read_in_compaction(READS["now"], part)
    assert part.clock.now() == 0


class Tokens(Replicated):
    issued: list[int]

    @command
    def issue(self) -> int:
        self.issued.append(self.rng.getrandbits(60))
        return self.issued[-1]

    @query
    def now(self) -> float:
        return self.clock.now()


class Wrapper(StateMachine):
    """Forgets `use_clock`."""

    def __init__(self, factory=Tokens):
        self.inner = factory()

    def apply(self, command):
        return self.inner.apply(command)

    def query(self, command):
        return self.inner.query(command)

    def snapshot(self):
        return self.inner.snapshot()

    def restore(self, data):
        self.inner.restore(data)


@pytest.mark.slow
def test_two_clusters_issue_different_tokens(octopii_cluster):
    first, second = (octopii_cluster(Wrapper, nodes=1).client.propose(Tokens.issue.encode()) for _ in range(2))
    assert first != second


def test_a_query_of_a_part_sees_the_time_of_the_cluster(octopii_cluster):
    client = octopii_cluster(Wrapper, nodes=1).client
    assert msgspec.msgpack.decode(client.query(Tokens.now.encode())) > 1e9


class Dice(StateMachine):
    """An incremental snapshot keeps the commands of a class that is not typed."""

    def __init__(self):
        self.rolls = []

    def apply(self, command):
        self.rolls.append(self.rng.random())
        return self.snapshot()

    def query(self, command):
        return self.snapshot()

    def snapshot(self):
        return json.dumps(self.rolls).encode()

    def restore(self, data):
        self.rolls = json.loads(bytes(data))


@pytest.mark.parametrize(
    "create",
    [
        lambda: IncrementalStateMachine(lambda: Wrapper(Dice)),
        lambda: Wrapper(lambda: IncrementalStateMachine(Dice)),
        lambda: Wrapper(lambda: IncrementalStateMachine(lambda: Wrapper(Dice))),
    ],
    ids=["outside", "inside", "between"],
)
def test_an_incremental_snapshot_restores_what_such_a_part_has_drawn(create):
    """Its replay would have to do without the replica's clock."""
    original, restored = create(), create()
    replica = Replica(original)
    replica.applier.state.driver.set_secret(b"secret")
    original.snapshot()
    replica.call(b"roll")
    restored.restore(memoryview(b"".join(SnapshotChunks(original.snapshot()))))
    assert restored.query(b"") == original.query(b"") != b"[]"
