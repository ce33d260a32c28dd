"""What `octopii status` says about a cluster that has lost members."""

import re
from typing import Any

import pytest
from rich.console import Console

from octopii import OctopiiError, TypedStateMachine, command
from octopii.cli.cluster_reader import ClusterReader
from octopii.cli.status import _page, _role, _warnings, no_leader_text, quorum_warning
from octopii.http.metrics import MetricsWriter
from tests.cli.processes import invoke
from tests.replica.clusters import Cluster
from tests.support.waiting import wait_long

VOTERS = {"voters": [1, 2, 3], "learners": [4], "voters_outgoing": []}


def node(node_id: int, *, leads: bool = False, **changes: Any) -> dict[str, Any]:
    """Return the status of a working node."""
    role, leader = ("leader", node_id) if leads else ("follower", 1)
    status = {"id": node_id, "role": role, "leader": leader, "term": 2, "commit_index": 5, "conf_state": VOTERS}
    status |= {"address": f"host-{node_id}:1", "was_removed": False, "digest": {"overruled": False}}
    return {**status, "cluster_id": "c1", "failure": None, "quarantined": {}, **changes}


@pytest.mark.parametrize(
    "third",
    [{"id": 3, "error": "connection refused"}, node(3, failure="MemoryError"), node(3, quarantined={"3": "..."})],
)
def test_only_working_voters_count(third: dict[str, Any]) -> None:
    """A voter that is down, has stopped applying or is quarantined does not replace another one that fails."""
    assert not quorum_warning([node(1, leads=True), node(2), node(3)])
    (text,) = quorum_warning([node(1, leads=True), node(2), third])
    assert "2 of 3 voters are working, and 2 are needed" in text
    assert "start node 3" in text


@pytest.mark.parametrize("third", [{"id": 3, "error": "connection refused"}, node(3, quarantined={"3": "..."})])
def test_a_voter_that_may_have_lost_its_disk_can_be_replaced(third: dict[str, Any]) -> None:
    """The warning says how."""
    (text,) = quorum_warning([node(1, leads=True), node(2), third])
    assert "with --members, start it with an empty data directory" in text


def test_a_halted_voter_gets_no_advice_for_a_lost_disk() -> None:
    """It has replied, and its data directory may hold the state that the operator wants to keep."""
    (text,) = quorum_warning([node(1, leads=True), node(2), node(3, failure="MemoryError")])
    assert "empty data directory" not in text


def test_the_advice_for_a_lost_disk_leaves_out_a_halted_voter() -> None:
    """Of five voters, one has halted, and another one is down."""
    leader = node(1, leads=True, conf_state=VOTERS | {"voters": [1, 2, 3, 4, 5]})
    nodes = [leader, node(2), node(3), node(4, failure="MemoryError"), {"id": 5, "error": "connection refused"}]
    (text,) = quorum_warning(nodes)
    assert "If the disk of node 5 is lost, replace it" in text


class Hungry(TypedStateMachine, transactional=False):
    @command
    def eat(self) -> None:
        raise MemoryError("no room for dessert")


@pytest.mark.slow
def test_a_halted_node_is_called_halted(octopii_cluster: Any, caplog: pytest.LogCaptureFixture) -> None:
    """The table has the word of the manual and of `NodeHalted`. The cause is above it, and is printed once."""
    cluster = octopii_cluster(Hungry, nodes=3)
    with pytest.raises(OctopiiError, match="no room for dessert"):
        cluster.client.call(Hungry.eat)
    wait_long(lambda: all(each.status["cluster_halted"] for each in cluster.nodes.values()))
    assert all(member["halted_at"] for member in cluster.nodes[1].status["members"].values())
    first, _, *rows = invoke("status", "--cluster", cluster.addresses[1]).stdout.decode().splitlines()
    assert "MemoryError: no room for dessert" in first
    assert [", halted " in row for row in rows[:3]] == [True] * 3  # a line about the program may follow
    wait_long(lambda: caplog.text.count("the cluster has halted") >= 3)
    assert sum("dessert" in each.message for each in caplog.records if hasattr(each, "node_id")) == 3


