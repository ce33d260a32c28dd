"""What the default ttl costs in a cluster whose minimum is above it."""

import asyncio

import pytest

from octopii import BlockingClient, BlockingWorker, sql, task
from octopii.jobs.messages import AddWorker
from octopii.store.built_in import BuiltInState
from octopii.store.messages import EndLeases, Write, decode_command

PATIENT = {"nodes": 1, "election_timeout": 2.0}


@task
def nothing() -> None:
    """Give a worker something to do."""


@pytest.fixture
def applied(monkeypatch):
    """The types of the commands that the built-in store has applied."""
    found, apply = [], BuiltInState.apply

    def record(self, command, minimum_ttl=0.0):
        found.append(type(decode_command(command)))
        return apply(self, command, minimum_ttl)

    monkeypatch.setattr(BuiltInState, "apply", record)
    return found


def test_no_default_ttl_is_refused(octopii_cluster, applied):
    """Even the first lock, semaphore, election, transaction or worker of a client asks for the minimum at once."""
    cluster = octopii_cluster(sql.SqliteStateMachine, **PATIENT)
    addresses = list(cluster.addresses.values())
    with BlockingClient(addresses) as client, client.lock("a") as lock:
        assert lock.ttl == 20.0
    with BlockingClient(addresses) as client, client.semaphore("b", limit=2), cluster.leader.lock("c"):
        pass
    assert applied == [Write, EndLeases, Write, Write, EndLeases, EndLeases]

    async def elect():
        leads = asyncio.Event()

        async def lead():
            leads.set()
            await asyncio.Event().wait()

        async with cluster.async_client() as client:
            running = asyncio.create_task(client.election("d").run(lead))
            await leads.wait()
            running.cancel()
            await asyncio.wait([running])

    applied.clear()
    asyncio.run(elect())
    assert applied.count(Write) == 1
    applied.clear()
    with BlockingClient(addresses) as client:
        db = sql.connect(client, transactions="locking")
        db.execute("BEGIN IMMEDIATE")
        db.execute("CREATE TABLE item (name TEXT)")
        db.commit()
        db.close()
        assert applied == [Write]
        with BlockingWorker(client, nothing):
            client.enqueue(nothing).result(30)
    assert applied.count(AddWorker) == 1


@pytest.mark.integration
def test_a_client_follows_a_minimum_that_changes(octopii_cluster, applied):
    """A leader may have a higher one than the client's node, which costs one refusal. A new connection resets it."""
    cluster = octopii_cluster(None, **PATIENT)
    client = cluster.client
    with client.lock("a"):
        pass
    cluster.leader._thread.driver.replica.calls.proposals._minimum_ttl_ns = 30 * 10**9
    applied.clear()
    for _ in range(3):
        with client.lock("a") as lock:
            assert lock.ttl == 30.0
    assert applied.count(Write) == 4
    cluster.restart(1)
    client.kv.put("key", b"")
    with lock:
        assert lock.ttl == 20.0
