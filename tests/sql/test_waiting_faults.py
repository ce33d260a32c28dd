"""Statements that wait at their node while leaders change, and during a deploy."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from octopii import sql
from tests.integration.rollouts import Rollout, wait_for
from tests.sql.locking_connections import contending, increment, long_waits, parked
from tests.support.waiting import wait_until

__all__ = ["long_waits"]  # a fixture

pytestmark = pytest.mark.integration

FAULTS = {
    "kill": lambda cluster: cluster.kill_leader(),
    "pause": lambda cluster: cluster.pause(cluster.leader.id),
    "transfer": lambda cluster: cluster.client.transfer_leader(cluster.leader.id % 3 + 1, timeout=60),
    "restart of all": lambda cluster: cluster.restart(1, 2, 3),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_waiting_statements_survive_a_fault(octopii_cluster, long_waits, fault):
    """Each one reads the commit before it."""
    cluster = octopii_cluster(sql.SqliteStateMachine)
    holder, *waiters = (sql.connect(cluster.client, transactions="locking", timeout=60) for _ in range(4))
    holder.executescript("CREATE TABLE t (n); INSERT INTO t VALUES (0)")
    with ThreadPoolExecutor(3) as pool, closing(holder):
        holder.execute("UPDATE t SET n = 1")
        found = pool.map(increment, waiters)
        wait_until(lambda: sum(map(parked, cluster.nodes.values())) == 3)
        FAULTS[fault](cluster)
        holder.commit()
    assert sorted(found) == [1, 2, 3]


PROGRAM = """
from octopii.sql import SqliteStateMachine

class Database(SqliteStateMachine):
    def release(self):
        return {!r}
"""


@pytest.mark.timeout(300)
def test_contending_writers_survive_a_deploy(tmp_path):
    """No transaction fails, and none reads from a standby."""
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "database.py").write_text(PROGRAM.format(name))
    with Rollout(tmp_path, "database:Database") as cluster:
        cluster.create({"PYTHONPATH": str(tmp_path / "old")})
        with contending(cluster.cluster) as wait_for_commits:
            cluster.roll({"PYTHONPATH": str(tmp_path / "new")}, [3])
            wait_for(cluster.states, ["active", "active", "standby"])
            cluster.roll({"PYTHONPATH": str(tmp_path / "new")}, [2, 1])
            wait_for(cluster.states, ["active"] * 3)
            wait_for_commits()
