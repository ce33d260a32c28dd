"""Workers whose jobs, modules, hosts or clusters misbehave."""

import asyncio
import ctypes
import gc
import os
import signal
import sys
import threading
import time
import types
import weakref

import pytest

from octopii import BlockingWorker, JobFailed, LeaseEnded, Worker, current_job, task
from octopii.jobs.messages import MAX_PAYLOAD_BYTES, Claimed, ClaimedJob, Outcome
from octopii.worker import worker as worker_module
from octopii.worker.claims import Claims
from octopii.worker.stalls import StallWatcher
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.integration


def test_a_job_that_cancels_itself_has_failed(octopii_cluster):
    """Otherwise it would be given back and taken again without end."""
    client = octopii_cluster(None, nodes=1).client

    @task
    async def give_up() -> None:
        asyncio.current_task().cancel()
        await asyncio.sleep(1)

    with BlockingWorker(client, give_up):
        job = client.enqueue(give_up)
        with pytest.raises(JobFailed, match="CancelledError"):
            job.result(5)
    assert job.info().attempts == 1


def test_a_job_is_not_blamed_for_the_end_of_its_program(octopii_cluster):
    """`asyncio.run` cancels all tasks when `main` returns."""
    cluster, began = octopii_cluster(None, nodes=1), []

    @task
    async def endless() -> None:
        began.append(1)
        await asyncio.Event().wait()

    async def main():
        began.append(asyncio.create_task(Worker(cluster.nodes[1].for_asyncio(), endless).run()))
        await until(lambda: len(began) == 2, "the job runs")

    job = cluster.client.enqueue(endless)
    asyncio.run(main())
    assert (job.info().state, job.info().error) == ("queued", None)


def test_a_worker_that_stops_uses_its_grace_time_to_record_outcomes(octopii_cluster, monkeypatch):
    """The cluster is away for longer than a worker waits to say goodbye, and the job still runs once."""
    monkeypatch.setattr(worker_module, "LEAVE_SECONDS", 0.0)
    cluster = octopii_cluster(None, nodes=1)
    resume = threading.Timer(0.3, cluster.resume)

    @task
    def last() -> int:
        cluster.pause(1)
        worker.stop()
        resume.start()
        return current_job().attempt

    job = cluster.client.enqueue(last)
    worker = BlockingWorker(cluster.client, last, ttl=300)
    worker.run()
    resume.join()
    assert job.result(5) == 1


def test_a_worker_logs_each_loss_of_its_lease(octopii_cluster, monkeypatch, caplog):
    """Each one stops its jobs, so the second is no repetition of the first."""
    monkeypatch.setattr(worker_module, "RETRY_SECONDS", 0.0)
    client, losses = octopii_cluster(None, nodes=1).client, [1, 2]
    ping, on_work = task(name="ping")(lambda: "pong"), Claims.on_work

    def lose_lease(claims, work):
        if losses and losses.pop():
            raise LeaseEnded("the lease of the worker has ended", lease=1)
        on_work(claims, work)

    monkeypatch.setattr(Claims, "on_work", lose_lease)
    with BlockingWorker(client, ping):
        wait_until(lambda: not losses)
        assert client.enqueue(ping).result(20) == "pong"
    assert caplog.text.count("the lease of the worker has ended") == 2


