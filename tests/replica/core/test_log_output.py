"""The log output, as an operator reads it: few lines, each with its node, and each change of state at once."""

import logging
import re

import pytest

from octopii.replica.cluster.peers import UNREACHABLE_SECONDS
from octopii.replica.core.node_logger import INTERVAL_SECONDS, MAX_CHANGES, MAX_KINDS, NodeLogger
from octopii.sim.filesystem import survive_none
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal


class Clock:
    """A clock that a test sets."""

    now = 0.0


@pytest.fixture
def clock() -> Clock:
    """Return a clock at 0 seconds."""
    return Clock()


@pytest.fixture
def logger(clock: Clock, caplog: pytest.LogCaptureFixture) -> NodeLogger:
    """Return the logger of node 7."""
    caplog.set_level(logging.INFO, "octopii.node")
    return NodeLogger(7, lambda: clock.now)


def test_a_kind_of_line_is_logged_once_a_minute(
    clock: Clock, logger: NodeLogger, caplog: pytest.LogCaptureFixture
) -> None:
    """The first line is logged at once; at the end of the minute, the longest of the others with their number."""
    for took in (0.1, 0.3, 0.2):
        clock.now += 1
        logger.warning("a sync took %.1f s", took, seconds=took)
    logger.info("joined")
    clock.now = INTERVAL_SECONDS
    logger.tick()
    assert caplog.messages == ["node 7: a sync took 0.1 s", "node 7: joined"]
    clock.now += 1
    logger.tick()
    assert caplog.messages[2:] == ["node 7: a sync took 0.3 s (the longest of 2 more in the last minute)"]
    for _ in range(3):
        clock.now += 2 * INTERVAL_SECONDS
        logger.tick()
    assert len(caplog.messages) == 3
    assert {record.__dict__["node_id"] for record in caplog.records} == {7}


def test_the_last_change_of_a_state_is_logged(
    clock: Clock, logger: NodeLogger, caplog: pytest.LogCaptureFixture
) -> None:
    """Some changes a minute are logged at once. If the state changes more often, the newest follows."""
    for term in range(MAX_CHANGES + 3):
        logger.change("follows leader %d", term, kind="leader")
    assert caplog.messages == [f"node 7: follows leader {term}" for term in range(MAX_CHANGES)]
    clock.now = INTERVAL_SECONDS
    logger.tick()
    assert caplog.messages[-1] == f"node 7: follows leader {MAX_CHANGES + 2} (3 more in the last minute)"


def test_strangers_cannot_fill_the_log(clock: Clock, logger: NodeLogger, caplog: pytest.LogCaptureFixture) -> None:
    """Kinds beyond the limit count as one, and a change of state is still logged."""
    for host in range(10 * MAX_KINDS):
        logger.warning("disconnected host %d", host, kind=f"fault of {host}")
    assert len(caplog.messages) == MAX_KINDS + 1
    logger.change("became leader", kind="leader")
    assert caplog.messages[-1] == "node 7: became leader"


@pytest.mark.slow
def test_a_steady_cluster_logs_little(caplog: pytest.LogCaptureFixture) -> None:
    """In a minute of calls that are all slow to apply, three nodes write fewer than 10 lines each."""

    class Slow(Journal):
        def apply(self, command: bytes) -> bytes:
            cluster.world.now += 0.011  # the world's clock goes on meanwhile
            return super().apply(command)

    cluster = Cluster(3, state_machine=Slow)
    client = cluster.client()
    cluster.write(client)
    caplog.set_level(logging.INFO, "octopii")
    caplog.clear()
    for _ in range(60):
        cluster.write(client, 10)
        cluster.world.run(1.0)
    assert any("applying a command" in message for message in caplog.messages)
    for node_id in cluster.nodes:
        assert len([message for message in caplog.messages if message.startswith(f"node {node_id}: ")]) < 10


def test_a_restart_is_told_and_is_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    """The lines of a planned restart of the leader say who leads and why, who is connected, and what was replayed."""
    cluster = Cluster(4)
    cluster.write(cluster.client(), 3)
    leader = cluster.wait_for_leader()
    caplog.set_level(logging.INFO, "octopii")
    caplog.clear()
    leader.stop_without_snapshot()
    successor = cluster.wait_for_leader()
    leader.start()
    cluster.world.run_until(lambda: leader.replica.cluster.catch_up.is_done, what="the node has caught up")
    assert all(record.levelno == logging.INFO for record in caplog.records)
    lines = "\n".join(caplog.messages)
    for expected in (
        rf"node {leader.id}: is transferring leadership to node {successor.id}: it is shutting down",
        rf"node {successor.id}: started an election: leader {leader.id} is transferring leadership to it",
        rf"node {successor.id}: became leader in term \d+",
        rf"node {successor.id}: has lost the connection to node {leader.id}",
        rf"node {successor.id}: is connected to node {leader.id} again, after \d+\.\d s",
        rf"node {leader.id}: has replayed its log, entries 1 to \d+, in \d+\.\d s",
        rf"node {leader.id}: has caught up with the cluster at entry \d+, after \d+\.\d s",
    ):
        assert len(re.findall(f"^{expected}$", lines, re.MULTILINE)) == 1, expected


@pytest.mark.slow
def test_a_member_that_stays_away_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """The status and the log output name a member that is unreachable for longer than a restart takes."""
    cluster = Cluster(5)
    leader = cluster.wait_for_leader()
    away = cluster.followers[0]
    away.crash(survive_none)
    cluster.world.run(UNREACHABLE_SECONDS / 2)
    assert leader.replica.status.warnings.find() == {}
    cluster.world.run(UNREACHABLE_SECONDS)
    warnings = leader.replica.status.warnings.find()
    assert list(warnings) == [f"unreachable-{away.id}"]
    assert f"cannot reach node {away.id} at {away.address}" in warnings[f"unreachable-{away.id}"]
    assert sum("cannot reach" in message for message in caplog.messages) == len(cluster.nodes) - 1
    away.start()
    cluster.world.run_until(lambda: not leader.replica.status.warnings.find(), what="the warning ends")


def test_a_node_without_the_leader_has_not_caught_up() -> None:
    """A node that restarts without a majority does not claim to be up to date, although it has replayed its log."""
    cluster = Cluster(6)
    cluster.write(cluster.client())
    for node in cluster.nodes.values():
        node.crash(survive_none)
    cluster.nodes[1].start()
    cluster.world.run(10.0)
    assert not cluster.nodes[1].replica.cluster.catch_up.is_done
    cluster.nodes[2].start()
    cluster.world.run_until(lambda: cluster.nodes[1].replica.cluster.catch_up.is_done, what="it has caught up")
