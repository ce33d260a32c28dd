"""Jobs that need the processor, on `octopii worker` with two child processes and with one. The target is 1.7 times."""

import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial

from bench import measure, octopii_cluster
from bench.job_queue import TIMEOUT_SECONDS
from bench.measure import Effort, Row
from octopii import BlockingClient, task

STEPS = 3_000_000
"""Steps of a loop in Python, which make a job of about a tenth of a second."""

JOBS = 40
MAX_ROUNDS = 3


@task
def compute(steps: int) -> float:
    """Keep one processor busy, and return when that has ended. All processes of a host have the same clock."""
    total = 0
    for step in range(steps):
        total += step % 7
    return time.monotonic()


def rows(effort: Effort) -> Iterator[Row]:
    """One row. The three nodes share the processors with the worker."""
    settings = {"election_timeout": 1.0, "heartbeat_interval": 0.1}
    with octopii_cluster.running(settings=settings) as cluster:
        rate = partial(jobs_per_second, cluster.addresses, max(8, effort.count(JOBS)))
        contestants = {"--processes 2": partial(rate, 2), "--processes 1": partial(rate, 1)}
        figures = measure.take_turns(contestants, rounds=min(effort.rounds, MAX_ROUNDS))
    yield Row(title="jobs that need the processor", unit="jobs/s", digits=1, figures=figures)


def jobs_per_second(addresses: list[str], count: int, processes: int) -> float:
    """Run jobs that wait already. The first quarter is the start of the children, and does not count."""
    with BlockingClient(addresses, timeout=TIMEOUT_SECONDS) as client:
        jobs = [client.enqueue(compute, STEPS) for _ in range(count)]
        with worker(addresses, processes):
            jobs[-1].result(TIMEOUT_SECONDS)  # so that this process sleeps meanwhile
            ends = sorted(job.result(TIMEOUT_SECONDS) for job in jobs)[count // 4 :]
    return (len(ends) - 2) / (ends[-1] - ends[1])  # an even number of jobs, since two children end theirs in pairs


@contextlib.contextmanager
def worker(addresses: list[str], processes: int) -> Iterator[None]:
    options = ["--cluster", ",".join(addresses), "--processes", str(processes)]
    command = [sys.executable, "-m", "octopii", "worker", __name__, *options]
    with subprocess.Popen(command, cwd=measure.WORK.parent.parent, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()
