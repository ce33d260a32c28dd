"""What slows all nodes, or whichever node leads, is no sickness."""

from functools import partial
from itertools import pairwise, product

import pytest

from octopii.replica.apply.work import QueryWork, SnapshotWork
from octopii.replica.core.availability import ApplyStall
from octopii.sim.checks.backups import request_backup
from octopii.wire.requests import Consistency, Query
from tests.replica.clusters import Node
from tests.replica.health.busy_clusters import LIMITS, BusyCluster, is_ready, move_away, starve
from tests.replica.slow_clusters import slow_cluster
from tests.support.sampling import sample

pytestmark = pytest.mark.integration

BOTH_DELAYS = "slow_apply slow_sync"


def slow_disks(busy):
    longest = busy.rng.choice([0.1, 0.5, 1.5])
    busy.world.conditions.sync_time = (longest * busy.rng.choice([0.1, 0.9]), longest)


def slow_commands(busy):
    seconds = busy.rng.choice([0.1, 0.5, 5.0])
    for node in busy.nodes:
        node.slow_apply = seconds * busy.rng.uniform(0.9, 1.1)


def disks_that_come_and_go(busy, seconds=0.5):
    for node in busy.nodes:
        node.slow_sync = seconds
    busy.world.at(busy.rng.uniform(0.5, 6.0), lambda: disks_that_come_and_go(busy, 0.5 - seconds))


def one_busy_core(busy):
    share = busy.rng.choice([0.02, 0.1])
    for place, node in enumerate(busy.nodes):
        busy.world.at(place * share, lambda node=node: starve(node, (len(busy.nodes) - 1) * share, share))


def pauses_of_the_host(busy):
    running = busy.rng.uniform(0.1, 2.0)
    for node in busy.nodes:
        starve(node, 0.5, running)


def long_distances(busy):
    for node in busy.nodes:
        move_away(node, 0.4)


@pytest.mark.parametrize("seed", sample(range(12), 0))
@pytest.mark.parametrize(
    "begin", [slow_disks, slow_commands, disks_that_come_and_go, one_busy_core, pauses_of_the_host, long_distances]
)
def test_common_slowness_makes_no_node_sick(begin, seed):
    """Nor does it cause an election. The seed chooses its degree, the number of voters and the rate of calls."""
    busy = BusyCluster(seed=seed, members=5 if seed % 4 == 3 else 3, pause=(0.3, 0.1, 1.5)[seed % 3])
    begin(busy)
    busy.run(25)
    assert (busy.elections, busy.most_sick) == ([], 0)


@pytest.mark.parametrize("delay", sample(["slow_apply", "slow_sync", BOTH_DELAYS], "slow_apply", BOTH_DELAYS))
def test_load_of_the_leader_moves_it_once_in_each_doubling_period(delay):
    """Whichever node leads is slow."""
    busy = BusyCluster(pause=0.6)

    def load_the_leader():
        for node, name in product(busy.nodes, delay.split()):
            setattr(node, name, 0.5 if node.replica.leadership.is_leader else 0.0)

    busy.run(110, load_the_leader)
    first, second = (later - earlier for earlier, later in pairwise(busy.elections))
    assert first >= 30
    assert second >= 60
    assert busy.most_sick == 1


def slow_down_work(monkeypatch, kind, seconds):
    """Let each work item of this type take long, on every node."""
    delay = property(lambda node: seconds if isinstance(node.replica.core.pipeline.running, kind) else 0.0)
    monkeypatch.setattr(Node, "slow_apply", delay, raising=False)


def test_heavy_queries_do_not_make_the_leader_sick(monkeypatch):
    """Commands wait behind them most of the time."""
    busy = BusyCluster()
    slow_down_work(monkeypatch, QueryWork, 0.8)
    reader = busy.cluster.client(at=busy.first_leader.id, limits=LIMITS)
    for _ in range(12):
        reader.query()
        busy.run(1)
    assert max(call.ended_at - call.started_at for call in busy.client.calls if call.done) > 0.5
    assert (busy.elections, busy.most_sick) == ([], 0)


def test_long_snapshots_move_the_leadership_once_in_a_period(monkeypatch):
    """Each leader takes one, which holds its commands up for longer than a stuck command may."""
    busy = BusyCluster(pause=0.5)
    slow_down_work(monkeypatch, SnapshotWork, 6.0)
    for _ in range(3):
        request_backup(busy.cluster.leader, "the test")
        busy.run(11)
    assert (len(busy.elections), busy.most_sick) == (1, 1)


def test_work_that_would_fail_calls_moves_the_leadership_in_a_back_off(monkeypatch):
    """Commands behind it get their results within the default timeout."""
    busy = BusyCluster(pause=0.5)
    for seconds in (6.0, 40.0):
        slow_down_work(monkeypatch, SnapshotWork, seconds)
        request_backup(busy.cluster.leader, "the test")
        busy.run(12)
    assert len(busy.elections) == 2
    assert max((call.ended_at if call.done else busy.world.now) - call.started_at for call in busy.client.calls) < 9


def test_repeated_report_holds_up_writes_no_longer_than_the_first(monkeypatch):
    """The second query runs in a back-off, which would save no election: the query outlasts any excuse."""
    busy = BusyCluster(pause=0.1)
    slow_down_work(monkeypatch, QueryWork, 12.0)
    for _ in range(2):
        busy.cluster.client(at=busy.cluster.leader.id, limits=LIMITS).query(timeout=1.0)  # so it runs only once
        busy.run(22)
    assert len(busy.elections) == 2
    assert max(call.ended_at - call.started_at for call in busy.client.calls if call.done) < 5


