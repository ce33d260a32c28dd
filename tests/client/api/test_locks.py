"""Locks, semaphores and elections on real nodes."""

import asyncio
import ctypes
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn

import pytest

from octopii import BlockingClient, Client, LockLost, LockTimeout, ShuttingDown, TtlTooShort
from octopii.client.api import elections
from octopii.client.api.locks import default_holder
from octopii.machines import CounterStateMachine
from octopii.testing.cluster import LocalCluster
from tests.support.short_leases import FAST, TTL
from tests.support.waiting import until

pytestmark = pytest.mark.integration

StartCluster = Callable[..., LocalCluster]


def test_one_at_a_time_in_the_order_of_asking(octopii_cluster: StartCluster) -> None:
    """Each holder gets a higher token, and no two overlap, through clients and nodes alike."""
    cluster = octopii_cluster(CounterStateMachine)
    other = BlockingClient(list(cluster.addresses.values()))
    owners = [cluster.client, *cluster.nodes.values(), other]
    running, order, tokens = list[int](), list[int](), list[int]()

    def work(number: int) -> None:
        with owners[number].lock("report") as lock:
            running.append(number)
            order.append(number)
            tokens.append(lock.token)
            time.sleep(0.02)
            assert running == [number]
            running.clear()

    with cluster.client.lock("report") as lock:
        threads = []
        for number in range(5):
            threads.append(threading.Thread(target=work, args=(number,)))
            threads[-1].start()
            while cluster.leader.status["store"]["keys"] < number + 2:  # each place in the queue is a key
                time.sleep(0.001)
        tokens.append(lock.token)
    for thread in threads:
        thread.join()
    assert order == [0, 1, 2, 3, 4]
    assert tokens == sorted(tokens)
    assert len(set(tokens)) == 6
    other.close()


def test_a_lock_that_is_not_free_in_time(octopii_cluster: StartCluster) -> None:
    """The error is a `TimeoutError`; the client leaves the queue, and can get the lock later."""
    client = octopii_cluster(CounterStateMachine, nodes=1).client
    held = client.lock("a")
    assert held.acquire() is True
    for _ in range(2):
        with pytest.raises(LockTimeout, match=r"lock 'a' was not free within 0.1 s: it is held by '.*:\d+'") as error:
            client.lock("a", timeout=0.1).acquire()
        assert isinstance(error.value, TimeoutError)
        assert (type(error.value), error.value.holders) == (LockTimeout, (default_holder(),))
    with client.lock("b", timeout=5.0):
        pass
    held.release()
    with client.lock("a", timeout=5.0) as lock:
        lock.check()


def test_a_free_lock_can_be_tried(octopii_cluster: StartCluster) -> None:
    """A timeout of 0 gets a lock that is free, and gives up at once if it is not."""
    client = octopii_cluster(CounterStateMachine, nodes=1).client
    with client.lock("a", timeout=0), pytest.raises(LockTimeout):
        client.lock("a", timeout=0).acquire()
    with client.lock("a", timeout=0):
        pass
    with pytest.raises(ValueError, match="timeout has to be"):
        client.lock("a", timeout=-1)


def test_the_default_ttl_fits_every_cluster(octopii_cluster: StartCluster) -> None:
    """If 15 s are below the minimum of the cluster, the minimum is used. A ttl that the user has chosen is refused."""
    client = octopii_cluster(CounterStateMachine, nodes=1, election_timeout=2.0).client
    with client.lock("a") as lock:
        assert lock.ttl == 20.0
    with pytest.raises(TtlTooShort):
        client.lock("a", ttl=15).acquire()


def test_a_semaphore_has_places_for_several(octopii_cluster: StartCluster) -> None:
    """The next one waits. A client that uses another limit gets an error."""
    client = octopii_cluster(CounterStateMachine, nodes=1).client
    with client.semaphore("api", limit=2), client.semaphore("api", limit=2):
        with pytest.raises(LockTimeout):
            client.semaphore("api", limit=2, timeout=0.1).acquire()
        with pytest.raises(ValueError, match=r"semaphore 'api' has another limit: .* with limit 2, .* with 3"):
            client.semaphore("api", limit=3).acquire()
    with client.semaphore("api", limit=3, timeout=5.0):
        pass


def test_misuse_gets_clear_errors(octopii_cluster: StartCluster) -> None:
    """Releasing or reading what is not held, acquiring twice, and wrong names."""
    client = octopii_cluster(CounterStateMachine, nodes=1).client
    lock = client.lock("a")
    for call in (lock.release, lock.check, lambda: lock.token):
        with pytest.raises(RuntimeError, match="lock 'a' is not held"):
            call()
    lock.acquire()
    with pytest.raises(RuntimeError, match=r"is in use already: call client.lock\(\)"):
        lock.acquire()
    lock.release()
    for name in ("", "a\0b", "a" * 2000):
        with pytest.raises(ValueError, match="the name of a lock"):
            client.lock(name)
    with pytest.raises(ValueError, match="limit has to be"):
        client.semaphore("a", limit=0)
    with pytest.raises(TypeError, match="the value of an election"):
        client.election("a", value=5)  # type: ignore[arg-type]


