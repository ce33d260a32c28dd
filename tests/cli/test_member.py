"""`octopii member list` through a node that has not applied everything yet."""

import json

import pytest

from octopii import BlockingClient
from tests.cli.processes import invoke


def test_the_list_has_every_change_that_was_acknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower returns the read index before it has applied that entry, which changes an address here."""
    statuses = (
        {"applied_index": index, "members": {"1": {"address": address, "role": "voter"}}}
        for index, address in ((8, "old:1"), (9, "new:1"))
    )
    monkeypatch.setattr(BlockingClient, "read_index", lambda _self: 9)
    monkeypatch.setattr(BlockingClient, "node_status", lambda _self: next(statuses))
    assert json.loads(invoke("member", "list", "--json").stdout)[0]["address"] == "new:1"