def test_a_worker_ends_when_too_many_threads_are_stuck(octopii_cluster, monkeypatch):
    """Each timeout would otherwise cost one more thread. The caller of `run` sees the error."""
    monkeypatch.setattr(worker_module, "STUCK_SECONDS", 0.05)
    monkeypatch.setattr(worker_module, "MIN_STUCK_JOBS", 2)
    client, may_end = octopii_cluster(None, nodes=1).client, threading.Event()
    hang = task(name="hang", timeout=0.02)(lambda: may_end.wait(20))
    jobs = [client.enqueue(hang) for _ in range(4)]
    with pytest.raises(RuntimeError, match="3 jobs go on although they were told to stop"):
        BlockingWorker(client, hang, concurrency=1).run()
    may_end.set()
    assert [job.info().state for job in jobs] == ["failed", "failed", "failed", "queued"]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_worker_in_an_application_waits_for_stuck_threads(octopii_cluster, monkeypatch, caplog, is_async):
    """Nobody would notice if it ended. It takes no jobs while they are too many, and goes on afterwards."""
    monkeypatch.setattr(worker_module, "STUCK_SECONDS", 0.0)
    monkeypatch.setattr(worker_module, "MIN_STUCK_JOBS", 2)
    cluster, may_end = octopii_cluster(None, nodes=1), threading.Event()
    hang, ping = task(name="hang", timeout=0.02)(lambda: may_end.wait(60)), task(name="ping")(lambda: "pong")
    jobs = [cluster.client.enqueue(each) for each in (hang, hang, hang, ping)]

    def application():
        wait_until(lambda: jobs[2].info().state == "failed")
        assert "the worker takes no jobs for now: 3 jobs go on" in caplog.text
        assert jobs[3].info().state == "queued"
        may_end.set()
        assert jobs[3].result(20) == "pong"

    async def main():
        async with cluster.async_client() as client, Worker(client, hang, ping, concurrency=1):
            await asyncio.to_thread(application)

    if is_async:
        asyncio.run(main())
    else:
        with BlockingWorker(cluster.client, hang, ping, concurrency=1):
            application()


def test_a_thread_that_outlives_its_timeout_is_reported_until_it_ends(octopii_cluster, monkeypatch):
    """Its place is free meanwhile. The cluster needs the report to hold back the next tick of a schedule."""
    client, may_end, claims, begin = octopii_cluster(None, nodes=1).client, threading.Event(), [], Claims.begin
    monkeypatch.setattr(Claims, "begin", lambda *arguments: claims.append(begin(*arguments)) or claims[-1])
    hang, ping = task(name="hang", timeout=0.02)(lambda: may_end.wait(60)), task(name="ping")(lambda: "pong")
    with BlockingWorker(client, hang, ping, concurrency=1):
        job = client.enqueue(hang)
        assert client.enqueue(ping).result(20) == "pong"
        since_timeout = claims[next(at for at, claim in enumerate(claims) if claim.outcomes) :]
        assert [job.id in claim.running for claim in since_timeout] == [True] * len(since_timeout)
        may_end.set()
        wait_until(lambda: claims[-1].running == [])


def test_a_call_that_holds_the_gil_is_named(caplog):
    """The warning has the task and the remedy, although the job has ended by the time that any thread can run."""
    watcher, job = StallWatcher(), ClaimedJob(1, "solve", b"", 1, 0, 0.0, 0.0)
    watcher.watch(0.1)
    watcher.on_start(job)
    ctypes.PyDLL(None).usleep(150_000)
    watcher.on_end(job)
    wait_until(lambda: "held the GIL, probably in solve. Run such tasks with octopii worker --processes" in caplog.text)
    watcher.close()


def test_a_worker_keeps_nothing_of_finished_jobs(octopii_cluster):
    """Nor do its threads outlive it."""
    client, seen = octopii_cluster(None, nodes=1).client, []

    @task(timeout=600)
    def plain() -> None:
        seen.append((weakref.ref(current_job()), threading.current_thread()))

    with BlockingWorker(client, plain):
        for job in [client.enqueue(plain) for _ in range(20)]:
            job.result(20)
        wait_until(lambda: gc.collect(1) >= 0 and not any(job() for job, _ in seen))
    wait_until(lambda: not any(thread.is_alive() for _, thread in seen))


def test_a_worker_does_not_touch_the_other_objects_of_a_module(octopii_cluster):
    """A lazy proxy would be evaluated."""

    class Lazy:
        @property
        def __class__(self):
            raise RuntimeError("outside of a request")

    module = types.ModuleType("application")
    module.request, module.work = Lazy(), task(name="work")(lambda: None)
    assert Worker(octopii_cluster(None, nodes=1).async_client(), module).tasks == [module.work]


