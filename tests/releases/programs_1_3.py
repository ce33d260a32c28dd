"""Programs for what cluster version 4 stores. As in `programs.py`, leave them as they are."""

import asyncio
import signal
import subprocess
import sys
import time
from unittest import mock

from octopii import BlockingWorker, TypedStateMachine, command, task
from octopii.worker.attempts import LocalAttempt
from tests.releases import programs_upgraded
from tests.releases.meter import Meter
from tests.releases.programs_1_2 import FAR_AHEAD, LEASE_SECONDS, read_jobs
from tests.support.waiting import wait_until


async def endless() -> None:
    await asyncio.Event().wait()


planned, interrupted, unbegun, orphaned, running = (
    task(name=name, queue=name)(endless) for name in ("planned", "interrupted", "unbegun", "orphaned", "running")
)


class Planner(TypedStateMachine, transactional=True):
    @command
    def plan(self) -> None:
        planned.options(delay="3650 days").enqueue()
        planned.options(at=FAR_AHEAD, expires="5 minutes").enqueue()


def enqueue_two(client, chosen):
    """Return the first job. The second one waits behind it."""
    first = client.enqueue(chosen)
    client.enqueue(chosen)
    return first


class JobOrder:
    """The name of each queue says what has happened to the first of its two jobs."""

    create = Planner
    leases = [LEASE_SECONDS]  # of the killed worker whose job still counts as running

    @classmethod
    def write(cls, client, address, turn):
        client.call(Planner.plan)
        if turn == 1:
            cls.interrupt(client, enqueue_two(client, interrupted))
        elif turn == 2:
            cls.kill_worker(address, enqueue_two(client, running), ttl=LEASE_SECONDS)
        else:
            cls.return_unbegun(client, enqueue_two(client, unbegun))
            cls.kill_worker(address, job := enqueue_two(client, orphaned), ttl=10)
            wait_until(lambda: job.info().state == "queued")

    @staticmethod
    def interrupt(client, job):
        with BlockingWorker(client, interrupted, concurrency=1, grace=0):
            wait_until(lambda: job.info().state == "running")
            time.sleep(1)  # until the worker has begun it
        assert (job.info().state, job.info().attempts) == ("queued", 1)

    @staticmethod
    def return_unbegun(client, job):
        worker, start = BlockingWorker(client, unbegun, concurrency=1, grace=0), LocalAttempt.start

        def start_and_stop(attempt, *arguments):
            start(attempt, *arguments)
            worker.stop()
            attempt.stop("its worker stops")

        with mock.patch.object(LocalAttempt, "start", start_and_stop):
            worker.run()
        assert (job.info().state, job.info().attempts) == ("queued", 0)

    @staticmethod
    def kill_worker(address, job, *, ttl):
        """`programs_1_2.worker_process` runs only the tasks of its own module, which must not change."""
        options = ["--cluster", address, "--queue", job.info().queue, "--concurrency", "1", "--ttl", str(ttl)]
        words = [sys.executable, "-m", "octopii", "worker", __name__, *options]
        with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: job.info().state == "running")
            finally:
                process.send_signal(signal.SIGKILL)

    read = staticmethod(read_jobs)


class Switching:
    """Node 1 runs the active program and holds the commands. The others have loaded its state into the next one.

    It is not in `PROGRAMS`, because such a cluster neither runs commands nor has a backup.
    """

    create = Meter
    settings = {"rolling_deploys": True, "log_keep_entries": 1000}
    write = staticmethod(programs_upgraded.UpgradedClass.write)
    read = staticmethod(programs_upgraded.UpgradedClass.read)


PROGRAMS = {"job-order": JobOrder, **programs_upgraded.PROGRAMS}
