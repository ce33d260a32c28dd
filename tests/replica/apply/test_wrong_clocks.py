"""What a node says about commands that read the system clock."""

import pytest

from tests.replica.clusters import Cluster
from tests.replica.journal import Journal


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
