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
from tests.releases.programs_1_2 import LEASE_SECONDS, read_jobs
from tests.waiting import wait_until


async def endless() -> None:
    await asyncio.Event().wait()


later, interrupted, unbegun, kept = (
    task(name=name, queue=name)(endless) for name in ("later", "interrupted", "unbegun", "kept")
)


class Planner(TypedStateMachine, transactional=True):
    @command
    def plan(self) -> None:
        later.options(delay="3650 days", expires="5 minutes").enqueue()


class JobOrder:
    """In each round, the first job of a queue returns from its worker or stays there, and a second one waits."""

    create = Planner
    leases = [LEASE_SECONDS]  # of the worker that was killed

    @classmethod
    def write(cls, client, address, turn):
        client.call(Planner.plan)
        chosen, work = [(interrupted, cls.interrupt), (unbegun, cls.return_unbegun), (kept, cls.kill)][turn - 1]
        first, _ = (client.enqueue(chosen) for _ in range(2))
        work(client, address, first)

    @staticmethod
    def interrupt(client, address, job):
        with BlockingWorker(client, interrupted, concurrency=1, grace=0):
            wait_until(lambda: job.info().state == "running")
            time.sleep(1)  # until the worker has begun it
        assert (job.info().state, job.info().attempts) == ("queued", 1)

    @staticmethod
    def return_unbegun(client, address, job):
        worker, start = BlockingWorker(client, unbegun, concurrency=1, grace=0), LocalAttempt.start

        def start_and_stop(attempt, *arguments):
            start(attempt, *arguments)
            worker.stop()
            attempt.stop("its worker stops")

        with mock.patch.object(LocalAttempt, "start", start_and_stop):
            worker.run()
        assert (job.info().state, job.info().attempts) == ("queued", 0)

    @staticmethod
    def kill(client, address, job):
        options = ["--cluster", address, "--queue", "kept", "--concurrency", "1", "--ttl", str(LEASE_SECONDS)]
        words = [sys.executable, "-m", "octopii", "worker", __name__, *options]
        with subprocess.Popen(words, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: job.info().state == "running")
            finally:
                process.send_signal(signal.SIGKILL)

    read = staticmethod(read_jobs)


class Switching:
    """Node 1 runs the active program and holds the commands. The others have loaded its state into the next one."""

    create = Meter
    settings = {"rolling_deploys": True, "log_keep_entries": 1000}
    write = staticmethod(programs_upgraded.UpgradedClass.write)
    read = staticmethod(programs_upgraded.UpgradedClass.read)


PROGRAMS = {"job-order": JobOrder, **programs_upgraded.PROGRAMS}
