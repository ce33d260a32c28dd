"""Jobs under load, with three nodes and workers as processes that are killed, stopped and terminated."""

import contextlib
import itertools
import signal
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from octopii import BlockingClient, JobFailed, NotApplied, OutcomeUnknown
from tests.integration import job_tasks
from tests.support.processes import TIMEOUT_SECONDS, WorkerProcess, running_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[2]

TTL = 2.0


class Site:
    """A cluster, its workers, and a client."""

    def __init__(self, directory, closing):
        self.directory, self._closing, self._numbers = directory, closing, itertools.count()
        (directory / "journal").touch()
        (directory / "node.toml").write_text("election_timeout = 0.2\nheartbeat_interval = 0.04\n")
        self.nodes = closing.enter_context(running_cluster(directory, extra=("--config", directory / "node.toml")))
        self.client = closing.enter_context(BlockingClient(self.nodes.cluster))

    def start_worker(self, queue="default"):
        """Start another worker."""
        arguments = [
            job_tasks.__name__,
            "--cluster",
            self.nodes.cluster,
            "--ttl",
            TTL,
            "--grace",
            0.5,
            "--queue",
            queue,
        ]
        log, prefix = self.directory / f"worker-{next(self._numbers)}.log", ("env", f"JOURNAL={self.directory}/journal")
        worker = WorkerProcess(arguments, log, cwd=ROOT, prefix=prefix)
        self._closing.callback(worker.close)
        worker.start()
        return worker

    def attempts(self):
        """Return the number and the process of each attempt that has begun, by job."""
        found = defaultdict(list)
        for line in (self.directory / "journal").read_text().split("\n")[:-1]:
            job, attempt, process = map(int, line.split())
            found[job].append((attempt, process))
        return found

    def occupy(self, workers):
        """Return a job that does not end, and the one of these workers that runs it."""
        job = self.client.enqueue(job_tasks.wait_in_first_attempt)
        wait_until(lambda: self.attempts()[job.id], seconds=TIMEOUT_SECONDS)
        [(_, process)] = self.attempts()[job.id]
        return job, next(worker for worker in workers if worker.process.pid == process)

    def succeeded(self, queue):
        """Return how many results the cluster has recorded."""
        return next(each for each in self.client.jobs.status().queues if each.name == queue).totals["succeeded"]


@pytest.fixture
def site(tmp_path):
    """Start three nodes."""
    with contextlib.ExitStack() as closing:
        yield Site(tmp_path, closing)


def produce(client, numbers, has_ended):
    """Enqueue jobs and repeat each call that fails, as an application would; returns the jobs by number."""
    jobs = {}
    while not has_ended.wait(0.02):
        number = next(numbers)
        while number not in jobs:
            with contextlib.suppress(NotApplied, OutcomeUnknown):
                jobs[number] = client.enqueue(job_tasks.work.options(idempotency_key=str(number)), number, 0.05)
    return jobs


def disturb(site, workers):
    """Kill, stop and terminate a worker in the middle of a job, which another one finishes. Kill the leader, too."""
    client = site.client
    for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM):
        job, victim = site.occupy(workers)
        victim.process.send_signal(number)
        if number == signal.SIGKILL:  # the next leader has to end the lease
            leader = site.nodes.servers[client.node_status()["leader"]]
            leader.end(signal.SIGKILL)
            leader.start()
            workers.append(site.start_worker())
        assert job.result(TIMEOUT_SECONDS) > 1
        if number == signal.SIGSTOP:
            victim.process.send_signal(signal.SIGCONT)
            wait_until(lambda: victim.log.count("the worker runs up to") > 1, seconds=TIMEOUT_SECONDS)  # noqa: B023
        else:
            assert victim.process.wait(TIMEOUT_SECONDS) == (0 if number == signal.SIGTERM else -number)


