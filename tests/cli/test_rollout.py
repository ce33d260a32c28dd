"""What `octopii status` and systemd are told about a deploy."""

import io
import re

import pytest
from rich.console import Console

from octopii.cli.rollout import describe_rollout, waits_for_operator
from octopii.cli.status import _page, quorum_warning
from octopii.cli.systemd import describe
from tests.manual.documents import blocks
from tests.replica.deploy.rollouts import order, remove, restart, start, started, with_rules


def statuses(cluster):
    return [node.replica.status.report() for node in cluster.nodes.values() if node.up]


@pytest.mark.slow
def test_the_status_shows_how_far_a_rollout_is():
    """It names the nodes of each program, and says nothing once all run the same."""
    cluster = started()
    assert describe_rollout(statuses(cluster)) == []
    assert restart(cluster, 3, "b")
    assert describe_rollout(statuses(cluster)) == ["program a is active on nodes 1, 2", "program b stands by on node 3"]
    assert restart(cluster, 2, "b")
    assert describe_rollout(statuses(cluster)) == ["program b is active on nodes 2, 3", "program a stands by on node 1"]
    assert not waits_for_operator(statuses(cluster))


def test_the_status_names_the_package_in_which_two_programs_differ():
    """Their names show only that some package does."""
    cluster = with_rules("1", "1", "1")
    assert restart(cluster, 3, "a", rules="2")
    assert describe_rollout(statuses(cluster))[2:] == ["package rules is 1 on nodes 1, 2 but 2 on node 3"]


def test_it_also_does_in_a_cluster_that_names_no_program():
    """There, the difference makes every result wait for the leader's verdict."""
    cluster = with_rules("1", "1", "2", rolling_deploys=False)
    assert describe_rollout(statuses(cluster)) == ["package rules is 1 on nodes 1, 2 but 2 on node 3"]


@pytest.mark.slow
def test_before_a_deploy_the_status_says_to_remove_a_dead_member():
    """After that, the rollout needs no further step."""
    cluster = started()
    cluster.nodes[1].kill()
    cluster.wait_for_leader()
    cluster.world.run(1.0)
    assert quorum_warning(statuses(cluster))[0].endswith("to deploy without it, first run: octopii member remove 1")
    remove(cluster, 1)
    assert all(restart(cluster, node_id, "b") for node_id in (3, 2))
    assert order(cluster, 1) == "b1"


@pytest.mark.slow
def test_a_standby_has_caught_up_exactly_when_it_is_ready():
    """systemd, and scripts written for 1.1, wait for these fields before they restart the next node."""
    cluster = started()
    assert restart(cluster, 3, "b")
    assert not restart(cluster, 2, "c")
    _, held_back, ready = statuses(cluster)
    assert (ready["caught_up"], ready["state_machine"]["confirmed"]) == (True, True)
    assert (held_back["caught_up"], held_back["state_machine"]["confirmed"]) == (False, False)
    assert describe(ready).startswith("stands by")
    assert describe(held_back).startswith("the next restart could stop the last voter")
    assert describe_rollout(statuses(cluster))[-1].startswith("node 2 is not ready: the next restart")


@pytest.mark.slow
def test_the_status_fails_while_no_node_has_the_state():
    """The cluster has a leader, but serves nobody."""
    cluster = started()
    for node in cluster.nodes.values():
        node.kill()
        start(cluster, node.id, "b")
    cluster.world.run(4.0)
    assert waits_for_operator(statuses(cluster))
    assert describe_rollout(statuses(cluster))[0] == "program a is active on no node"


def words(text):
    """Return the lines without what differs between runs."""
    text = re.sub(r"(a75ec42b7c55|be9459b263a6)(-py3\.11)?", lambda found: found[0][0], text)
    return [re.sub(r"[\d.,:]+|[KMGT]iB|\bB\b", "", line).split() for line in text.splitlines()]


def shown(cluster):
    """Return the output of `octopii status`."""
    nodes = [status | {"address": "1:1", "lag": 0, "memory": {"resident": 1}} for status in statuses(cluster)]
    console = Console(width=200, file=io.StringIO())
    console.print(_page(nodes))
    return console.file.getvalue()


@pytest.mark.slow
def test_the_page_shows_a_real_deploy():
    """The samples of docs/deploy.md are lines of the status during a rollout, apart from numbers."""
    cluster = started()
    for node_id, sample in zip((3, 2), blocks("docs/deploy.md", "text"), strict=True):
        assert restart(cluster, node_id, "b")
        assert [line for line in words(sample) if line not in words(shown(cluster))] == []


@pytest.mark.slow
def test_status_says_why_a_rollout_has_stopped():
    """The nodes run three different programs."""
    cluster = started()
    assert restart(cluster, 3, "b")
    assert not restart(cluster, 2, "c")
    sample = """
        program a is active on node 1
        program c stands by on node 2
        program b stands by on node 3
        node 2 is not ready: the next restart could stop the last voter with the active program a;
        restart the other standbys with program c first
    """
    assert " ".join(describe_rollout(statuses(cluster))).split() == sample.split()
