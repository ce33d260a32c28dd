"""`next_wakeup`: a state machine is compacted when it has asked for it, and no more often."""

from pathlib import Path

import pytest

from octopii.machines import RegistryStateMachine, TaskQueueStateMachine
from octopii.replica.apply.work import WakeupResult, WakeupWork
from octopii.replica.cluster.maintenance import LeaderMaintenance
from octopii.replica.snapshot.snapshot_transfer import SnapshotSender
from octopii.replica.snapshot.snapshotter import Snapshotter
from octopii.state_machine import StateMachine
from octopii.wire.entries import CommandErrorResult, Compact, EntryItem
from tests.replica.cluster.seat_holds import Holds
from tests.replica.deploys import result, running
from tests.replica.direct import Direct
from tests.replica.parts import Parts, applied, without_terms, write_snapshot

TICK = 0.1


def start(directory: Path, state_machine: StateMachine) -> Direct:
    """Start one node whose regular compactions are far away."""
    return Direct(directory, [state_machine], compact_interval=3600.0)


def run(cluster: Direct, seconds: float) -> None:
    """Let time pass."""
    for _ in range(round(seconds / TICK)):
        cluster.tick()


def test_a_state_machine_is_compacted_at_the_time_that_it_says(tmp_path: Path) -> None:
    """One entry for each wake-up, at most a tick late, and none without one."""
    state_machine = Holds()
    cluster = start(tmp_path, state_machine)
    began = state_machine.clock.monotonic()
    cluster.propose([Holds.hold.encode("a", 1.0), Holds.hold.encode("b", 3.0)])
    run(cluster, 0.8)
    assert state_machine.compactions == []
    run(cluster, 10.0)
    late = [at - began - due for at, due in zip(state_machine.compactions, (1.0, 3.0), strict=True)]
    assert all(0.0 <= seconds <= 3 * TICK for seconds in late)
    assert state_machine.holds == {}
    cluster.close()


def test_what_has_expired_does_not_affect_the_commands_of_the_same_entry(tmp_path: Path) -> None:
    """The compaction comes first, also if a command was queued before it."""
    cluster = start(tmp_path, Holds())
    cluster.propose([Holds.hold.encode("a", 1.0)])
    (node,) = cluster.nodes.values()
    while not node.replica.calls.proposals.queue:
        cluster.now += TICK
        node.replica.tick(cluster.now, int(cluster.now * 1e9))
        if not node.replica.calls.proposals.queue:
            cluster.settle()
    assert cluster.propose([Holds.hold.encode("a", 1.0)]) != [CommandErrorResult("taken")]
    cluster.close()


def test_a_wake_up_that_a_compaction_leaves_behind_waits_for_the_interval(tmp_path: Path) -> None:
    """A state machine with an error does not fill the log."""
    state_machine = Holds()
    cluster = start(tmp_path, state_machine)
    cluster.propose([Holds.get_stuck.encode(), Holds.hold.encode("a", 0.5)])
    run(cluster, 20.0)
    assert len(state_machine.compactions) == 1
    cluster.propose([Holds.hold.encode("b", 0.5)])
    run(cluster, 5.0)
    assert len(state_machine.compactions) == 1
    cluster.close()


def test_a_wake_up_counts_if_a_replay_has_passed_it():
    """One work item applies an earlier compaction, and then an entry that is later than the wake-up."""
    cluster = running(Holds, compact_interval=600.0)
    node = cluster.nodes[1]
    result(cluster, Holds.hold.encode("a", 0.1))
    cluster.world.run(1.0)
    node.replica.cluster.maintenance.tick = lambda: None  # the leader crashes before it compacts again
    result(cluster, Holds.hold.encode("b", 0.1))
    cluster.world.run(1.0)
    result(cluster, Holds.hold.encode("c", 100.0))
    cluster.world.run(2.0)
    node.kill()
    node.start()
    cluster.world.run(2.0)
    assert list(node.applier.state_machine.holds) == ["c"]


def test_services_and_leases_end_on_time(tmp_path: Path) -> None:
    """A service without a heartbeat, and a task whose worker is gone."""
    registry = start(tmp_path / "registry", RegistryStateMachine(expiry_seconds=2.0))
    registry.propose([b"REGISTER web 10.0.0.1 80", b"REGISTER db 10.0.0.2 5432"])
    run(registry, 1.5)
    registry.propose([b"HEARTBEAT web"])
    run(registry, 1.0)
    lookup = registry.nodes[1].applier.state_machine.query
    assert (lookup(b"LOOKUP web"), lookup(b"LOOKUP db")) == (b"10.0.0.1:80", b"NOT_FOUND")
    run(registry, 1.5)
    assert lookup(b"LOOKUP web") == b"NOT_FOUND"
    registry.close()
    queue = start(tmp_path / "queue", TaskQueueStateMachine())
    queue.propose([b"SUBMIT\tvideo", b"CLAIM\tann\t2"])
    status = queue.nodes[1].applier.state_machine.query
    assert b"Assigned" in status(b"STATUS\t1")
    run(queue, 2.5)
    assert b"Pending" in status(b"STATUS\t1")
    queue.close()


def test_the_state_machine_is_asked_once_per_tick() -> None:
    """And only after commands, or by a new leader."""
    parts, proposed = Parts(), list[EntryItem]()
    parts.directory.program = type(parts.directory.program)(has_wakeups=True)  # type: ignore[misc]
    parts.leadership.leader = 1
    part = LeaderMaintenance(
        parts.node, SnapshotSender(parts.node, iter(range(9)), without_terms), parts.replicated_clock, proposed.append
    )

    def asks() -> bool:
        return any(isinstance(work, WakeupWork) for work in parts.outbox.take(None).work)

    part.on_leadership_change()
    part.tick()
    assert asks()
    part.tick()
    assert not asks()
    part.on_wakeup(WakeupResult(0.05))
    for _ in range(3):
        parts.clock.now += TICK
        parts.replicated_clock.tick()
        part.tick()
    assert proposed.count(Compact()) == 1


@pytest.mark.parametrize("uses_scratch_dir", [False, True])
def test_a_large_state_in_files_is_not_written_again_for_a_few_entries(uses_scratch_dir: bool) -> None:
    """A new snapshot needs half as many bytes of entries as the last one has. A request takes one at any time."""
    parts = Parts(snapshot_every_entries=2)
    write_snapshot(parts, bytes(100))
    parts.directory.uses_scratch_dir = uses_scratch_dir
    part = Snapshotter(parts.node, parts.pipeline, parts.writer, lambda _index, _error: None, without_terms)
    taken_at = 0
    for index in range(10, 30):
        parts.pipeline.on_applied(applied(index))
        part.on_applied(applied(index))
        if parts.outbox.take(None).work:
            taken_at = index
            break
    assert taken_at == (14 if uses_scratch_dir else 11)
