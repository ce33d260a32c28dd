"""Real processes change their program by a rolling restart, and contradict no answer."""

import contextlib

import pytest

from octopii import BlockingClient, sql
from tests.cli.processes import octopii
from tests.integration.rollouts import (
    MIGRATION,
    Application,
    Customer,
    Rollout,
    assert_all_have,
    marks,
    other_sqlite,
    receipts,
    release,
    wait_for,
)
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

SQL = "octopii.sql:SqliteStateMachine"


def test_a_bug_fix_is_rolled_forwards_and_back_and_then_a_migration(tmp_path):
    """With default timeouts no call fails or is applied twice, a lock is kept, and each job exists once."""
    first, fixed = release(tmp_path), release(tmp_path, "b", step=2)
    with Rollout(tmp_path) as cluster, BlockingClient(cluster.cluster) as client:
        cluster.create(first)
        with client.lock("deploy") as lock, Customer(client) as customer:
            customer.wait_for_orders()
            for environment in (fixed, first, release(tmp_path, "c", suffix=MIGRATION)):
                cluster.roll(environment)
                customer.wait_for_orders()
                client.kv.put("fenced", "write", fence=lock)
        assert (marks(customer.accepted), marks(customer.rejected)) == ("abac", "b")
        assert_all_have(cluster, [each if each[0] == "c" else each.upper() for each in customer.accepted])
        assert receipts(client) == customer.accepted
        assert cluster.states() == ["active"] * 3


def test_embedded_nodes_roll_and_their_own_calls_work_while_they_stand_by(tmp_path):
    """The last old node keeps its lock and its watch when the switch makes it a standby."""
    addresses, nodes, orders = free_addresses(3), {}, []
    old, new = release(tmp_path), release(tmp_path, "b")

    def start(node_id, environment):
        application = Application(tmp_path, node_id, addresses, environment)
        nodes[node_id] = stack.enter_context(contextlib.closing(application))

    def replace(node_id):
        nodes[node_id].stop()
        start(node_id, new)
        wait_for(lambda: nodes[node_id]("node.status['not_ready']"), [])

    def check(mark, states):
        wait_for(lambda: [each("node.status['deploy']['state']") for each in nodes.values()], states)
        for each in nodes.values():
            orders.append(f"{mark}{len(orders)}")
            assert each(f"node.call(Shop.order, {len(orders) - 1})") == orders[-1]
            assert each("node.call(Shop.listed)") == orders

    with contextlib.ExitStack() as stack:
        for node_id in (1, 2, 3):
            start(node_id, old)
        check("a", ["active"] * 3)
        nodes[1]("(lock := node.lock('deploy')).acquire()")
        nodes[1]("node.kv.put('key', 'before') and None")
        assert nodes[1]("next(watch := node.kv.watch('key')).value.decode()") == "before"
        replace(3)
        check("a", ["active", "active", "standby"])
        replace(2)
        check("b", ["standby", "active", "active"])
        nodes[1]("node.kv.put('key', 'after', fence=lock) and lock.release()")
        assert nodes[1]("next(watch).value.decode()") == "after"
        replace(1)
        check("b", ["active"] * 3)


@pytest.fixture
def old_sqlite():
    """The environment with an SQLite that writes a float as text with 15 digits; from 3.53 on there are 17."""
    return {"PYTHONPATH": other_sqlite()}


def test_a_new_version_of_sqlite_is_a_deploy_and_loses_no_commit(tmp_path, old_sqlite):
    """At each step, a transaction stores what it has read from the leader, and that depends on the version.

    An export warns if it applies the log with another version.
    """
    with Rollout(tmp_path, SQL) as cluster, BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
        cluster.create(old_sqlite)
        db, committed = sql.connect(client, transactions="locking"), []
        db.execute("CREATE TABLE lines (read TEXT, converted TEXT)")
        for node_id in (None, 3, 2, 1):
            if node_id:
                cluster.restart(node_id, {})
            with db:
                db.execute("BEGIN")
                (line,) = db.execute("SELECT '' || (100 / 3.0)").fetchone()
                db.execute("INSERT INTO lines VALUES (?, 100 / 3.0)", (line,))
            committed.append((line, line))
            if node_id == 3:
                export = ("snapshot", "export", tmp_path / "node-1", tmp_path / "backup", "--state-machine", SQL)
                assert b"sqlite3.51.3 has applied" in octopii(*export).stderr
        assert committed[0] == committed[1] != committed[2] == committed[3]
        for node_id in cluster.servers:
            with cluster.pinned(node_id) as pinned:
                assert sql.connect(pinned, autocommit=True).execute("SELECT * FROM lines").fetchall() == committed


def test_founders_with_different_versions_of_sqlite_begin_with_that_of_the_majority(tmp_path, old_sqlite):
    """The other one stands by."""
    with Rollout(tmp_path, SQL) as cluster:
        cluster.create(old_sqlite, {}, {}, is_named=False)
        wait_for(cluster.states, ["standby", "active", "active"])
        deploy = cluster.status(1)["deploy"]
        assert "sqlite3.51" in deploy["program"]
        assert f"sqlite{sql.sqlite_version}" in deploy["active_program"]
        cluster.restart(1, {})
        wait_for(cluster.states, ["active"] * 3)
