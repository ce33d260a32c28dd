"""A lease does not run out while the cluster is down, so a live client keeps trying to end it."""

import asyncio
import math
import random
import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from octopii import BlockingClient, ClientLimits, LockLost, OctopiiError, sql
from octopii.client import driver
from octopii.client.api import locks
from octopii.client.api.leases import LeaseHandle
from octopii.client.core.protocol import ClientProtocol
from octopii.net.clock import boot_time
from octopii.sql.client import turn
from tests.support.waiting import wait_until

TTL = 3600.0
"""No lease runs out during a test."""


class Outage:
    """One node, which the clients find to be down for days."""

    def __init__(self, cluster):
        self.cluster, self.address, self.skipped = cluster, cluster.addresses[1], 0.0

    def begin(self, *leases):
        """Kill the node. The clients are about to give these leases up."""
        assert self.cluster.leader.list_locks()
        self.cluster.kill(1)
        for lease in leases:
            lease.held.trusted_until = boot_time() + 0.05

    def end(self, client):
        """Start the node, after every finite deadline of the client has passed."""
        for _ in range(2):
            ticked = []
            self.skipped += 1000 * TTL
            with suppress(RuntimeError):  # the client is closed
                client._driver.loop.call_soon_threadsafe(lambda found=ticked: found.append(client._driver._tick()))
                wait_until(lambda found=ticked: found)
        self.cluster.restart()

    def wait_until_free(self):
        wait_until(lambda: not self.cluster.leader.list_locks())


@pytest.fixture
def outage(octopii_cluster, monkeypatch):
    found = Outage(octopii_cluster(sql.SqliteStateMachine, nodes=1))
    monkeypatch.setattr(locks, "DEFAULT_TTL", TTL)
    monkeypatch.setattr(driver, "boot_time", lambda: boot_time() + found.skipped)
    for module in (driver, turn):
        monkeypatch.setattr(module, "CLOSE_SECONDS", 0.05)
    return found


@pytest.mark.integration
def test_locks_and_semaphores_are_free_after_an_outage(outage):
    """One is released while the client still relies on it, and one after its loss."""
    with BlockingClient(outage.address) as client:
        with suppress(LockLost), client.lock("a") as lock, client.semaphore("b", limit=2) as semaphore:
            outage.begin(lock._lease, semaphore._lease)
        outage.end(client)
        outage.wait_until_free()


@pytest.mark.integration
def test_an_election_is_free_after_an_outage(outage):
    """Its instance has stopped campaigning meanwhile."""

    async def main():
        async with outage.cluster.async_client() as client:
            election, leads = client.election("a"), asyncio.Event()

            async def lead():
                leads.set()

            running = asyncio.create_task(election.run(lead))
            await leads.wait()
            await asyncio.to_thread(outage.begin, election._lock._lease)
            running.cancel()
            await asyncio.wait([running])
            await asyncio.to_thread(outage.end, client)
            await asyncio.to_thread(outage.wait_until_free)

    asyncio.run(main())


@pytest.mark.parametrize("has_own_client", [False, True])
@pytest.mark.integration
def test_the_turn_is_free_after_an_outage(outage, has_own_client):
    """The commit has failed, and the program has closed the connection."""
    with BlockingClient(outage.address) as client:
        with closing(sql.connect(outage.address if has_own_client else client, transactions="locking")) as db:
            db.execute("BEGIN IMMEDIATE")
            db.execute("CREATE TABLE t (n)")
            outage.begin(db._channel._turn._lease)
            db._channel.timeout = 0.01
            with pytest.raises(sqlite3.OperationalError):
                db.commit()
        outage.end(db._calls)
        outage.wait_until_free()
        wait_until(lambda: db._calls._closed is has_own_client and not turn._LINGERING)


@pytest.mark.integration
def test_only_some_closed_connections_wait_for_the_end_of_an_outage(outage, monkeypatch):
    """Beyond `MAX_LINGERING`, the client is closed at once."""
    monkeypatch.setattr(turn, "MAX_LINGERING", 0)
    with closing(sql.connect(outage.address, transactions="locking")) as db:
        db.execute("BEGIN IMMEDIATE")
        outage.begin(db._channel._turn._lease)
    with pytest.raises(OctopiiError, match="closed"):
        db._calls.read_index()


def test_leases_leave_room_for_other_calls_during_a_long_outage():
    """Once half of `max_pending_calls` is in use, the client tries for only one ttl."""
    protocol = ClientProtocol(["node"], rng=random.Random(0), limits=ClientLimits(max_pending_calls=6))
    calls = SimpleNamespace(_start=lambda operation, _on_end: operation.start(protocol, 0.0))
    for _ in range(5):
        LeaseHandle(calls, 15, None).end_soon()
    assert [call.deadline for call in protocol._calls.by_id.values()] == [math.inf] * 3 + [15] * 2