def test_a_thread_learns_that_its_lock_is_lost(octopii_cluster: StartCluster) -> None:
    """`check` and the end of the block raise the error, with the token that counts no longer."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1, **FAST)

    def lose() -> None:
        with cluster.client.lock("a", ttl=TTL) as lock:
            cluster.pause(1)
            with pytest.raises(LockLost):  # noqa: PT012
                while True:
                    lock.check()
                    time.sleep(0.01)
            cluster.resume()

    with pytest.raises(LockLost, match=r"lock 'a' with token .* was lost: no node has confirmed") as error:
        lose()
    with cluster.client.lock("a", ttl=TTL) as lock:
        assert lock.token > error.value.token


def test_a_process_that_was_paused_learns_of_the_loss(octopii_cluster: StartCluster) -> None:
    """Its clock says so, even if nothing else could run in the meantime."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1, **FAST)

    async def pause() -> None:
        async with cluster.async_client() as client, client.lock("a", ttl=TTL) as lock:
            ctypes.PyDLL(None).usleep(int(0.95 * TTL * 1e6))  # keeps the interpreter lock, so no thread runs
            with pytest.raises(LockLost):
                lock.check()

    with pytest.raises(LockLost):
        asyncio.run(pause())


async def lose_a_lock(cluster: LocalCluster, *, swallow: bool) -> None:
    """Lose a lock while the body waits for something else."""
    async with cluster.async_client() as client, client.lock("a", ttl=TTL):
        cluster.pause(1)
        try:
            await asyncio.sleep(60.0)
        except asyncio.CancelledError:
            if not swallow:
                raise
        finally:
            cluster.resume()


def test_the_body_is_cancelled_when_the_lock_is_lost(octopii_cluster: StartCluster) -> None:
    """It gets `LockLost` even if the body swallows the cancellation, and what follows is not cancelled."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1, **FAST)

    async def main() -> None:
        for swallow in (False, True):
            with pytest.raises(LockLost):
                await lose_a_lock(cluster, swallow=swallow)
            await asyncio.sleep(0)
            task = asyncio.current_task()
            assert task is not None
            assert not task.cancelling()

    asyncio.run(main())


def test_a_cancelled_program_leaves_the_queue_and_the_lock(octopii_cluster: StartCluster) -> None:
    """Whoever is cancelled while waiting, holding or releasing blocks nobody."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)

    async def hold(client: Client, started: asyncio.Event) -> None:
        async with client.lock("a"):
            started.set()
            await asyncio.sleep(60.0)

    async def main() -> None:
        async with cluster.async_client() as client:
            started = asyncio.Event()
            holder = asyncio.create_task(hold(client, started))
            await started.wait()
            waiter = asyncio.create_task(hold(client, asyncio.Event()))
            await asyncio.sleep(0.05)
            for task in (waiter, holder):
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
            async with client.lock("a", timeout=3.0):
                pass

    asyncio.run(main())


