"""What a node says about commands that read the system clock, or a clock that never moves."""

import pytest

from octopii.wire import entries
from tests.jobs.enqueuing import Raw, Replica
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal

READS = {
    "now": lambda part: part.clock.now(),
    "monotonic": lambda part: part.clock.monotonic(),
    "rng": lambda part: part.rng.random(),
}


def warnings_of_a_part(read, prepare=lambda _part, _clock: None):
    """Return what a replica logs if two compactions use a part of a hand-written composite."""
    outer = Raw()
    part = Raw()
    outer.compact = lambda: read(part)
    replica = Replica(outer)
    prepare(part, outer.clock)
    return [error.text for _ in range(2) for error in replica.run(entries.Compact()).errors]


@pytest.mark.parametrize("read", READS)
def test_a_part_without_the_clock_of_the_cluster_causes_one_warning(read):
    """The warning names the method to override."""
    (text,) = warnings_of_a_part(READS[read])
    assert "use_clock" in text


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("prepare", [Raw.use_clock, lambda part, _: part.clock.set(5.0, monotonic=1.0, index=3)])
def test_a_part_that_is_given_the_time_causes_no_warning(read, prepare):
    """Its owner may pass the clock on, or set the part's own clock."""
    assert warnings_of_a_part(READS[read], prepare) == []


def test_a_manual_clock_outside_a_command_causes_no_warning():
    """A program may use other instances beside its node."""
    assert warnings_of_a_part(id, lambda part, _: part.clock.now()) == []


@pytest.mark.parametrize("members", [1, 3])
def test_a_replay_with_other_results_names_the_system_clock(members):
    """The members have agreed at first, as they do on whole seconds. The code has not changed."""
    today = [b"Monday"]
    cluster = Cluster(1, members=members, state_machine=type("Dated", (Journal,), {"apply": lambda *_: today[0]}))
    cluster.write(cluster.client())
    cluster.commit_receipts()
    node = cluster.nodes[1]
    node.stop_without_snapshot()
    today[0] = b"Tuesday"
    node.start()
    cluster.world.run_until(lambda: node.replica.availability.halt_text, what="the node has halted")
    assert "system clock" in node.replica.availability.halt_text


def test_a_member_with_another_result_names_the_system_clock():
    """It differs from the leader while it runs."""
    cluster = Cluster(1)
    node = cluster.followers[0]
    node.state_machine.state.names.append(b"extra")
    cluster.write(cluster.client())
    cluster.world.run_until(lambda: node.replica.availability.halt_text, what="the node has halted")
    assert "system clock" in node.replica.availability.halt_text
