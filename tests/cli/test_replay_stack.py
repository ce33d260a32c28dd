"""A replay outside a node leaves the user's code as much of the stack as a node does.

A `RecursionError` is a result like any other exception, so with more or less of it, a replay would have other results.
"""

import bisect
import gc
import json
import sys
from pathlib import Path

import pytest

from octopii import ApplyFailed, BlockingNode, Replicated, command, query
from octopii.program import description
from tests.cli.processes import invoke, octopii
from tests.cli.shop import config_for
from tests.support.waiting import wait_long

MACHINE = ("--state-machine", f"{__name__}:Nested")

TOO_DEEP = 1 << 20
"""No Python reaches this many levels."""

SWEPT_LEVELS = 4
"""Levels that are tried on each side of the limit."""

FRAMES_BELOW_A_COMMAND = 15
"""The frames that release 1.8 has on the stack when it calls a command of a `Replicated` class."""


def descend(levels):
    if levels:
        descend(levels - 1)


class Nested(Replicated):
    reached: list[int]

    @command
    def parse(self, levels: int) -> None:
        json.loads("[" * levels + "]" * levels)
        self.reached.append(levels)

    @command
    def recurse(self, levels: int) -> None:
        descend(levels)
        self.reached.append(levels)

    @query
    def listed(self) -> list[int]:
        return list(self.reached)


def fails(node, method, levels):
    try:
        node.call(method, levels)
    except ApplyFailed:
        return True
    return False


def find_limit(node, method):
    """Return the fewest levels at which a command fails."""
    gc.collect()  # the finalizers of other tests' garbage would fail on a full stack
    return bisect.bisect_left(range(TOO_DEEP), True, lo=1, key=lambda levels: fails(node, method, levels))


def sweep(node, method):
    """Call a command on both sides of its limit, and return the levels at which it has succeeded."""
    limit = find_limit(node, method)
    failures = [fails(node, method, levels) for levels in range(limit - SWEPT_LEVELS, limit + SWEPT_LEVELS)]
    assert set(failures) == {False, True}
    return node.call(Nested.listed)


@pytest.fixture(scope="module", params=[Nested.parse, Nested.recurse], ids=["json", "python"])
def swept(request, tmp_path_factory):
    """The directory of a running node and its archive, whose snapshots are older than a sweep; and the node's state."""
    path = tmp_path_factory.mktemp("swept")
    (path / "archive").mkdir()
    with BlockingNode(config_for(path / "node", archive=path / "archive", archive_interval=0.1), Nested()) as node:
        wait_long(lambda: node.status["archive"]["index"])
        reached = sweep(node, request.param)
        index = node.read_index()
        wait_long(lambda: node.status["archive"]["index"] >= index)
        yield path, reached


def reached_in(source):
    ran = invoke("state", source, *MACHINE)
    assert (ran.returncode, ran.stderr) == (0, b"")
    return json.loads(ran.stdout)["reached"]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["node", "archive"])
def test_an_export_agrees_with_the_node_around_the_limit(swept, source, tmp_path):
    path, reached = swept
    ran = invoke("snapshot", "export", path / source, tmp_path / "backup", *MACHINE)
    assert ran.returncode == 0, ran.stderr
    assert reached_in(tmp_path / "backup") == reached


@pytest.mark.slow
@pytest.mark.parametrize("source", ["node", "archive"])
def test_the_printed_state_agrees_with_the_node_around_the_limit(swept, source):
    path, reached = swept
    assert reached_in(path / source) == reached


@pytest.mark.slow
def test_the_trial_of_edited_code_agrees_with_the_node_around_the_limit(tmp_path, monkeypatch):
    """An export accepts other code if a trial leads to the state in the next snapshot."""
    with BlockingNode(config_for(tmp_path / "node", program="v1"), Nested()) as node:
        node.call(Nested.recurse, 1)
        until = node.read_index()
        sweep(node, Nested.recurse)
    monkeypatch.setattr(description, "code_hash", lambda _: "edited")
    ran = invoke("snapshot", "export", tmp_path / "node", tmp_path / "backup", *MACHINE, "--until", until)
    assert (ran.returncode, b"but may differ before it" in ran.stderr) == (0, True), ran.stderr


@pytest.mark.integration
@pytest.mark.parametrize("method", [Nested.parse, Nested.recurse], ids=["json", "python"])
def test_the_first_command_of_a_process_gets_as_far_as_a_later_one(method, tmp_path):
    """A replay begins after a snapshot, with a command that the node has run after many others."""
    with BlockingNode(config_for(tmp_path), Nested()) as node:
        deepest = find_limit(node, method) - 1
        node.force_snapshot()
        node.call(method, deepest)
        ran = octopii("state", tmp_path, *MACHINE, cwd=Path(__file__).parents[2])
        assert ran.returncode == 0, ran.stderr
        assert json.loads(ran.stdout)["reached"] == node.call(Nested.listed)


def test_a_node_leaves_a_command_as_much_of_the_stack_as_release_1_8(tmp_path):
    """Stored logs have to replay as they ran, and members of both releases have to agree during an upgrade."""
    with BlockingNode(config_for(tmp_path), Nested()) as node:
        calls_of_descend = find_limit(node, Nested.recurse)
    assert sys.getrecursionlimit() - calls_of_descend - 1 == FRAMES_BELOW_A_COMMAND
