"""Leases of real clients and nodes."""

import asyncio
import time
from collections.abc import Callable

import pytest

from octopii import BlockingClient, LeaseEnded, Overloaded, ShuttingDown, TtlTooShort
from octopii.client.core import lease_keeper
from octopii.machines import CounterStateMachine
from octopii.testing.cluster import LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

StartCluster = Callable[..., LocalCluster]

FAST = {"election_timeout": 0.2, "heartbeat_interval": 0.04}
TTL = 2.0
"""The shortest ttl with these settings, in seconds."""


def test_a_key_lives_as_long_as_its_client(octopii_cluster: StartCluster) -> None:
    """It survives the ttl and a leader, and is deleted at the end of the block, or after the client has gone."""
    cluster = octopii_cluster(CounterStateMachine, **FAST)
    kv = cluster.client.kv
    owners = (cluster.client, cluster.nodes[2], cluster.nodes[3])
    leases = [owner.lease(ttl=TTL) for owner in owners]
    for number, (owner, lease) in enumerate(zip(owners, leases, strict=True)):
        lease.__enter__()
        owner.kv.put(f"alive/{number}", "", lease=lease)
    time.sleep(1.25 * TTL)
    for number, lease in enumerate(leases):
        lease.check()
        assert len(kv.get_prefix("alive/")) == 3 - number
        lease.__exit__()
    dead = BlockingClient(list(cluster.addresses.values()))
    lease = dead.lease(ttl=TTL).__enter__()
    dead.kv.put("alive/b", "", lease=lease)
    cluster.kill_leader()
    dead.close()
    assert lease.is_lost
    with pytest.raises(ShuttingDown):
        lease.check()
    assert kv.get("alive/b") is not None
    wait_until(lambda: kv.get("alive/b") is None)


def test_a_client_knows_when_it_has_lost_its_lease(octopii_cluster: StartCluster) -> None:
    """While no node answers, the lease counts as lost after 0.9 of its ttl; a put with it then fails."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1, **FAST)
    with cluster.client.lease(ttl=TTL) as lease:
        cluster.pause(1)
        began = time.monotonic()
        wait_until(lambda: lease.is_lost)
        assert time.monotonic() - began > 0.5
        cluster.resume()
        with pytest.raises(LeaseEnded, match=r"no node has confirmed the lease for 1.8 s"):
            lease.check()
        wait_until(lambda: cluster.nodes[1].status["store"]["leases"] == 0)
        with pytest.raises(LeaseEnded, match=r"the lease .* of key 'a' has ended"):
            cluster.client.kv.put("a", "", lease=lease)


def test_a_key_with_a_ttl_of_its_own_is_deleted(octopii_cluster: StartCluster) -> None:
    """The time counts from the last put."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1, **FAST)
    kv = cluster.client.kv
    began = time.monotonic()
    for _ in range(3):
        kv.put("a", "", ttl=TTL)
        time.sleep(0.4 * TTL)
    assert kv.get("a") is not None  # more than a ttl after the first put
    wait_until(lambda: kv.get("a") is None)
    assert time.monotonic() - began > 1.8 * TTL


def test_wrong_leases_are_refused(octopii_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease below the minimum, one that is used twice, and more than a client may have."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    client = cluster.client
    with pytest.raises(TtlTooShort, match="minimum is 5 s"):
        client.lease(ttl=4.9).__enter__()
    with pytest.raises(ValueError, match="ttl has to be"):
        client.lease(ttl=float("nan"))
    with client.lease(ttl=5.0) as lease:
        with pytest.raises(RuntimeError, match="can be used once"):
            lease.__enter__()
        with pytest.raises(TypeError, match="without a ttl"):
            client.kv.put("a", "", lease=lease, ttl=5.0)
        with pytest.raises(TypeError, match=r"a lease of client.lease\(\)"):
            client.kv.put("a", "", lease=7)  # type: ignore[arg-type]
        monkeypatch.setattr(lease_keeper, "MAX_LEASES", 1)
        with pytest.raises(Overloaded) as error:
            client.lease(ttl=5.0).__enter__()
        assert error.value.limit == "max_leases"


async def use_a_lease(cluster: LocalCluster) -> None:
    """The same calls for asyncio."""
    async with cluster.async_client() as client:
        async with client.lease(ttl=5.0) as lease:
            async with client.kv.transaction() as tx:
                tx.put("a", "", lease=lease)
                tx.put("b", "", lease=lease)
            assert list(await client.kv.get_prefix("")) == ["a", "b"]
            assert not lease.is_lost
        assert list(await client.kv.get_prefix("")) == []


def test_leases_exist_for_asyncio(octopii_cluster: StartCluster) -> None:
    """All keys of a lease are deleted together at the end of the block."""
    asyncio.run(use_a_lease(octopii_cluster(CounterStateMachine, nodes=1)))
