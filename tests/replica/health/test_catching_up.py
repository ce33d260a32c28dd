"""A node that makes up for lost time is not sick, unless it is also slow."""

from functools import partial

import pytest

from octopii.replica.apply.work import SnapshotWork
from octopii.sim.world.node import Release
from octopii.wire.peer_messages import HEALTHY
from octopii.wire.requests import PauseRequest, TransferLeader
from tests.replica.calls.loaded_clusters import LoadedCluster
from tests.replica.health.busy_clusters import BusyCluster, is_ready

pytestmark = pytest.mark.integration

AWAY_SECONDS = 8
COST = 0.1


def under_load(**settings):
    """Return a cluster whose state machines are busy for 70 % of the time, and one of its followers."""
    loaded = LoadedCluster(**{"log_keep_entries": 10_000} | settings)
    loaded.offer(partial(loaded.write, cost=COST), [loaded.client()], 0.7 / COST, 200)
    loaded.world.run(1)
    return loaded, loaded.cluster.followers[0]


def watch_sickness(loaded):
    """Return a set that gets the id of each node that is sick from now on."""
    sick = set()

    def look():
        sick.update(each.id for each in loaded.cluster.nodes.values() if each.up and each.replica.availability.is_sick)
        loaded.world.at(0.2, look)

    look()
    return sick


def restart(loaded, node, seconds=AWAY_SECONDS):
    node.kill()
    loaded.world.run(seconds)
    node.start()


def partition(loaded, node, seconds=AWAY_SECONDS):
    loaded.world.network.isolate(node.id)
    loaded.world.run(seconds)
    loaded.world.network.restore_all_links()


def cut_from_leader(loaded, node):
    loaded.world.network.cut(node.id, loaded.leader.id)
    loaded.world.run(AWAY_SECONDS)
    loaded.world.network.restore_all_links()


def two_partitions(loaded, node):
    partition(loaded, node)
    loaded.world.run(3)
    partition(loaded, node, 2)


def partition_and_blip(loaded, node):
    """For a moment, the node does not know how far the others are."""
    partition(loaded, node)
    loaded.world.run(3)
    partition(loaded, node, 0.5)


def stalled_link(loaded, node):
    loaded.world.network.stall(loaded.leader.id, node.id, 2.5)
    loaded.world.run(2.5)


def freeze(loaded, node, seconds=AWAY_SECONDS):
    node.pause()
    loaded.world.run(seconds)
    node.resume()


def frozen_leader(loaded, _node):
    freeze(loaded, loaded.leader)


def received_snapshot(loaded, node):
    """The node takes seconds to restore it."""
    node.kill()
    loaded.world.run(3)
    loaded.leader.enter(lambda: loaded.leader.replica.snapshots.snapshotter.request("the test"))
    loaded.world.run(AWAY_SECONDS)
    node.start()
    loaded.world.run_until(lambda: node.replica.core.pipeline.is_restoring)
    hold_apply_thread(loaded, node, 3)


def hold_apply_thread(loaded, node, seconds):
    node.is_apply_stuck = True
    loaded.world.run(seconds)
    node.release_stuck_work()


def own_snapshot(loaded, node):
    node.enter(lambda: node.replica.snapshots.snapshotter.request("the test"))
    loaded.world.run_until(lambda: isinstance(node.replica.core.pipeline.running, SnapshotWork))
    hold_apply_thread(loaded, node, 3)


def slow_sync(loaded, node):
    node.stall_disk(True)
    loaded.world.run(1.9)
    node.stall_disk(False)


def paused_commands(loaded, _node):
    for is_paused in (True, False):
        loaded.cluster.reply(loaded.leader, PauseRequest(request_id=0, is_paused=is_paused, force=not is_paused))
        loaded.world.run(4)


ABSENCES = [
    restart,
    partition,
    cut_from_leader,
    two_partitions,
    partition_and_blip,
    stalled_link,
    freeze,
    frozen_leader,
    received_snapshot,
    own_snapshot,
    slow_sync,
    paused_commands,
]


