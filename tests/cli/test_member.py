"""`octopii member list` through a node that has not applied everything yet."""

import json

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
