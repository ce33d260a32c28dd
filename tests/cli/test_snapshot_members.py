"""Snapshots and backups while a member stands by, has halted or lags."""

import json
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from octopii import BlockingClient, NotApplied, command, sql
from octopii.cli.common import Cluster
from octopii.cli.exit_codes import EXIT_NOT_APPLIED
from octopii.machines import KvStateMachine
from tests.cli.processes import invoke, one_line
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

LONGER_THAN_THE_TEST = ("--timeout", "1h")


class Notes(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE notes (text TEXT)",)

    last: str = ""

    @command
    def add(self, text: str) -> None:
        self.last = text
        self.db.execute("INSERT INTO notes VALUES (?)", (text,))


class Fragile(KvStateMachine):
    lacks_memory = False

    def apply(self, command):
        if self.lacks_memory:
            raise MemoryError
        return super().apply(command)


def create(cluster, through, *options):
    return invoke("snapshot", "create", *options, *LONGER_THAN_THE_TEST, "--cluster", cluster.addresses[through])


def nodes_in(ran):
    return [line.partition(":")[0] for line in ran.stdout.decode().splitlines()]


@pytest.fixture
def forwarded_port(monkeypatch):
    """Commands stay with the node that they were given, as if they could not reach the leader."""
    monkeypatch.setattr(Cluster, "connect", lambda cluster, **_: cluster.connect_to(cluster.addresses[0]))


@pytest.fixture
def deploying(octopii_cluster):
    """A cluster whose node 2 stands by, and has missed the note "new"."""
    cluster = octopii_cluster(Notes, election_timeout=1.0, program="a")
    wait_until(lambda: all(node.status["deploy"]["state"] == "active" for node in cluster.nodes.values()))
    cluster._settings["program"] = "b"
    cluster.restart(2)
    wait_until(
        lambda: cluster.nodes[2].status["deploy"]["state"] == "standby" and not cluster.nodes[2].status["not_ready"]
    )
    cluster.client.call(Notes.add, "new")
    return cluster


@pytest.mark.parametrize("through", [1, 2])
def test_a_standby_is_named_and_keeps_no_other_node_from_its_snapshot(deploying, through):
    ran = create(deploying, through, "--every-node")
    assert (ran.returncode, nodes_in(ran)) == (EXIT_NOT_APPLIED, ["node 1", "node 3"])
    assert b"no snapshot on node 2" in ran.stderr
    assert b"standby" in ran.stderr


def test_every_node_takes_a_snapshot_once_the_deploy_has_ended(deploying):
    """That is the remedy in the message about a standby."""
    deploying.restart(3)
    deploying.restart(1)
    wait_until(lambda: all(node.status["deploy"]["state"] == "active" for node in deploying.nodes.values()))
    ran = create(deploying, 2, "--every-node")
    assert (ran.returncode, nodes_in(ran)) == (0, ["node 1", "node 2", "node 3"])


def test_a_standby_that_has_to_be_dialled_is_not_credited_with_the_snapshot_of_another_node(deploying, monkeypatch):
    node_status = BlockingClient.node_status

    def without_relay(client, *, node_id=0):
        if node_id:
            raise NotApplied(f"not connected to node {node_id}")
        return node_status(client)

    monkeypatch.setattr(BlockingClient, "node_status", without_relay)
    ran = create(deploying, 1, "--every-node")
    assert (ran.returncode, nodes_in(ran)) == (EXIT_NOT_APPLIED, ["node 1", "node 3"])


def test_an_active_member_takes_the_snapshot_while_a_standby_leads(deploying, monkeypatch):
    """A standby leads only for a moment, so the test changes the status instead."""
    node_status = BlockingClient.node_status
    monkeypatch.setattr(BlockingClient, "node_status", lambda *args, **ids: node_status(*args, **ids) | {"leader": 2})
    acknowledged = deploying.client.read_index()
    assert json.loads(create(deploying, 2, "--json").stdout)["index"] >= acknowledged


@pytest.mark.usefixtures("forwarded_port")
def test_backups_through_a_standby_have_the_latest_command(deploying, tmp_path):
    standby, machine = ("--cluster", deploying.addresses[2]), ("--state-machine", f"{__name__}:Notes")
    assert json.loads(invoke("state", *machine, *standby).stdout)["last"] == "new"
    assert invoke("snapshot", "save", tmp_path / "saved", *standby).returncode == 0
    assert json.loads(invoke("state", *machine, tmp_path / "saved").stdout)["last"] == "new"
    assert invoke("sql", *standby, ".backup copy.db", cwd=tmp_path).returncode == 0
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert copy.execute("SELECT * FROM notes").fetchall() == [("new",)]


def test_a_halted_node_is_named_and_keeps_no_other_node_from_its_snapshot(octopii_cluster):
    cluster = octopii_cluster(Fragile, election_timeout=1.0)
    cluster.client.transfer_leader(1)
    cluster.nodes[2]._thread.state_machine.lacks_memory = True
    cluster.client.propose("SET colour green")
    wait_until(lambda: cluster.nodes[2].status["failure"])
    ran = create(cluster, 1, "--every-node")
    assert (ran.returncode, nodes_in(ran)) == (EXIT_NOT_APPLIED, ["node 1", "node 3"])
    assert b"no snapshot on node 2" in ran.stderr
    assert b"MemoryError" in ran.stderr


@pytest.mark.usefixtures("forwarded_port")
def test_a_backup_from_a_follower_that_lags_has_every_acknowledged_command(octopii_cluster, tmp_path, monkeypatch):
    """The follower gets the command only after it was asked for a snapshot."""
    cluster = octopii_cluster(KvStateMachine, election_timeout=1.0)
    cluster.client.transfer_leader(1)
    replica = cluster.nodes[2]._thread.driver.replica
    step = replica.raft.step
    with ThreadPoolExecutor(1) as pool:
        with monkeypatch.context() as lagging:
            lagging.setattr(replica.raft, "step", lambda message: None if message.entries else step(message))
            cluster.nodes[1].propose("SET colour green")
            saving = pool.submit(invoke, "snapshot", "save", tmp_path / "saved", "--cluster", cluster.addresses[2])
            wait_until(lambda: replica.snapshots.requests.waiting or saving.done())
        assert saving.result().returncode == 0
    assert b"green" in (tmp_path / "saved").read_bytes()


def test_without_a_leader_the_command_fails_once_for_all_nodes(octopii_cluster):
    cluster = octopii_cluster(KvStateMachine)
    cluster.kill(2)
    cluster.kill(3)
    ran = invoke("snapshot", "create", "--every-node", "--timeout", 2, "--cluster", cluster.addresses[1])
    assert ran.returncode == EXIT_NOT_APPLIED
    assert "majority" in one_line(ran)