def test_no_job_is_lost_or_finished_twice(site):
    """Each acknowledged job has the result of its last attempt, and no tick of a schedule makes a second job."""
    client, workers = site.client, [site.start_worker() for _ in range(3)]
    numbers, has_ended = itertools.count(), threading.Event()
    for worker in workers:
        worker.wait_for_log("the worker runs up to")
    with ThreadPoolExecutor() as pool:
        producers = [pool.submit(produce, client, numbers, has_ended) for _ in range(3)]
        try:
            disturb(site, workers)
        finally:
            has_ended.set()
    jobs = {number: job for producer in producers for number, job in producer.result().items()}
    results = {number: job.result(TIMEOUT_SECONDS) for number, job in jobs.items()}
    known = len(client.jobs.list(task=job_tasks.tick))

    def ticks_follow_each_other():
        dates = [each.scheduled_at for each in client.jobs.list(task=job_tasks.tick)[known:]][-4:]
        return len(dates) == 4 and (dates[-1] - dates[0]).total_seconds() == 3 * job_tasks.TICK_SECONDS

    wait_until(ticks_follow_each_other, seconds=TIMEOUT_SECONDS)
    workers[-1].wait_for_log("the worker runs up to")
    assert [worker.end() for worker in workers if worker.process.poll() is None] == [0, 0]
    listed, attempts = {each.id: each for each in client.jobs.list()}, site.attempts()
    assert {job.id for job in jobs.values()} == {each.id for each in listed.values() if each.idempotency_key}
    assert results == {number: (number, listed[job.id].attempts) for number, job in jobs.items()}
    assert all(len(begun) == len(dict(begun)) for begun in attempts.values()), "an attempt has run twice"
    assert site.succeeded("default") == sum(each.state == "succeeded" for each in listed.values())
    assert {each.state for each in listed.values()} <= {"succeeded", "queued"}  # a last tick may wait
    dates = [each.scheduled_at.timestamp() for each in listed.values() if each.scheduled_at]
    assert dates == sorted(set(dates))
    assert {date % job_tasks.TICK_SECONDS for date in dates} == {0}


def test_a_late_result_is_refused(site):
    """A worker continues after its ttl with the result in hand, while another one runs the job."""
    first, gate = site.start_worker("late"), site.directory / "gate"
    job = site.client.enqueue(job_tasks.stop_worker, str(gate))
    wait_until(lambda: site.attempts()[job.id], seconds=TIMEOUT_SECONDS)
    site.start_worker("late")
    wait_until(lambda: len(site.attempts()[job.id]) == 2, seconds=TIMEOUT_SECONDS)
    first.process.send_signal(signal.SIGCONT)
    wait_until(lambda: first.log.count("the worker runs up to") > 1, seconds=TIMEOUT_SECONDS)
    assert first.end() == 0  # by now it has sent all its outcomes, or has said that it could not
    assert "not recorded" not in first.log
    assert job.info().state == "running"
    gate.touch()
    assert (job.result(TIMEOUT_SECONDS), site.succeeded("late")) == (2, 1)


def test_a_job_that_kills_its_workers_fails_alone(site):
    """The jobs that have died with it twice succeed."""
    innocent = [site.client.enqueue(job_tasks.work_beside_the_killer, number) for number in range(2)]
    killer, worker = site.client.enqueue(job_tasks.kill_worker), site.start_worker("deaths")
    for _ in range(3):
        assert worker.process.wait(TIMEOUT_SECONDS) == -signal.SIGKILL
        worker = site.start_worker("deaths")
    with pytest.raises(JobFailed, match="WorkerLost: 3 workers have died"):
        killer.result(TIMEOUT_SECONDS)
    assert [job.result(TIMEOUT_SECONDS) for job in innocent] == [(0, 3), (1, 3)]
    wait_until(lambda: "the worker runs up to" in worker.log, seconds=TIMEOUT_SECONDS)  # before that, a signal kills it
    assert (killer.info().attempts, worker.end()) == (3, 0)