def test_an_election_runs_a_function_on_one_instance(
    octopii_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A function that returns is not run again elsewhere; one that raises, or an instance that ends, is succeeded."""
    monkeypatch.setattr(elections, "PAUSE_SECONDS", 0.2)
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    ran: list[str] = []

    async def main() -> None:
        async with cluster.async_client() as client:
            observed = client.election("jobs").observe()
            assert await anext(observed) is None

            def campaign(name: str, *, fails: bool = False) -> "asyncio.Task[None]":
                async def job() -> None:
                    ran.append(name)
                    if fails and ran.count(name) == 1:
                        raise ZeroDivisionError

                return asyncio.create_task(client.election("jobs", value=name).run(job))

            first = campaign("first")
            assert await anext(observed) == "first"
            second = campaign("second", fails=True)
            await asyncio.sleep(0.1)
            assert ran == ["first"]
            assert await client.election("jobs").leader() == "first"
            first.cancel()
            while ran != ["first", "second", "second"]:  # noqa: ASYNC110  (it is short)
                await asyncio.sleep(0.01)
            second.cancel()
            await asyncio.gather(first, second, return_exceptions=True)
            while await anext(observed) is not None:
                pass

    asyncio.run(asyncio.wait_for(main(), 20.0))


def test_an_election_works_in_threads(octopii_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """An instance that resigns lets the next one lead; closing the client ends `run`."""
    monkeypatch.setattr(elections, "PAUSE_SECONDS", 0.2)
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    clients = [BlockingClient(list(cluster.addresses.values())) for _ in range(2)]
    campaigns = [client.election("jobs", value=str(number)) for number, client in enumerate(clients)]
    ran: list[int] = []
    threads = []
    for number, campaign in enumerate(campaigns):

        def run(campaign: "elections.BlockingElection" = campaign, number: int = number) -> None:
            with pytest.raises(ShuttingDown):
                campaign.run(lambda: ran.append(number))

        threads.append(threading.Thread(target=run, daemon=True))
        threads[-1].start()
        while not ran:
            time.sleep(0.01)
    time.sleep(0.1)
    assert ran == [0]
    campaigns[0].resign()
    while ran != [0, 1]:
        time.sleep(0.01)
    assert campaigns[0].leader() == "1"
    for client in clients:
        client.close()
    for thread in threads:
        thread.join(5.0)
        assert not thread.is_alive()


def test_tasks_cannot_share_one_handle(octopii_cluster: StartCluster) -> None:
    """The second one gets an error while the first still waits, and no place stays taken."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)

    async def main() -> None:
        async with cluster.async_client() as client:
            shared = client.semaphore("api", limit=2)
            _, second = await asyncio.gather(shared.acquire(), shared.acquire(), return_exceptions=True)
            assert "call client.semaphore() in each task or thread" in str(second)
            await shared.release()
            async with shared, client.semaphore("api", limit=2, timeout=0):
                pass

    asyncio.run(main())


def test_a_callback_does_not_replace_the_cancellation(octopii_cluster: StartCluster) -> None:
    """With `on_lost`, the body is cancelled all the same. A closed client has lost its locks, and gets no others."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    seen = list[str]()

    async def hold(client: Client, held: asyncio.Event) -> None:
        async with client.lock("a") as lock:
            lock.on_lost(lambda: seen.append("told"))
            held.set()
            await asyncio.sleep(5.0)
            seen.append("went on")

    async def main() -> None:
        async with cluster.async_client() as client:
            held = asyncio.Event()
            holder = asyncio.create_task(hold(client, held))
            await held.wait()
        with pytest.raises(LockLost):
            await holder
        with pytest.raises(ShuttingDown, match="the client is closed"):
            await client.lock("b").acquire()

    asyncio.run(main())
    assert seen == ["told"]


@pytest.mark.parametrize("is_embedded", [False, True])
def test_an_instance_that_stops_is_succeeded_at_once(octopii_cluster: StartCluster, is_embedded: bool) -> None:
    """Jobs that are cancelled right before their client is closed leave the election, whether they lead or wait."""
    cluster = octopii_cluster(CounterStateMachine, nodes=3 if is_embedded else 1)
    leader = cluster.leader

    async def main() -> None:
        caller = cluster.nodes[3].for_asyncio() if is_embedded else cluster.async_client()
        leads = asyncio.Event()

        async def work() -> None:
            leads.set()
            await asyncio.Event().wait()

        jobs = [asyncio.create_task(caller.election("jobs", ttl=300).run(work)) for _ in range(2)]
        await until(lambda: leads.is_set() and leader.status["store"]["keys"] == 2, "one leads, and one waits")
        for job in jobs:
            job.cancel()
        await (caller.close() if isinstance(caller, Client) else caller.shutdown())

    asyncio.run(main())
    assert cluster.client.election("jobs").leader() is None


def test_a_leader_has_a_token_and_survives_any_error(
    octopii_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also a function that raises before it has returned a coroutine leads to a new campaign, with a higher token."""
    monkeypatch.setattr(elections, "PAUSE_SECONDS", 0.0)
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    tokens = list[int]()

    async def main() -> None:
        async with cluster.async_client() as client:
            election = client.election("jobs")

            def fail() -> NoReturn:
                tokens.append(election.token)
                raise ZeroDivisionError

            job = asyncio.create_task(election.run(fail))
            await until(lambda: len(tokens) > 1 or job.done(), "it leads again")
            job.cancel()

    asyncio.run(main())
    assert tokens[0] < tokens[1]


@pytest.mark.timeout(20)
def test_an_election_that_cannot_work_says_so(octopii_cluster: StartCluster, caplog: pytest.LogCaptureFixture) -> None:
    """`run` raises the error and logs it, because often nobody awaits its task."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)

    async def main(function: Any, ttl: float | None = None) -> None:
        async with cluster.async_client() as client:
            await client.election("jobs", ttl=ttl).run(function)

    with pytest.raises(TtlTooShort):
        asyncio.run(main(asyncio.Event().wait, ttl=0.1))
    with pytest.raises(TypeError, match=r"run\(job\), not run\(job\(\)\)"):
        asyncio.run(main(None))
    with pytest.raises(TypeError, match="use a Client"):
        cluster.client.election("jobs").run(asyncio.Event().wait)
    assert caplog.text.count("the election 'jobs' has ended for this instance") == 3