def wait_until_healthy(loaded):
    """Run until the waits of the catch-up are forgotten."""
    loaded.world.run(5)
    nodes = loaded.cluster.nodes.values()
    for _ in range(60):
        loaded.world.run(1)
        if all(is_ready(node) and node.replica.availability.diagnosis == HEALTHY for node in nodes):
            return
    pytest.fail("a node has not recovered")


@pytest.mark.parametrize("absence", ABSENCES)
def test_node_that_catches_up_is_never_sick(absence):
    """Its entries wait for seconds, and those of the others hardly at all."""
    loaded, node = under_load(**{"log_keep_entries": 10} if absence is received_snapshot else {})
    sick = watch_sickness(loaded)
    absence(loaded, node)
    wait_until_healthy(loaded)
    assert sick == set()


def test_rollout_under_load_makes_no_node_sick():
    """The first two nodes stand by and switch. The last replays what they have applied since then."""
    loaded, _ = under_load(rolling_deploys=True)
    sick = watch_sickness(loaded)
    for node, seconds in zip(loaded.cluster.nodes.values(), (1, 1, AWAY_SECONDS), strict=True):
        node.stop()
        loaded.world.run(seconds)
        node.release = Release("b")
        node.start()
        loaded.world.run_until(partial(is_ready, node), limit=30)
    wait_until_healthy(loaded)
    assert loaded.cluster.leader.replica.status.report()["deploy"]["active_program"].startswith("b")
    assert sick == set()


def test_node_that_catches_up_is_not_the_next_leader():
    """Its log is complete, and its id is the lower one, but all calls would wait for its backlog."""
    loaded, node = under_load()
    other = loaded.cluster.followers[1]
    restart(loaded, node)
    loaded.world.run_until(lambda: node.replica.cluster.catch_up.is_done)
    loaded.world.run(6)
    loaded.leader.stop()
    assert loaded.cluster.wait_for_leader() is other


def test_leader_that_catches_up_gives_way_and_is_not_sick():
    """An operator has chosen it too early."""
    loaded, node = under_load()
    sick = watch_sickness(loaded)
    partition(loaded, node, 2 * AWAY_SECONDS)
    loaded.world.run(1)
    loaded.cluster.request(loaded.leader, TransferLeader(1, node.id))
    loaded.world.run_until(lambda: loaded.cluster.leader is node)
    loaded.world.run(7)
    assert loaded.cluster.leader is not node
    assert sick == set()


@pytest.mark.parametrize("absence", [restart, partition, freeze])
def test_node_that_falls_further_behind_is_sick(absence):
    """It needs three times as long for each command."""
    loaded, node = under_load()
    node.slow_apply = 2 * COST
    absence(loaded, node, 3)
    loaded.world.run(14)
    assert node.replica.availability.is_sick


def test_slow_node_that_keeps_up_is_sick_soon_after_it_has_caught_up():
    """Its waits are shorter than the time that it has lost."""
    busy = BusyCluster(pause=1.2)  # each call takes it 0.6 s, with the receipt
    node = busy.cluster.followers[0]
    node.slow_apply = 0.3
    partition(busy, node, 3)
    busy.run(16)
    assert node.replica.availability.is_sick


def test_slow_node_is_sick_although_its_disk_stalls_now_and_then():
    """Each stall is lost time, but the node catches up in between."""
    loaded = LoadedCluster()
    loaded.offer(partial(loaded.write, cost=0.001), [loaded.client()], 1, 60)
    node = loaded.cluster.followers[0]
    node.slow_apply = 0.35
    sick = watch_sickness(loaded)
    for _ in range(4):
        node.stall_disk(True)
        loaded.world.run(1.3)
        node.stall_disk(False)
        loaded.world.run(5.7)
    assert sick == {node.id}


def test_node_that_gets_stuck_in_its_replay_is_sick_after_a_minute():
    """The replay itself is lost time, so its excuse would never end."""
    busy = BusyCluster(pause=2.0)
    node = busy.cluster.followers[0]
    restart(busy, node, 5)
    node.is_apply_stuck = True
    busy.run(63)
    assert node.replica.availability.is_sick
