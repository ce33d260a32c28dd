"""Mistakes with `--skip-entry`, and the ways out that the messages name."""

import re

from msgspec.structs import replace

from octopii.sim.filesystem import survive_all
from tests.replica.apply.test_failures import fail_on, stopped_at
from tests.replica.clusters import Cluster


def restart(cluster, *skipped, failing=(b"bad", b"worse"), **settings):
    """Kill all nodes, and start them with these entries to skip."""
    for node in cluster.nodes.values():
        node.crash(survive_all)
    for node in cluster.nodes.values():
        node.skip_entries, node.config = frozenset(skipped), replace(node.config, **settings)
        node.start()

        def trouble(command):
            if command in failing:
                raise MemoryError

        node.state_machine.trouble = trouble


def write(cluster, command):
    """Return the entry of a command that the checkpoints of all nodes include."""
    client = cluster.client()
    cluster.write(client, 1)
    cluster.wait(asked := client.propose(command))
    assert asked.error is None
    index = cluster.leader.applier.last_command_index
    cluster.world.run(3.0)
    return index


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


def test_a_wrong_index_does_not_drop_an_acknowledged_command():
    """The nodes halt instead, and have the command after a start with the right index."""
    cluster = Cluster(1)
    paid, bad = write(cluster, b"paid"), halt(cluster, b"bad")
    restart(cluster, paid, bad)
    text = halt_text(cluster)
    assert "has not given what was acknowledged" in text
    assert f"has skipped entry {paid}. " in text
    assert re.findall(r"--skip-entry \d+", text) == [], "the entry of the checkpoint must not be skipped too"
    restart(cluster, bad)
    write(cluster, b"later")
    assert all(b"paid" in node.state_machine.state.names for node in cluster.nodes.values())


def test_an_acknowledged_entry_is_skipped_if_the_replay_is_accepted():
    """A command may halt all nodes only when they apply it again."""
    cluster = Cluster(2)
    bad = write(cluster, b"bad")
    restart(cluster, bad)
    assert "keep the option, and start them once with --accept-replay too" in halt_text(cluster)
    restart(cluster, bad, accept_replay=True)
    write(cluster, b"later")
    assert all(b"bad" not in node.state_machine.state.names for node in cluster.nodes.values())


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
