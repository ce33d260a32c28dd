"""Faults stay within what a cluster tolerates: it never loses more disks than its voters can spare."""

from collections.abc import Callable

import msgspec
import pytest

from octopii.machines import KvStateMachine
from octopii.replica.snapshot.snapshot_requests import SnapshotRequests
from octopii.sim import Simulation, SimulationFailed
from octopii.sim.checks.invariants import Violation
from octopii.sim.filesystem import survive_all
from octopii.sim.nemesis.cluster import Cluster
from octopii.sim.nemesis.faults import KINDS
from octopii.sim.nemesis.network_faults import SKIPPED
from octopii.sim.nemesis.plan import Fault, create_plan
from octopii.sim.world.node import BLOCK_BYTES, World
from tests.mutants.clocks import CLOCK_MUTANTS
from tests.mutants.planting import Mutant, planted


def _running(members: int = 3) -> Cluster:
    """Return a cluster that has a leader and all its voters."""
    plan = create_plan(1, "calm", members=members)
    cluster = Cluster(World(1), plan, (KvStateMachine,))
    cluster.start()

    def founded() -> bool:
        confs = [node.replica.raft.conf_state for node in cluster.nodes.values()]
        return all(len(conf.voters) == members and not conf.voters_outgoing for conf in confs)

    cluster.world.run_until(founded, what="all know that all vote")
    return cluster


def _inject(cluster: Cluster, kind: str, pick: float = 0.0) -> Callable[[], None]:
    return KINDS[kind](cluster, Fault(number=0, round=0, at=0.0, kind=kind, lasts=0.1, pick=pick, amount=0.5))


LOSSES = ("bit rot", "wiped node")
LEAVINGS = ("member removed", "member replaced")


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("leaving", LEAVINGS)
def test_no_member_is_removed_while_one_of_three_disks_is_lost(loss: str, leaving: str) -> None:
    """One of the two remaining voters would have no reliable disk, so there would be no majority."""
    cluster = _running()
    assert _inject(cluster, loss) is not SKIPPED
    assert _inject(cluster, leaving, pick=0.99) is SKIPPED


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("leaving", LEAVINGS)
def test_no_disk_is_lost_while_a_member_is_removed(loss: str, leaving: str) -> None:
    """Of three voters, only two will remain."""
    cluster = _running()
    assert _inject(cluster, leaving, pick=0.99) is not SKIPPED
    assert _inject(cluster, loss) is SKIPPED
    cluster.world.run_until(lambda: len(cluster.voters()) == 2, what="somebody has left")
    assert _inject(cluster, loss) is SKIPPED


@pytest.mark.parametrize("loss", LOSSES)
def test_five_can_do_without_two(loss: str) -> None:
    """If one of five disks is lost, one more member may be removed, but no second disk may be lost."""
    cluster = _running(5)
    assert _inject(cluster, loss) is not SKIPPED
    assert _inject(cluster, loss, pick=0.99) is SKIPPED
    cluster.world.run_until(lambda: cluster.leader is not None, what="somebody leads")
    assert _inject(cluster, "member removed", pick=0.99) is not SKIPPED


@pytest.mark.parametrize("loss", LOSSES)
def test_no_disk_is_lost_while_a_voter_belongs_to_no_cluster_yet(loss: str) -> None:
    """A voter that no leader has reached does not vote, so the third one would be left alone."""
    cluster = _running()
    store = cluster.nodes[3].replica.identity
    identity, store.identity = store.identity, msgspec.structs.replace(store.identity, cluster_id=b"")
    assert _inject(cluster, loss) is SKIPPED
    store.identity = identity
    assert _inject(cluster, loss) is not SKIPPED


@pytest.mark.parametrize("loss", LOSSES)
def test_no_disk_is_lost_before_all_know_that_the_bootstrap_is_over(loss: str) -> None:
    """Until then, the first node alone is one half of the joint membership."""
    cluster = Cluster(World(1), create_plan(1, "calm", members=3), (KvStateMachine,))
    cluster.start()
    cluster.world.run_until(lambda: len(cluster.voters()) == 3, what="the leader knows that all vote")
    assert any(node.replica.raft.conf_state.voters_outgoing for node in cluster.nodes.values())
    assert _inject(cluster, loss) is SKIPPED


def test_the_only_node_is_not_replaced() -> None:
    """Nothing could replace it, so it is restarted however often its disk cannot be read."""
    cluster = _running(1)
    node = cluster.nodes[1]
    node.kill()
    assert not any(cluster._on_corrupt_disk(node) for _ in range(5))
    assert not cluster.being_replaced


def test_a_disk_that_nobody_changed_is_never_corrupt() -> None:
    """If the simulator has not changed a disk, corruption is a bug, and not a reason to replace the node."""
    cluster = _running()
    node = cluster.nodes[2]
    node.crash(survive_all)
    first_entry = 2 * BLOCK_BYTES + 8  # behind the two copies of the segment table
    node.vfs.flip(f"{node.config.effective_data_dir}/segment-00000001.wal", first_entry, 1)
    with pytest.raises(Violation, match="intact disks"):
        cluster.restart(node, node.incarnation)


@pytest.mark.integration
def test_nothing_is_lost_when_power_fails_after_a_failed_sync() -> None:
    """A process restarts after a failed sync, acknowledges more entries, and then its host loses power."""
    outcome = Simulation(seed=2, profile="failed syncs").run()
    assert outcome.faults["sync error, then crash"] > 0


@pytest.mark.integration
@pytest.mark.parametrize("mutant", CLOCK_MUTANTS[:2], ids=lambda mutant: mutant.name)
def test_a_leader_that_believes_its_wall_clock_is_found(mutant: Mutant) -> None:
    """The simulator compares replicated time with the true time."""
    run = Simulation(seed=2, profile="wall clocks", members=3, seconds=3.0)
    run.run()
    with planted(mutant), pytest.raises(SimulationFailed) as failure:
        run.run()
    assert failure.value.rule == "clock"


@pytest.mark.integration
def test_a_backup_that_lacks_committed_entries_is_found(monkeypatch) -> None:
    """Here, nodes discard the read index. About one seed in thirty shows that."""
    correct = SnapshotRequests.on_read_index
    monkeypatch.setattr(SnapshotRequests, "on_read_index", lambda self, context, _index: correct(self, context, 0))
    with pytest.raises(SimulationFailed) as failure:
        [Simulation(seed=seed, profile="backups", members=3, seconds=3.0).run() for seed in range(40, 140)]
    assert failure.value.rule == "complete backups"
