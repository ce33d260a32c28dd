"""Mistakes with `--skip-entry`, and the ways out that the messages name."""

import re

import pytest
from msgspec.structs import replace

from octopii.errors import ConfigError
from octopii.sim.filesystem import survive_all
from tests.replica.apply.failing_commands import fail_on, stopped_at, write
from tests.replica.clusters import Cluster
from tests.replica.deploys import take_snapshots


def restart(cluster, *skipped, failing=(b"bad", b"worse"), **settings):
    """Kill all nodes, and start them with these entries to skip."""
    for node in cluster.nodes.values():
        if node.up:
            node.crash(survive_all)
    for node in cluster.nodes.values():
        node.skip_entries, node.config = frozenset(skipped), replace(node.config, **settings)
        node.start()

        def trouble(command):
            if command in failing:
                raise MemoryError

        node.state_machine.trouble = trouble


def halt(cluster, command):
    """Return the entry of a command that halts all nodes."""
    for node in cluster.nodes.values():
        fail_on(node, command, MemoryError())
    cluster.wait(cluster.client().propose(command))
    return stopped_at(cluster)


def halt_text(cluster):
    """Return the message of a node, once all have halted."""
    stopped_at(cluster)
    return cluster.nodes[1].replica.availability.halt_text


@pytest.mark.slow
def test_a_wrong_index_does_not_drop_an_acknowledged_command():
    """The nodes refuse to start, and have the command after a start with the index that they name."""
    cluster = Cluster(1)
    paid, bad = write(cluster, b"paid"), halt(cluster, b"bad")
    cluster.world.run(0.1)
    for _ in range(2):
        with pytest.raises(ConfigError, match=f"has applied entry {paid}, .* at entry {bad}"):
            restart(cluster, paid, bad)
    restart(cluster, bad)
    write(cluster, b"later")
    assert all(b"paid" in node.state_machine.state.names for node in cluster.nodes.values())


@pytest.mark.slow
def test_an_entry_before_the_halt_is_skipped_if_the_replay_is_accepted():
    """The next start needs only the indexes."""
    cluster = Cluster(1)
    paid, bad = write(cluster, b"paid"), halt(cluster, b"bad")
    cluster.world.run(0.1)
    for accepts in (True, False):
        restart(cluster, paid, bad, accept_replay=accepts)
        write(cluster, cluster.name())
        assert all(b"paid" not in node.state_machine.state.names for node in cluster.nodes.values())


@pytest.mark.slow
def test_a_leftover_index_before_the_snapshot_is_harmless():
    """No replay reaches it."""
    cluster = Cluster(1)
    paid = write(cluster, b"paid")
    take_snapshots(cluster)
    bad = halt(cluster, b"bad")
    cluster.world.run(0.1)
    restart(cluster, paid, bad)
    write(cluster, b"later")
    assert all(b"paid" in node.state_machine.state.names for node in cluster.nodes.values())


@pytest.mark.slow
def test_an_index_from_the_first_start_counts_as_skipped():
    """A new node has no checkpoint yet."""
    cluster = Cluster(1, start=False)
    restart(cluster, 2)
    write(cluster, b"paid")
    bad = halt(cluster, b"bad")
    cluster.world.run(0.1)
    restart(cluster, 2, bad)
    write(cluster, b"later")


@pytest.mark.slow
def test_a_corrected_index_does_not_count_as_skipped():
    """It was too high, and its entry is applied later."""
    cluster = Cluster(1)
    bad = halt(cluster, b"bad")
    cluster.world.run(0.1)
    restart(cluster, *range(bad + 1, bad + 100))
    restart(cluster, bad)
    paid, worse = write(cluster, b"paid"), halt(cluster, b"worse")
    cluster.world.run(0.1)
    with pytest.raises(ConfigError, match=f"has applied entry {paid},"):
        restart(cluster, bad, paid, worse)


def test_a_slow_replay_does_not_hide_a_later_halt():
    """The node is killed during an earlier command."""
    cluster = Cluster(1)
    paid, bad = write(cluster, b"paid"), halt(cluster, b"bad")
    for node in cluster.nodes.values():
        node.replica.integrity.checkpointer.record_stall(paid - 1)
    cluster.world.run(0.1)
    with pytest.raises(ConfigError, match=f"has applied entry {paid},"):
        restart(cluster, paid, bad)


@pytest.mark.slow
def test_an_acknowledged_entry_is_skipped_if_the_replay_is_accepted():
    """A command may halt all nodes only when they apply it again."""
    cluster = Cluster(2)
    bad = write(cluster, b"bad")
    restart(cluster, bad)
    text = halt_text(cluster)
    assert f"has skipped entry {bad}. " in text
    assert "keep the option, and start them once with --accept-replay too" in text
    assert re.findall(r"--skip-entry \d+", text) == [], "the entry of the checkpoint must not be skipped too"
    restart(cluster, bad, accept_replay=True)
    write(cluster, b"later")
    assert all(b"bad" not in node.state_machine.state.names for node in cluster.nodes.values())


@pytest.mark.slow
def test_a_second_halt_names_the_entry_that_is_skipped_already(caplog):
    """Either option alone leads to a halt that names the other one. Each skipped entry is logged."""
    cluster = Cluster(3)
    bad = halt(cluster, b"bad")
    restart(cluster, bad)
    write(cluster, b"paid")
    worse = halt(cluster, b"worse")
    assert f"started to skip entry {bad}: keep" in halt_text(cluster)
    restart(cluster, worse)
    assert f"started to skip entry {worse}: keep" in halt_text(cluster)
    caplog.clear()
    restart(cluster, bad, worse)
    write(cluster, b"later")
    assert all(b"paid" in node.state_machine.state.names for node in cluster.nodes.values())
    assert [caplog.text.count(f"skips the commands in entry {each}") for each in (bad, worse)] == [3, 3]
    restart(cluster, bad, failing=())
    assert "put back one that you have removed" in halt_text(cluster)


@pytest.mark.slow
def test_an_option_that_was_removed_too_early_is_named():
    """The cause of the halt has gone, so the replay applies a command whose caller was told that it had failed."""
    cluster = Cluster(4)
    bad = halt(cluster, b"bad")
    restart(cluster, bad)
    write(cluster, b"paid")
    restart(cluster, failing=())
    assert "removed a --skip-entry" in halt_text(cluster)
    restart(cluster, bad, failing=())
    write(cluster, b"later")
    assert all(b"bad" not in node.state_machine.state.names for node in cluster.nodes.values())