@pytest.mark.parametrize("error", [-86_400, 86_400])
def test_ticks_follow_the_clock_of_the_cluster(octopii_cluster, monkeypatch, error):
    """The date of the worker's host is wrong by a day, and then it is set back."""
    client, ticks, wrong = octopii_cluster(None, nodes=1).client, [], [0]
    report = task(name="report", every=0.1, catch_up=False)(lambda: ticks.append(current_job().scheduled_at))
    host = types.SimpleNamespace(time=lambda: time.time() + wrong[0])
    monkeypatch.setattr("octopii.worker.scheduler.time", host, raising=False)  # if it asked its host
    with BlockingWorker(client, report):
        wait_until(lambda: ticks)
    wrong[0], count = error, len(ticks)
    with BlockingWorker(client, report):
        wait_until(lambda: len(ticks) > count + 1)
        wrong[0] -= 86_400
        wait_until(lambda: len(ticks) > count + 4)
    assert max(ticks).timestamp() < time.time() + 1


def test_outcomes_that_do_not_fit_into_a_claim_stay_with_their_worker():
    """Their jobs are not given back, and the next claim has them."""
    claims = Claims()
    claims.outcomes.extend(Outcome(job, 1, "succeeded", 1.0, bytes(MAX_PAYLOAD_BYTES)) for job in (1, 2))
    first = claims.begin([7], 0)
    assert ([each.job for each in first.outcomes], first.running) == ([1], [7, 2])
    claims.on_reply(first, Claimed([], True, [], []))
    assert claims.is_due(0)
    assert [each.job for each in claims.begin([7], 0).outcomes] == [2]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("end", "status"), [(lambda: sys.exit(3), 3), (lambda: 1 / 0, 1), (lambda: None, 0)])
def test_a_child_that_a_job_forks_does_not_go_on_as_a_worker(octopii_cluster, is_async, end, status):
    """It ends when it leaves the task, as a program does."""
    client = octopii_cluster(None, nodes=1).client

    def fork() -> int | None:
        if child := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        return end()

    async def fork_on_loop() -> int | None:
        return fork()

    forking = task(fork_on_loop if is_async else fork)
    with BlockingWorker(client, forking):
        assert client.enqueue(forking).result(20) == status


def test_a_keyboard_interrupt_that_no_signal_has_raised_ends_only_the_job(octopii_cluster):
    """Signals reach only the main thread."""
    client = octopii_cluster(None, nodes=1).client

    @task
    async def interrupt() -> None:
        raise KeyboardInterrupt

    with BlockingWorker(client, interrupt), pytest.raises(JobFailed, match="KeyboardInterrupt"):
        client.enqueue(interrupt).result(5)


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_an_exit_in_a_task_that_a_job_has_created_ends_only_the_job(octopii_cluster, error):
    """An event loop lets these two exceptions out of any task."""
    client = octopii_cluster(None, nodes=1).client

    async def part(exits):
        if exits:
            raise error

    @task
    async def gather(exits: bool) -> str:
        await asyncio.gather(part(exits))
        return "done"

    with BlockingWorker(client, gather):
        with pytest.raises(JobFailed, match=error.__name__):
            client.enqueue(gather, True).result(20)
        assert client.enqueue(gather, False).result(20) == "done"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_child_that_exits_in_a_task_of_a_job_does_not_go_on_as_a_worker(octopii_cluster):
    """Only the worker's own process outlives `sys.exit`."""
    client = octopii_cluster(None, nodes=1).client

    async def fork():
        if child := os.fork():
            _, status = await asyncio.to_thread(os.waitpid, child, 0)
            return os.waitstatus_to_exitcode(status)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        sys.exit(3)

    @task
    async def forking() -> int:
        return await asyncio.create_task(fork())

    with BlockingWorker(client, forking):
        assert client.enqueue(forking).result(20) == 3


@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_that_waits_for_a_job_without_a_timeout_is_warned_once(octopii_cluster, caplog, is_async):
    """If all places of the workers wait, nothing runs any more."""
    cluster = octopii_cluster(None, nodes=1)
    client, child = cluster.client, task(name="child")(lambda: 1)

    def wait() -> int:
        return client.enqueue(child).result()

    async def wait_on_loop() -> int:
        async with cluster.async_client() as own:
            return await (await own.enqueue(child)).result()

    parent = task(wait_on_loop if is_async else wait)
    with BlockingWorker(client, parent, child):
        assert [client.enqueue(parent).result() for _ in range(2)] == [1, 1]
    assert caplog.text.count("waits for another job") == 1
