"""Limits, dates, many jobs at once and their details, through real nodes, clients and workers."""

import asyncio
import datetime
import logging
import threading

import pytest

from octopii import (
    BlockingWorker,
    JobCancelled,
    JobFailed,
    JobNotFinished,
    Retry,
    StoreFull,
    TypedStateMachine,
    Worker,
    command,
    task,
)
from octopii.client.api import jobs as job_calls
from octopii.jobs.messages import MAX_PAYLOAD_BYTES
from octopii.jobs.table import JobTable
from octopii.testing import enqueued_jobs
from tests.cli.processes import invoke
from tests.support.waiting import wait_until


@task(name="size", queue="sizes")
def size(data: bytes, extra: int = 0) -> int:
    """Return a number that tells the jobs apart."""
    return len(data) + extra


@pytest.fixture
def cluster(octopii_cluster):
    """One node."""
    return octopii_cluster(None, nodes=1)


def test_many_jobs_are_enqueued_in_order(cluster, monkeypatch):
    """With more jobs and bytes than one command takes, by both kinds of client."""
    monkeypatch.setattr(job_calls, "MAX_ENQUEUED_JOBS", 2)
    large = MAX_PAYLOAD_BYTES - 100
    calls = [(b"",), (b"a", 1), {"data": b"", "extra": 3}, *[(bytes(large),)] * 5]

    async def main():
        async with cluster.async_client() as client, Worker(client, size):
            assert await client.enqueue_many(size, []) == []
            return [await job.result(30) for job in await client.enqueue_many(size, iter(calls))]

    assert asyncio.run(main()) == [0, 2, 3, *[large] * 5]
    jobs = cluster.client.enqueue_many(size.options(priority=2, delay=60), calls[:3])
    assert [(job.info().state, job.info().priority) for job in jobs] == [("delayed", 2)] * 3


def test_enqueue_many_says_how_far_it_got(cluster, monkeypatch):
    """Wrong arguments anywhere make no job."""
    client, check = cluster.client, JobTable.check
    for wrong in (b"no tuple", (7,), ()):
        with pytest.raises(TypeError, match="item 1 of enqueue_many"):
            client.enqueue_many(size, [(b"",), wrong])
    with pytest.raises(TypeError, match=r"such as \(b'', 2\)"):
        client.enqueue_many(size, [[b"", 2]])
    with pytest.raises(ValueError, match="stands for one job"):
        client.enqueue_many(size.options(idempotency_key="k"), [(b"",)])
    assert client.jobs.list() == []
    monkeypatch.setattr(job_calls, "MAX_ENQUEUED_JOBS", 2)
    monkeypatch.setattr(JobTable, "check", lambda table, new, jobs, size: check(table, new, jobs + 1_999_997, size))
    with pytest.raises(StoreFull, match="the first 2 of 5 jobs"):
        client.enqueue_many(size, [(b"",)] * 5)
    assert len(client.jobs.list()) == 2


def test_two_workers_share_a_limit(cluster):
    """The second job of a key starts when the first has ended, and a job of another key passes it."""
    release, started = threading.Event(), []

    @task(max_running=1, per_key=True)
    def hold(name: str) -> None:
        started.append(name)
        assert name != "first" or release.wait(60)

    client = cluster.client
    with BlockingWorker(client, hold), BlockingWorker(client, hold):
        _, second = client.enqueue_many(hold.options(key="a"), [("first",), ("second",)])
        client.enqueue(hold.options(key="b"), "other").result(30)
        assert (second.info().state, second.info().key) == ("queued", "a")
        release.set()
        second.result(30)
    assert started[2:] == ["second"]


def test_a_key_needs_no_limit():
    """A deploy may lift the limit while callers and commands still pass keys. A number stands for its digits."""
    assert [size.options(key=key)._message((b"",), {}).options.key for key in ("acme", 5)] == ["acme", "5"]
    for wrong in (True, 1.5, b"acme"):
        with pytest.raises(TypeError, match="key has to be a text or a whole number"):
            size.options(key=wrong)


