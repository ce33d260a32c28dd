"""A leader whose disk is slow or hangs transfers its leadership, but only to a majority with much faster disks."""

import random

import pytest

from octopii import Milliseconds, NoFsync, SyncEach
from octopii.sim.checks.backups import request_backup
from tests.replica.slow_clusters import LIMITS, slow_cluster
from tests.support.sampling import sample


def idle_leader(cluster):
    """Return the leader, and a client that has a session there, once all that it wrote is on disk."""
    leader = cluster.wait_for_leader()
    client = cluster.client(at=leader.id, limits=LIMITS)
    cluster.write(client)
    cluster.world.run(5.0)
    return leader, client


def wait_for_successor(cluster, leader, seconds):
    """Fail unless another node leads within this time."""
    cluster.world.run_until(lambda: cluster.leader not in (None, leader), limit=seconds, what="another one leads")


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1.2, 2.4])
def test_slow_disks_everywhere_cause_no_election(seconds: float) -> None:
    """Nobody else would be a better leader, so it stays."""
    cluster = slow_cluster()
    leader = cluster.wait_for_leader()
    term = leader.replica.raft.term
    cluster.world.conditions.sync_time = (seconds, 1.05 * seconds)
    client = cluster.client(at=leader.id, limits=LIMITS)
    for _ in range(8):
        cluster.wait(client.propose(cluster.name(), timeout=8 * seconds))  # for the command and its receipt
    assert all(call.error is None for call in client.calls)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)


@pytest.mark.slow
def test_followers_with_a_head_start_do_not_count_as_faster() -> None:
    """They sync the second write while the leader's disk is still busy with the first."""
    cluster = slow_cluster()
    leader = cluster.wait_for_leader()
    term = leader.replica.raft.term
    first, second = (cluster.client(at=leader.id, limits=LIMITS) for _ in range(2))
    cluster.write(first)
    cluster.write(second)
    cluster.world.run(5.0)
    cluster.world.conditions.sync_time = (0.4, 0.4)
    leader.sync_time = (0.9, 0.9)
    first.propose(cluster.name(), timeout=20.0)
    cluster.world.run(0.1)
    leader.sync_time = (2.5, 2.5)
    second.propose(cluster.name(), timeout=20.0)
    cluster.world.run(10.0)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)


def test_a_leader_with_the_only_slow_disk_gives_way() -> None:
    """The others had the same entries on disk much earlier."""
    cluster = slow_cluster()
    slow = cluster.wait_for_leader()
    slow.slow_sync = 3.0
    cluster.client(at=slow.id, limits=LIMITS).propose(cluster.name(), timeout=20.0)
    wait_for_successor(cluster, slow, 5.0)


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0.01, 0.05, 0.09])
def test_a_stalled_leader_gives_way_to_moderately_fast_disks(offset: float) -> None:
    """It does not matter where between two ticks the write arrives."""
    cluster = slow_cluster()
    slow, client = idle_leader(cluster)
    cluster.world.run(offset)
    cluster.world.conditions.sync_time = (0.18, 0.18)
    slow.stall_disk(True)
    client.propose(cluster.name(), timeout=20.0)
    wait_for_successor(cluster, slow, 5.0)


def write_with_fast_followers(cluster, count):
    """Write once while only the last `count` followers have fast disks, and return these followers."""
    leader, client = idle_leader(cluster)
    leader.sync_time = (3.0, 3.0)
    cluster.world.conditions.sync_time = (0.6, 0.6)
    fast = cluster.followers[-count:]
    for node in fast:
        node.sync_time = (0.01, 0.01)
    client.propose(cluster.name(), timeout=20.0)
    cluster.world.run(10.0)
    return fast


@pytest.mark.slow
@pytest.mark.parametrize("members", [4, 5])
def test_fast_disks_without_a_majority_cause_no_election(members):
    """A leader with a fast disk would still need a slow one to commit."""
    cluster = slow_cluster(members=members)
    leader = cluster.wait_for_leader()
    term = leader.replica.raft.term
    write_with_fast_followers(cluster, 2)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)


@pytest.mark.slow
def test_a_slow_leader_of_five_gives_way_to_a_fast_majority():
    """One election is enough, because the follower with the slow disk is not chosen."""
    cluster = slow_cluster(members=5)
    term = cluster.wait_for_leader().replica.raft.term
    fast = write_with_fast_followers(cluster, 3)
    assert cluster.leader in fast
    assert cluster.leader.replica.raft.term == term + 1


