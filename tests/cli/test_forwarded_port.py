"""The commands of an operator who reaches one follower, and none of the members' own addresses."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from octopii import BlockingNode, Config
from octopii.client import driver
from octopii.machines import KvStateMachine
from octopii.testing.cluster import FAST_SETTINGS, LocalCluster
from tests.cli.processes import invoke
from tests.node.cluster import free_addresses, wait_for_cluster_version
from tests.support.waiting import wait_until

FORWARDED = "forwarded.invalid:15001"

Port = tuple[LocalCluster, int]


@pytest.fixture
def port(octopii_cluster: Callable[..., LocalCluster], monkeypatch: pytest.MonkeyPatch) -> Port:
    """A cluster, and the id of the follower that clients reach at `FORWARDED`. Their other dials fail."""
    cluster = octopii_cluster(KvStateMachine, election_timeout=1.0)
    wait_for_cluster_version(cluster)
    follower, dial = cluster.leader.id % 3 + 1, driver.dial

    async def forward(address: str, *arguments: Any, **options: Any) -> None:
        if address != FORWARDED:
            raise OSError("no route to host")
        await dial(cluster.addresses[follower], *arguments, **options)

    monkeypatch.setattr(driver, "dial", forward)
    return cluster, follower


@pytest.fixture
def spare(tmp_path: Path) -> Iterator[BlockingNode]:
    """An empty node 4."""
    (address,) = free_addresses(1)
    settings = FAST_SETTINGS | {"election_timeout": 1.0}
    with BlockingNode(Config(node_id=4, bind_addr=address, data_dir=tmp_path / "4", **settings)) as node:
        yield node


def run(*words: object) -> list[Any]:
    """Run a command that has to succeed, and return its lines of JSON."""
    ran = invoke(*words, "--cluster", FORWARDED, "--json")
    assert ran.returncode == 0, ran.stderr
    return [json.loads(line) for line in ran.stdout.splitlines()]


def snapshots(cluster: LocalCluster) -> dict[int, int]:
    """Return how many snapshots each node has taken."""
    return {node_id: node.status["statistics"]["snapshots"]["taken"] for node_id, node in cluster.nodes.items()}


def test_status_snapshots_and_deploys_reach_every_member(port: Port, tmp_path: Path) -> None:
    """Only a member that is down has an error."""
    cluster, follower = port
    leader = cluster.leader.id
    wait_until(lambda: len(cluster.nodes[follower]._thread.driver.replica.node.connected) == 2, "connected")
    (status,) = run("status")
    assert [(node["id"], node.get("error")) for node in status["nodes"]] == [(1, None), (2, None), (3, None)]
    run("snapshot", "create")
    assert snapshots(cluster) == {node_id: int(node_id == leader) for node_id in cluster.nodes}
    assert [line["id"] for line in run("snapshot", "create", "--every-node")] == [1, 2, 3]
    assert all(snapshots(cluster).values())
    run("snapshot", "save", tmp_path / "backup")
    run("deploy", "pause")
    run("deploy", "resume")
    run("compact")
    cluster.kill(third := 6 - leader - follower)
    (status,) = run("status")
    assert [node["id"] for node in status["nodes"] if "error" in node] == [third]


@pytest.mark.integration
def test_a_member_that_is_down_keeps_no_other_from_its_snapshot(octopii_cluster):
    """The error names the member, and does not claim that the cluster has no leader."""
    cluster = octopii_cluster(KvStateMachine, election_timeout=1.0)
    cluster.kill(1)
    cluster.client.propose("SET colour green")
    ran = invoke("snapshot", "create", "--every-node", "--timeout", 5, "--cluster", cluster.addresses[2])
    assert [line.partition(b":")[0] for line in ran.stdout.splitlines()] == [b"node 2", b"node 3"]
    assert ran.returncode == 3
    assert b"no snapshot on node 1" in ran.stderr
    assert b"leader" not in ran.stderr


@pytest.mark.integration
def test_members_and_leadership_change(port: Port, spare: BlockingNode) -> None:
    """Even the leader is replaced, and in the end the node behind the port."""
    cluster, follower = port
    leader = cluster.leader.id
    third = 6 - leader - follower
    run("transfer-leader", third)
    run("member", "replace", third, "--with", 4, spare.address)
    assert {member["id"] for member in run("member", "list")[0]} == {leader, follower, 4}
    run("member", "leave", leader)
    run("member", "remove", follower)
    wait_until(lambda: list(spare.conf_state.voters) == [4], "node 4 is alone")