@pytest.mark.parametrize(("width", "columns"), [(80, 8), (120, 12), (140, 13)])
def test_a_narrow_terminal_gets_fewer_columns_and_whole_numbers(width: int, columns: int) -> None:
    status = Cluster(1).wait_for_leader().replica.status.report()
    status |= {"address": "10.0.0.1:5001", "lag": 0, "commit_index": 12_345_678, "applied_index": 12_345_678}
    status["snapshot"]["index"], status["state_machine"]["code"] = 12_000_000, "a75ec42b7c55"
    status["memory"]["resident"] = status["disk"]["used"] = status["disk"]["free"] = 50 << 20
    console = Console(width=width)
    with console.capture() as printed:
        console.print(_page([status], width=width))
    row = printed.get().splitlines()[1]
    assert len(re.split(" {2,}", row.strip())) == columns
    assert ("12,345,678" in row, "\N{HORIZONTAL ELLIPSIS}" in row) == (True, False)


def test_the_same_stall_is_printed_once_and_another_cause_is_kept() -> None:
    """A command that never returns does so on every node."""
    stalled = [node(i, warnings={"stalled": f"the state machine of node {i} does not return"}) for i in (1, 2)]
    assert _warnings(stalled, None) == [
        "warning: the state machine of node 1 does not return; the same holds for node 2"
    ]
    halted = [
        node(i, warnings={"apply": f"node {i} {cause}", "cluster": "...", "deploy": "..."})
        for i, cause in enumerate(["lacks memory", "lacks memory", "has diverged"], 1)
    ]
    assert _warnings(halted, halted[0]) == ["warning: node 3 has diverged"]


def test_remedies_of_the_same_halt_are_printed_once_with_a_margin() -> None:
    """The message names its node twice."""
    halted = [node(i, warnings={"apply": f"node {i} differs.\nSo node {i} has stopped"}) for i in (2, 3)]
    assert _warnings(halted, None) == ["warning: node 2 differs.\n  So node 2 has stopped\n  the same holds for node 3"]


def test_the_remedies_of_a_halt_come_before_the_reports_of_other_nodes() -> None:
    """The order of the nodes does not matter."""
    leader = node(1, warnings={"divergence-3": "node 3 has diverged"})
    halted = node(2, warnings={"apply": "choose a remedy"})
    assert _warnings([leader, halted], None) == ["warning: choose a remedy", "warning: node 3 has diverged"]


def test_a_halt_is_not_repeated_as_a_divergence() -> None:
    """The leader has noticed the same difference at a later entry."""
    leader = node(1, warnings={"divergence-2": "node 2 has diverged at entry 11"})
    halted = node(2, warnings={"apply": "node 2 has stopped at entry 9", "divergence-2": "it has diverged at entry 9"})
    assert _warnings([leader, halted], None) == ["warning: node 2 has stopped at entry 9"]


def test_a_diverged_member_is_reported_once() -> None:
    """The members have found it at different entries."""
    nodes = [node(i, warnings={"divergence-3": f"node 3 has diverged at entry {i}"}) for i in (1, 2)]
    assert _warnings(nodes, None) == ["warning: node 3 has diverged at entry 1"]


def test_a_halted_voter_is_not_just_started() -> None:
    """It runs already, and a plain restart halts it again. It still votes, so one working voter can serve."""
    (text,) = quorum_warning([node(1, leads=True), node(2), node(3, failure="they ran different code")])
    assert "follow the warning and restart node 3" in text
    (text,) = quorum_warning([node(1, leads=True), node(2, failure="MemoryError"), node(3, failure="MemoryError")])
    assert text.startswith("1 of 3 voters are working, and the halted voters only vote:")
    (text,) = quorum_warning([node(1, leads=True), node(2), {"id": 3, "error": "connection refused"}])
    assert "fails, start node 3" in text