def test_back_off_after_reports_does_not_hide_a_slow_disk(monkeypatch):
    """It excuses only waits for the state machine."""
    busy = BusyCluster(pause=0.2)
    slow_down_work(monkeypatch, QueryWork, 6.0)
    for seconds in (37, 24):
        busy.cluster.client(at=busy.cluster.leader.id, limits=LIMITS).query(timeout=1.0)  # so it runs only once
        busy.run(seconds)
    assert len(busy.elections) == 2
    busy.cluster.leader.slow_sync = 0.5
    busy.run(6)
    assert len(busy.elections) == 3


@pytest.mark.parametrize("lead", [0.0, 2.0], ids=["together", "followers end first"])
def test_shared_snapshot_causes_no_election(monkeypatch, lead):
    """The followers apply a command just before their snapshots, and the leader only after its own."""
    cluster = slow_cluster()
    client = cluster.client(limits=LIMITS)
    cluster.write(client)
    leader, term = cluster.leader, cluster.leader.replica.raft.term
    slow_down_work(monkeypatch, SnapshotWork, 8.0 + lead)
    request_backup(leader, "the test")
    call = client.propose(cluster.name(), timeout=60.0)
    cluster.world.run(0.3)
    slow_down_work(monkeypatch, SnapshotWork, 8.0)
    for node in cluster.followers:
        node.enter(
            partial(node.replica.snapshots.snapshotter.request, "the test")
        )  # a backup would wait for the leader
    cluster.world.run(15)
    assert call.ended_at - call.started_at > 8
    assert leader.replica.raft.term == term


@pytest.mark.parametrize("fault", [Node.pause, lambda node: node.stall_disk(True)], ids=["silent", "sick"])
def test_snapshot_counts_as_shared_without_a_voter_that_cannot_serve(monkeypatch, fault):
    """Otherwise a load balancer would have no node."""
    busy = BusyCluster(pause=0.5)
    useless, follower = busy.cluster.followers
    fault(useless)
    busy.run(4)
    slow_down_work(monkeypatch, SnapshotWork, 9.0)
    for node in (busy.first_leader, follower):
        node.enter(partial(node.replica.snapshots.snapshotter.request, "the test"))
    busy.run(3)
    for node in (busy.first_leader, follower):
        node.replica.availability.stall = ApplyStall("", "is still taking a snapshot", "", seconds=3.0)
        assert node.replica.status.readiness.missing() == []


def test_snapshot_counts_as_shared_with_a_voter_that_it_has_made_sick(monkeypatch):
    """Of two voters that run, the one that begins last stays ready."""
    busy = BusyCluster(pause=0.5)
    dead, follower = busy.cluster.followers
    dead.kill()
    slow_down_work(monkeypatch, SnapshotWork, 9.0)
    for node, seconds in ((follower, 5), (busy.first_leader, 3)):
        node.enter(partial(node.replica.snapshots.snapshotter.request, "the test"))
        busy.run(seconds)
    assert follower.replica.availability.is_sick
    busy.first_leader.replica.availability.stall = ApplyStall("", "is still taking a snapshot", "", seconds=3.0)
    assert busy.first_leader.replica.status.readiness.missing() == []


def test_queue_of_queries_that_moves_causes_no_election(monkeypatch):
    """They have no patience, like those of old clients, so commands wait behind them for many seconds."""
    busy = BusyCluster(pause=0.5)
    slow_down_work(monkeypatch, QueryWork, 0.2)
    for number in range(40):
        busy.cluster.request(busy.first_leader, Query(number, Consistency.STALE, [b""]))
    busy.run(10)
    assert (busy.elections, busy.most_sick) == ([], 0)


def test_stuck_leader_gives_way_soon_after_a_shared_snapshot(monkeypatch):
    """The snapshot excuses only the entries that have waited for it."""
    busy = BusyCluster(pause=0.5)
    slow_down_work(monkeypatch, SnapshotWork, 30.0)
    for node in busy.nodes:
        request_backup(node, "the test")
    busy.run(31)
    assert busy.elections == []
    busy.first_leader.is_apply_stuck = True
    busy.run(6)
    assert len(busy.elections) == 1


def test_node_that_holds_its_own_interpreter_is_not_starved():
    """Its ticks are just as late, but it uses CPU time meanwhile."""
    busy = BusyCluster(pause=0.5)
    node = busy.cluster.followers[0]
    starve(node, 0.4, 0.3)
    busy.run(10, lambda: setattr(node.replica.health.meter, "cpu_time", busy.world.now))
    assert busy.most_sick == 0


def test_distant_member_stays_ready():
    """So it blocks no rollout."""
    busy = BusyCluster(pause=0.5)
    distant = busy.cluster.followers[0]
    move_away(distant, 0.6)
    busy.run(15)
    assert is_ready(distant)
    assert (busy.elections, busy.most_sick) == ([], 0)


def test_member_that_catches_up_is_not_sick():
    """Its replay takes seconds."""
    busy = BusyCluster(pause=0.05, max_append_bytes=1024)
    late = busy.cluster.followers[0]
    late.kill()
    busy.run(10)
    late.slow_apply = 0.9
    late.start()
    busy.run(5)
    assert not late.replica.cluster.catch_up.is_done
    late.slow_apply = 0.0
    busy.run(2)
    assert is_ready(late)
    assert (busy.elections, busy.most_sick) == ([], 0)


@pytest.mark.parametrize("delay", ["slow_apply", "slow_sync"])
def test_one_long_wait_of_the_leader_causes_no_election(delay):
    """That includes the calls that have queued behind it."""
    busy = BusyCluster(pause=0.05)
    setattr(busy.first_leader, delay, 1.5)
    busy.run(0.5)
    setattr(busy.first_leader, delay, 0.0)
    busy.run(5)
    assert (busy.elections, busy.most_sick) == ([], 0)