def test_a_test_without_a_cluster_keeps_unique_jobs_of_different_keys():
    """It merges the same requests as a cluster."""

    class Shop(TypedStateMachine, transactional=False):
        @command
        def measure(self, key: str) -> None:
            size.options(unique=True, key=key).enqueue(b"")

    shop = Shop()
    for key in "aba":
        shop.measure(key)
    assert [job.key for job in enqueued_jobs(shop)] == ["a", "b"]


def test_a_unique_job_gets_its_dicts_in_the_order_of_the_caller():
    """They may be the columns of a report."""

    @task
    def report(columns: dict[str, int]) -> None: ...

    encoded = report.options(unique=True)._message(({"b": 2, "a": 1},), {}).arguments
    assert list(report._decode_arguments(encoded)["columns"]) == ["b", "a"]


def test_a_job_shows_its_postponements_and_the_limit_that_it_waits_for(cluster, caplog):
    """So do the error of a caller that waits, and `job show`. The worker names its limits when it starts."""

    @task(name="poll", max_running=2, rate="1/h", per_key=True)
    def poll() -> None:
        raise Retry(after=0)

    caplog.set_level(logging.INFO, "octopii.worker")
    job = cluster.client.enqueue(poll.options(key="acme"))
    assert (job.info().postponements, job.info().waits_for) == (0, None)
    with BlockingWorker(cluster.client, poll, size):
        wait_until(lambda: job.info().postponements)
        with pytest.raises(JobNotFinished, match="waits for the rate of its task; it was postponed once"):
            job.result(0)
        shown = " ".join(invoke("job", "show", job.id, "--cluster", cluster.addresses[1]).stdout.decode().split())
    assert ("waits for the rate of its task" in shown, "postponements 1" in shown) == (True, True)
    assert "of 2 tasks; poll has max_running=2 and rate=1/3600s for each key\n" in caplog.text


def test_an_idle_leader_acts_on_dates(cluster):
    """One job becomes due, and another expires without a worker."""
    client, soon = cluster.client, datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=0.3)
    with pytest.raises(JobCancelled, match="has expired"):
        client.enqueue(size.options(expires=0.01), b"").result(30)
    job = client.enqueue(size.options(at=soon), b"")
    later = client.enqueue(size.options(at=soon.replace(year=soon.year + 4), expires="1h"), b"").info()
    assert (later.due_at.year, (later.expires_at - later.due_at).seconds) == (soon.year + 4, 3600)
    with BlockingWorker(client, size):
        job.result(30)
    assert job.info().started_at >= soon


def test_a_failed_job_tells_when_where_and_how(cluster):
    """Its queue counts it for good, also after its task has moved to another queue."""

    def look_up() -> None:
        raise KeyError("a: b")

    client = cluster.client
    job = client.enqueue(first := task(queue="first")(look_up))
    assert (job.info().started_at, job.info().worker, job.info().error_type) == (None, None, None)
    with BlockingWorker(client, first), pytest.raises(JobFailed):
        job.result(30)
    info = job.info()
    assert info.enqueued_at <= info.started_at <= info.changed_at
    assert (bool(info.worker), info.error_type) == (True, "KeyError")
    with BlockingWorker(client, task(queue="second")(look_up), task(name="other", queue="first")(look_up)):
        wait_until(lambda: len(client.jobs.status().queues) == 2)
        assert [queue.totals["failed"] for queue in client.jobs.status().queues] == [1, 0]


def test_a_schedule_passes_its_options_to_its_jobs(cluster):
    """The expiry counts from the tick."""
    client = cluster.client
    with BlockingWorker(client, task(name="often", every=0.1, priority=3, expires=60)(lambda: None)):
        wait_until(client.jobs.list)
    job = client.jobs.list()[0]
    assert (job.priority, round((job.expires_at - job.scheduled_at).total_seconds())) == (3, 60)