@pytest.mark.parametrize(
    ("changes", "fails"),
    [
        ({"warnings": {"divergence": "no majority agrees"}}, True),
        ({"warnings": {"divergence-2": "it has diverged"}, "digest": {"overruled": True}}, True),
        (
            {
                "warnings": {"divergence-2": "it has diverged"},
            },
            False,
        ),
    ],
)
def test_it_fails_while_members_differ_without_a_majority(
    changes: dict[str, Any], fails: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member that a majority has outvoted is only a warning."""
    nodes = [node(1, leads=True, warnings={}), node(2, **changes)]
    monkeypatch.setattr(ClusterReader, "read", lambda _: nodes)
    result = invoke("status", "--json", "--cluster", "127.0.0.1:1")
    assert result.returncode == int(fails)
    assert (b"follow the warning of node 2" in result.stderr) == fails


def test_a_lost_majority_is_explained() -> None:
    """The text says that nothing is lost yet, and names the command for the case that it is."""
    text = no_leader_text([node(3, leader=0)])
    assert "1 of 3 voters are working, and 2 are needed" in text
    assert "while their disks exist, no data is lost" in text
    assert "octopii snapshot export" in text


def test_an_empty_node_is_not_the_voter_whose_id_it_shows() -> None:
    """With a member list, it shows its position. No election will come, so the text has to name the recovery."""
    empty = node(2, leader=0, commit_index=0, cluster_id="")
    assert "1 of 3 voters are working, and 2 are needed" in no_leader_text([empty, node(3, leader=0)])


@pytest.mark.slow
def test_a_sick_node_is_named_once_even_if_it_does_not_reply(capsys):
    """The metrics of the others name it too."""
    cluster = Cluster(1)
    leader = cluster.wait_for_leader()
    cluster.write(cluster.client(at=leader.id), 1)
    cluster.settle()
    sick = cluster.followers[0]
    sick.stall_disk(True)
    cluster.write(cluster.client(at=leader.id), 3)
    cluster.world.run_until(lambda: leader.replica.core.health.is_sick(sick.id))
    healthy, own = (each.replica.status.report() | {"address": "a", "lag": 0} for each in (leader, sick))
    for reply in (own, {"id": sick.id, "address": "a", "error": "timed out"}):
        Console(width=400).print(_page([healthy, reply]))
        page = capsys.readouterr().out
        assert page.count(f"node {sick.id} is sick: it waits for its disk") == 1
        assert ("follower, sick" in page) == (reply is own)
    healthy["connections"] = {"refused": 0}  # a simulated node counts none
    assert b'octopii_member_sick{member="%d",waits_for="disk"} 1' % sick.id in MetricsWriter().write(healthy, None)


@pytest.mark.parametrize(
    ("status", "role"),
    [
        (node(3), "follower"),
        (node(3, cluster_id=""), "joining"),
        (node(5), "joining"),
        (node(4), "learner"),
        (node(5, was_removed=True), "removed"),
    ],
)
def test_a_node_without_a_vote_is_not_called_a_follower(status: dict[str, Any], role: str) -> None:
    """An empty node shows the id of a voter. Once it is admitted, it has to receive the log to find itself there."""
    assert _role(status) == role


@pytest.mark.parametrize(
    "third",
    [
        [node(3, address="c:1", cluster_id="")],
        [{"id": 3, "address": "c:1", "error": "node 4 runs at this address"}, node(4, address="c:1")],
    ],
)
def test_a_voter_whose_successor_is_joining_is_not_emptied_again(third: list[dict[str, Any]]) -> None:
    """The advice is to wait, both before and after the successor has got its id."""
    (text,) = quorum_warning([node(1, leads=True), node(2), *third])
    assert text.endswith("stop no other node until the new node at c:1 has become a voter")
