"""`LocalCluster`, on which users' tests run."""

import pytest

from octopii.machines import KvStateMachine
from octopii.replica.cluster.bootstrap import ClusterBootstrap
from octopii.testing.cluster import LocalCluster


@pytest.mark.slow
def test_a_started_cluster_has_all_its_voters(octopii_cluster, monkeypatch):
    """Until then, the loss of the first node would be that of the only voter."""
    add, ticks = ClusterBootstrap._add_initial_members, []

    def add_slowly(bootstrap):
        ticks.append(None)
        if not bootstrap._node.raft.conf_state.learners or len(ticks) > 30:
            add(bootstrap)

    monkeypatch.setattr(ClusterBootstrap, "_add_initial_members", add_slowly)
    cluster = octopii_cluster(KvStateMachine)
    assert [sorted(node.conf_state.voters) for node in cluster.nodes.values()] == [[1, 2, 3]] * 3


def test_the_directory_may_be_a_str(tmp_path):
    """`tempfile.TemporaryDirectory` gives one."""
    with LocalCluster(KvStateMachine, directory=str(tmp_path), nodes=1):
        assert (tmp_path / "node-1").is_dir()