@pytest.mark.slow
@pytest.mark.parametrize("round_trip", [0.3, 0.9])
def test_a_stalled_leader_gives_way_to_a_distant_majority(round_trip):
    """Their acknowledgements take long, but the leader's sync takes much longer."""
    cluster = slow_cluster(round_trip=round_trip)
    leader, client = idle_leader(cluster)
    leader.stall_disk(True)
    client.propose(cluster.name(), timeout=20.0)
    wait_for_successor(cluster, leader, 2.0 + 12 * round_trip)


@pytest.mark.slow
@pytest.mark.parametrize(("sync_seconds", "limit"), [(1.0, 12.0), (20.0, 70.0)])
def test_a_stalled_leader_gives_way_to_slow_disks(sync_seconds, limit):
    """It waits eight times as long as they have needed, but only up to a limit."""
    cluster = slow_cluster()
    leader, client = idle_leader(cluster)
    usual = cluster.world.conditions.sync_time
    cluster.world.conditions.sync_time = (sync_seconds, sync_seconds)
    leader.stall_disk(True)
    client.propose(cluster.name(), timeout=20.0)
    cluster.world.run(0.5)
    cluster.world.conditions.sync_time = usual
    wait_for_successor(cluster, leader, limit)


def begin_sync_without_entries(cluster, leader):
    """Let the leader begin to sync a snapshot's manifest."""
    request_backup(leader, "the test")
    cluster.world.run_until(lambda: leader.replica.core.writer.running_sync is not None, what="the sync begins")
    assert leader.replica.raft.log_on_disk[1] == leader.replica.raft.last_index


@pytest.mark.slow
def test_a_leader_that_stalls_in_a_sync_without_entries_gives_way():
    """The next command does not wait for that sync for ever, so the followers can show that they are faster."""
    cluster = slow_cluster()
    leader, client = idle_leader(cluster)
    leader.stall_disk(True)
    begin_sync_without_entries(cluster, leader)
    client.propose(cluster.name(), timeout=20.0)
    wait_for_successor(cluster, leader, 5.0)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", [SyncEach(), Milliseconds(5000), NoFsync()], ids=repr)
def test_a_slow_sync_without_entries_causes_no_election_among_slow_disks(schedule):
    """Followers that acknowledge an entry before they sync it do not count as fast."""
    cluster = slow_cluster(fsync_schedule=schedule)
    leader, client = idle_leader(cluster)
    term = leader.replica.raft.term
    cluster.world.conditions.sync_time = (2.5, 2.5)
    begin_sync_without_entries(cluster, leader)
    client.propose(cluster.name(), timeout=20.0)
    cluster.world.run(20.0)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)


@pytest.mark.slow
def test_disks_that_were_faster_earlier_cause_no_election():
    """What the followers needed for an entry counts only until the leader has that entry on disk."""
    cluster = slow_cluster(result_checks="receipts")  # so that a write has one slow sync
    leader, client = idle_leader(cluster)
    term = leader.replica.raft.term
    leader.sync_time = (1.0, 1.0)
    cluster.write(client)
    leader.sync_time = None  # several such syncs would be a reason to give way
    cluster.world.run(5.0)
    leader.sync_time = cluster.world.conditions.sync_time = (3.0, 3.0)
    client.propose(cluster.name(), timeout=20.0)
    cluster.world.run(10.0)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(100), 0, 1, 2, 3))
def test_writes_continue_whenever_the_disk_of_the_leader_hangs(seed):
    """The seed chooses the settings, the speed of links and disks, and the moment."""
    rng = random.Random(seed)
    cluster = slow_cluster(
        seed=seed,
        members=rng.choice([3, 5]),
        round_trip=rng.choice([0.001, 0.1, 0.5]),
        result_checks=rng.choice(["majority", "receipts", "verdicts"]),
        fsync_schedule=rng.choice([SyncEach(), Milliseconds(200)]),
        snapshot_every_entries=rng.choice([3, 1000]),
    )
    leader, client = idle_leader(cluster)
    cluster.world.conditions.sync_time = (0.001, rng.choice([0.002, 0.4]))
    cluster.world.at(rng.uniform(0.0, 2.0), lambda: leader.stall_disk(True))
    for _ in range(20):
        client.propose(cluster.name(), timeout=20.0)
        cluster.world.run(rng.uniform(0.0, 0.5))
    wait_for_successor(cluster, leader, 20.0)
    cluster.write(cluster.client(at=cluster.leader.id, limits=LIMITS))
    leader.stall_disk(False)
    cluster.recover()
    cluster.check()


@pytest.mark.heavy
def test_writes_continue_with_new_seeds(sweep):
    """The same in runs that no test has tried before."""
    sweep(test_writes_continue_whenever_the_disk_of_the_leader_hangs)
