"""Embedded nodes switch between programs without a setting, whatever their state machine is."""

import pytest

from octopii import sql
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.replica.deploy.marks import Marks
from tests.support.waiting import wait_until


class LouderMarks(Marks):
    """It stores something else than `Marks`."""

    def __init__(self):
        super().__init__(b"A")


LouderMarks.__name__ = "Marks"


def wait_until_ready(cluster):
    wait_until(lambda: not any(node.status["not_ready"] for node in cluster.nodes.values()))


@pytest.mark.slow_variants
@pytest.mark.parametrize("create", [Marks, KvStateMachine, sql.SqliteStateMachine])
def test_new_cluster_names_its_program(tmp_path, create):
    with LocalCluster(create, nodes=1, directory=tmp_path) as cluster:
        wait_until_ready(cluster)
        assert cluster.leader.status["deploy"]["active_program"]


@pytest.mark.slow
def test_members_agree_after_a_rolling_restart_with_other_code(tmp_path):
    """The old program serves until two of the three nodes have restarted."""
    classes = [Marks]
    with LocalCluster(lambda: classes[-1](), directory=tmp_path) as cluster:
        classes.append(LouderMarks)
        for node_id in (3, 2, 1):
            cluster.client.propose(b"%d" % node_id)
            cluster.restart(node_id)
            wait_until_ready(cluster)
        assert [node.query(b"") for node in cluster.nodes.values()] == [b"a3a2A1"] * 3
