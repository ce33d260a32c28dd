"""The clusters with which the tests of the claims in the Raft paper and the thesis begin."""

from tests.raft.harness import Cluster

THREE = "cluster 1 2 3 pre_vote=0 check_quorum=0"

ELECTION_TICKS = 10


def run(*commands: str) -> Cluster:
    """A new cluster after these commands."""
    cluster = Cluster()
    cluster.do(*commands)
    return cluster


def led(founding: str = THREE, *commands: str) -> Cluster:
    """A cluster led by node 1 in term 1, all quiet, after these commands."""
    return run(founding, "campaign 1", "stabilize", *commands)
