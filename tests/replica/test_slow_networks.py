"""Links with high latency or low bandwidth, and slow disks: the cluster is slow, but works, without elections."""

import statistics

import msgspec
import pytest

from octopii.sim.world.client import patient_limits
from octopii.sim.world.links import LinkConditions
from octopii.wire.requests import Consistency
from tests.replica.clusters import Cluster
from tests.replica.slow_clusters import LIMITS, MBIT, slow_cluster, write_large


def resent_share(cluster: Cluster) -> float:
    """Bytes of entries and snapshots that were sent, relative to those that had to be."""
    meters = [meter for meter in cluster.world.network.meters if meter.needed_bytes]
    return max(meter.sent_bytes / meter.needed_bytes for meter in meters)


@pytest.mark.slow
def test_large_writes_cause_no_election() -> None:
    """Heartbeats arrive while data waits for the link, and each byte is sent once."""
    cluster = slow_cluster(bandwidth=10 * MBIT)
    leader = cluster.wait_for_leader()
    term, began = leader.replica.raft.term, cluster.world.now
    calls = write_large(cluster, leader, 64, 100_000, timeout=60.0)
    cluster.wait(*calls)
    assert all(call.error is None for call in calls)
    assert cluster.world.now - began < 1.2 * 64 * 100_000 / (10 * MBIT)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)
    assert resent_share(cluster) < 1.3


@pytest.mark.slow
@pytest.mark.parametrize("through", ["leader", "follower", "any"])
def test_a_large_call_that_its_client_repeats_is_replicated_once(through: str) -> None:
    """It takes several request timeouts. Each copy in the log would delay the next calls, which are repeated too."""
    size, cluster = 500_000, slow_cluster(bandwidth=MBIT)
    leader = cluster.wait_for_leader()
    at = {"leader": leader.id, "follower": cluster.followers[0].id, "any": None}[through]
    connection = msgspec.structs.replace(LIMITS.connection, follow_leader=at is None)  # or like a node's own calls
    client = cluster.client(at=at, limits=msgspec.structs.replace(LIMITS, request_timeout=1.0, connection=connection))
    cluster.write(client)
    if at is None:  # the copies from other nodes reach the leader at once, and the disks hold the entry back
        cluster.world.conditions.link = None
        for follower in cluster.followers:
            follower.slow_sync = 4.0
    call = client.propose(cluster.name().ljust(size, b"."), timeout=30.0)
    cluster.wait(call)
    cluster.world.run(5.0)
    assert call.error is None
    assert size < leader.replica.store.size_from(1) < 1.3 * size


@pytest.mark.slow
def test_a_client_repeats_nothing_while_its_calls_are_answered_in_order() -> None:
    """The last one waits for three request timeouts, but only behind the others."""
    cluster = slow_cluster(bandwidth=MBIT, result_checks="receipts")  # or the first receipt follows the last call
    client = cluster.client(limits=patient_limits(1.0))
    cluster.write(client)
    calls = []
    for _ in range(8):
        calls.append(client.propose(cluster.name().ljust(50_000, b"."), timeout=30.0))
        cluster.world.run(0.02)
    while not calls[-1].done:
        cluster.world.run(0.1)
        assert [node.replica.calls.proposals.pending for node in cluster.followers] == [(0, 0)] * 2
    assert all(call.error is None for call in calls)


@pytest.mark.parametrize("round_trip", [0.3, 1.0])
def test_a_follower_answers_queries_at_any_round_trip_time(round_trip: float) -> None:
    """It takes two round trips: one to the leader, and one from there to a quorum."""
    cluster = slow_cluster(round_trip=round_trip)
    began = cluster.world.now
    query = cluster.client(at=cluster.followers[0].id, limits=LIMITS).query(Consistency.LINEARIZABLE, timeout=30.0)
    cluster.wait(query)
    assert query.error is None
    assert cluster.world.now - began < 3 * round_trip + 0.3


