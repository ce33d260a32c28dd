"""A registration keeps its key in the store, whoever else uses that key."""

import asyncio

import pytest

from tests.support.short_leases import FAST, TTL
from tests.support.waiting import until, wait_until


def test_a_shared_key_outlasts_the_instance_that_put_it_last(octopii_cluster, caplog):
    """Workers of one host, or the old and the new version in a deployment, register the same key."""
    cluster = octopii_cluster(None, nodes=1, **FAST)
    kv = cluster.client.kv

    async def main():
        async with cluster.async_client() as client, client.kv.register("a", "stays", ttl=TTL) as first:
            with kv.register("b", "stays", ttl=TTL) as second:
                with kv.register("a", "goes", ttl=TTL), kv.register("b", "goes", ttl=TTL):
                    assert [item.value for item in kv.get_prefix("").values()] == [b"goes", b"goes"]
                await until(lambda: caplog.text.count("was deleted by someone else") == 2, "both have noticed")
                assert [item.value for item in kv.get_prefix("").values()] == [b"stays", b"stays"]
                assert first.is_registered
                assert second.is_registered
        assert not kv.get_prefix("")

    asyncio.run(main())


def test_a_registration_leaves_the_value_of_a_later_one(octopii_cluster, monkeypatch):
    """Otherwise two instances would overwrite each other for ever."""
    kv = octopii_cluster(None, nodes=1, **FAST).client.kv
    with kv.register("a", "old", ttl=TTL) as old:
        looks, query = [], old._query
        revision = kv.put("a", "new")
        monkeypatch.setattr(old, "_query", lambda *arguments: looks.append(1) or query(*arguments))
        wait_until(lambda: len(looks) >= 2, "it has looked twice")
    assert kv.get("a").revision == revision


def test_a_registration_without_a_block_warns(octopii_cluster):
    """The call alone looks like `put`, but registers nothing."""
    kv = octopii_cluster(None, nodes=1, **FAST).client.kv
    with pytest.warns(RuntimeWarning, match="'a' was never registered: use kv.register in a with block"):
        kv.register("a", "1", ttl=TTL)
