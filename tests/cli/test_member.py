"""`octopii member`, against a cluster that consists of its status."""

import json
from typing import Any

import pytest

from octopii import BlockingClient
from tests.cli.processes import invoke, one_line


def test_the_list_has_every_change_that_was_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower returns the read index before it has applied that entry, which changes an address here."""
    statuses = (
        {"applied_index": index, "members": {"1": {"address": address, "role": "voter"}}}
        for index, address in ((8, "old:1"), (9, "new:1"))
    )
    monkeypatch.setattr(BlockingClient, "read_index", lambda _self: 9)
    monkeypatch.setattr(BlockingClient, "node_status", lambda _self: next(statuses))
    assert json.loads(invoke("member", "list", "--json").stdout)[0]["address"] == "new:1"


@pytest.fixture
def removed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The ids that were removed from a cluster in which node 4 is about to replace node 2."""
    addresses = {"1": "db-1.ns:1", "2": "db-2.ns:1", "3": "db-10.ns:1", "4": "db-2.ns:1"}
    status = {"applied_index": 1, "members": {key: {"address": each} for key, each in addresses.items()}}
    removed: list[int] = []
    monkeypatch.setattr(BlockingClient, "read_index", lambda _self: 1)
    monkeypatch.setattr(BlockingClient, "node_status", lambda _self: status)
    monkeypatch.setattr(BlockingClient, "remove_node", lambda _self, node_id: removed.append(node_id))
    return removed


@pytest.mark.parametrize("name", ["1", "db-1", "db-1.ns", "db-1.ns:1"])
def test_a_member_is_found_by_id_or_name(removed: list[int], name: str) -> None:
    """The first label has to be equal, not only begin alike."""
    assert invoke("member", "remove", name).returncode == 0
    assert removed == [1]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("remove", "db-2"), "fits several members"),
        (("remove", "db"), "is not a member"),
        (("remove", "0"), "an id is a number from 1"),
        (("set", "db-1:1,db-2:1,db-10:1"), "nothing was changed"),
        (("set", ""), "at least one node"),
    ],
)
def test_unclear_names_remove_nobody(removed: list[int], arguments: tuple[str, str], words: str) -> None:
    """A list in another spelling would otherwise remove every member."""
    assert words in one_line(invoke("member", *arguments))
    assert removed == []


@pytest.fixture
def status(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The status of a cluster that has removed node 1, and whose node 3 is down. A removal takes effect at once."""
    members = {str(each): {"address": f"db-{each}:1", "role": "voter", "connected": each != 3} for each in range(2, 6)}
    conf = {"voters": [2, 3, 4, 5], "learners": [], "voters_outgoing": []}
    status: dict[str, Any] = {"applied_index": 1, "members": members, "removed": [1], "conf_state": conf}

    def remove_node(_self: BlockingClient, node_id: int) -> None:
        del members[str(node_id)]
        status["removed"].append(node_id)

    monkeypatch.setattr(BlockingClient, "read_index", lambda _self: 1)
    monkeypatch.setattr(BlockingClient, "node_status", lambda _self: status)
    monkeypatch.setattr(BlockingClient, "remove_node", remove_node)
    return status


def test_a_shorter_list_removes_the_members_that_are_down_first(status: dict[str, Any]) -> None:
    assert invoke("member", "set", "db-2:1").returncode == 0
    assert status["removed"] == [1, 3, 5, 4]


@pytest.mark.parametrize("arguments", [("replace", "{}", "--with", "5", "db-5:1"), ("leave", "{}")])
@pytest.mark.parametrize(("node_id", "exit_code"), [(1, 0), (9, 2)], ids=["removed", "unknown"])
def test_a_repeated_command_succeeds_only_for_an_id_that_was_removed(
    status: dict[str, Any], arguments: tuple[str, ...], node_id: int, exit_code: int
) -> None:
    assert invoke("member", *(each.format(node_id) for each in arguments)).returncode == exit_code