@pytest.mark.slow
def test_a_member_catches_up_over_a_link_of_low_bandwidth() -> None:
    """While it receives the entries that it has missed, the leader does not send them again."""
    size, bandwidth = 500_000, 0.25 * MBIT
    cluster = slow_cluster()
    leader = cluster.wait_for_leader()
    follower = cluster.followers[0]
    follower.kill()
    cluster.wait(*write_large(cluster, leader, 10, size // 10, timeout=10.0))
    cluster.world.conditions.link = LinkConditions(delay=(0.2, 0.21), bandwidth=bandwidth)
    began = cluster.world.now
    follower.start()
    cluster.world.run_until(lambda: cluster.applied(follower), limit=5 * size / bandwidth, what="it has caught up")
    assert cluster.world.now - began < 1.2 * size / bandwidth + 5.0
    assert resent_share(cluster) < 1.3


@pytest.mark.slow
def test_a_snapshot_arrives_over_a_link_of_low_bandwidth() -> None:
    """Its bytes are sent once, even if each chunk takes longer than an election timeout."""
    size, bandwidth = 1_000_000, 0.25 * MBIT
    cluster = slow_cluster(
        snapshot_chunk_bytes=256 << 10, snapshot_window_bytes=512 << 10, log_keep_entries=0, snapshot_every_entries=5
    )
    leader = cluster.wait_for_leader()
    follower = cluster.followers[0]
    follower_end = follower.replica.store.last_index()
    follower.kill()
    cluster.wait(*write_large(cluster, leader, 10, size // 10, timeout=10.0))
    for _ in range(10):  # enough entries for a snapshot with the large names
        cluster.write(cluster.clients[0])
    cluster.world.run(1.0)
    missing = follower_end + 1
    assert leader.replica.store.first_index() > missing, "only a snapshot can help"
    cluster.world.conditions.link = LinkConditions(delay=(0.01, 0.011), bandwidth=bandwidth)
    began = cluster.world.now
    follower.start()
    cluster.world.run_until(lambda: cluster.applied(follower), limit=5 * size / bandwidth, what="it has caught up")
    assert cluster.world.now - began < 1.2 * size / bandwidth + 5.0
    assert resent_share(cluster) < 1.3


def test_a_client_follows_the_leadership() -> None:
    """The former leader, whose disk may be slow, tells it who leads."""
    cluster = slow_cluster()
    leader, successor = cluster.wait_for_leader(), cluster.followers[0]
    client = cluster.client(at=leader.id, limits=LIMITS)
    cluster.write(client)
    leader.replica.raft.transfer_leader(successor.id)
    cluster.world.run(1.0)
    leader.pause()
    call = client.propose(cluster.name(), timeout=0.5)
    cluster.wait(call)
    assert call.error is None


@pytest.mark.slow
def test_a_paused_leader_does_not_blame_its_disk() -> None:
    """The sync takes eight seconds, but the process could not have noticed its end for most of the last four."""
    cluster = slow_cluster(election_timeout=4.0)
    leader = cluster.wait_for_leader()
    term = leader.replica.raft.term
    leader.stall_disk(True)
    cluster.client(at=leader.id, limits=LIMITS).propose(cluster.name(), timeout=20.0)
    cluster.world.run(5.0)
    leader.pause()
    cluster.world.run(3.5)
    leader.resume()
    cluster.world.run(0.5)
    leader.stall_disk(False)
    cluster.world.run(3.0)
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)


@pytest.mark.slow
def test_a_leader_is_found_although_votes_take_longer_than_the_timeout() -> None:
    """Two nodes that ask for votes at the same time do not block each other, and the first quorum check waits."""
    seconds = []
    for seed in range(9):
        cluster = slow_cluster(round_trip=1.1, seed=seed)
        cluster.world.run(3.0)
        cluster.wait_for_leader().crash()
        began = cluster.world.now
        leader = cluster.wait_for_leader()
        seconds.append(cluster.world.now - began)
        term = leader.replica.raft.term
        cluster.world.run(10.0)
        assert (cluster.leader, leader.replica.raft.term) == (leader, term)
    assert statistics.median(seconds) < 5.0, "one election timeout to notice, and two round trips for the votes"


@pytest.mark.slow
def test_a_new_leader_sends_no_snapshot_before_it_knows_the_logs() -> None:
    """Until their first acknowledgement arrives, the members seem to lack the whole log."""
    cluster = Cluster(5, snapshot_lag_threshold=20, log_keep_entries=1000, snapshot_every_entries=30)
    client = cluster.client()
    for _ in range(40):
        cluster.wait(client.propose(b"y" * 500))
    cluster.settle()
    cluster.world.conditions.link = LinkConditions(delay=(0.08, 0.08), bandwidth=1000 * MBIT)
    successor = cluster.followers[0]
    cluster.wait_for_leader().replica.raft.transfer_leader(successor.id)
    for _ in range(100):
        cluster.world.run(0.02)
        assert not successor.replica.snapshots.sender.peers
    assert cluster.leader is successor
