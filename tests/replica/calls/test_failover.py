"""How long calls wait when the leader changes, in simulated time."""

import statistics

import pytest

from tests.replica.clusters import Cluster
from tests.replica.slow_clusters import LIMITS, slow_cluster
from tests.support.sampling import sample

CALL_SECONDS = 0.02
"""Seconds between two calls of a client, which does not wait for results."""


class Load:
    """A client that makes calls all the time."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._client = cluster.client(limits=LIMITS)
        self._is_running = True
        self._next()

    def _next(self) -> None:
        if self._is_running:
            self._client.propose(self._cluster.name(), timeout=60.0)
            self._cluster.world.at(CALL_SECONDS, self._next)

    def finish(self) -> list[float]:
        """Return the seconds that each call took, sorted. All have to succeed."""
        self._is_running = False
        self._cluster.wait(*self._client.calls)
        assert [call.error for call in self._client.calls if call.error is not None] == []
        return sorted(call.ended_at - call.started_at for call in self._client.calls)


@pytest.mark.slow
def test_a_crashed_leader_costs_at_most_one_and_a_half_election_timeouts() -> None:
    """This is the median of 20 crashes until a write succeeds again."""
    seconds = []
    for seed in range(20):
        cluster = slow_cluster(seed=seed)
        cluster.wait_for_leader().crash()
        began = cluster.world.now
        leader = cluster.wait_for_leader()
        cluster.write(cluster.client(at=leader.id))
        seconds.append(cluster.world.now - began)
    assert statistics.median(seconds) <= 1.5


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(3), 0))
def test_a_planned_change_of_leader_fails_no_call_and_delays_none_for_long(seed: int) -> None:
    """The leader is transferred, and then every node is restarted. No call takes ten times the 99th percentile."""
    cluster = slow_cluster(seed=seed)
    load = Load(cluster)
    cluster.world.run(1.0)
    leader, successor = cluster.wait_for_leader(), cluster.followers[0]
    leader.replica.raft.transfer_leader(successor.id)
    cluster.world.run_until(lambda: cluster.leader is successor, what="the successor leads")
    for node in list(cluster.nodes.values()):
        cluster.world.run(1.0)
        node.stop()
        node.start()
    cluster.world.run(1.0)
    seconds = load.finish()
    p99 = seconds[len(seconds) * 99 // 100]
    assert seconds[-1] <= 10 * p99, f"{seconds[-1]:.3f} s, and the 99th percentile is {p99:.3f} s"
