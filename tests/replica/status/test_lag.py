"""What a new leader reports about a member that has never responded to it."""

from tests.replica.clusters import Cluster


def after_failover():
    """Return a cluster, the id of its killed leader, and the end of that leader's log."""
    cluster = Cluster(1)
    client = cluster.client()
    for _ in range(5):
        cluster.write(client)
    cluster.world.run(1.0)
    dead = cluster.leader
    end = dead.replica.raft.last_index
    dead.kill()
    cluster.write(client)
    return cluster, str(dead.id), end


def test_a_dead_member_lags_by_the_entries_since_its_last_report():
    """Its match index is 0, but it does not lack the whole log."""
    cluster, dead, end = after_failover()
    status = cluster.leader.replica.status.report()
    assert status["members"][dead]["lag"] == status["last_index"] - end


def test_a_dead_member_without_a_report_has_no_lag():
    """A leader that has started later knows nothing about its log."""
    cluster, dead, _ = after_failover()
    for node in [cluster.leader, *cluster.followers]:
        node.kill()
        node.start()
    assert "lag" not in cluster.wait_for_leader().replica.status.report()["members"][dead]
