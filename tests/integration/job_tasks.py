"""The tasks of `test_job_failures.py`. Each attempt leaves a line in the file that `JOURNAL` names."""

import asyncio
import os
import signal
import time

from octopii import current_job, task

TICK_SECONDS = 0.25


def begin() -> int:
    """Record the attempt, and return its number."""
    job = current_job()
    with open(os.environ["JOURNAL"], "a", encoding="utf-8") as journal:
        journal.write(f"{job.id} {job.attempt} {os.getpid()}\n")
    return job.attempt


@task
def work(number: int, seconds: float) -> tuple[int, int]:
    """Take some time, and return the number and the attempt."""
    attempt = begin()
    time.sleep(seconds)
    return number, attempt


@task
def wait_in_first_attempt() -> int:
    """Run until the worker has gone."""
    attempt = begin()
    time.sleep(3600 if attempt == 1 else 0)
    return attempt


@task(every=TICK_SECONDS, overlap=True)
def tick() -> None:
    """Has a schedule."""
    begin()


@task(queue="deaths")
def work_beside_the_killer(number: int) -> tuple[int, int]:
    """Outlast `kill_worker`. The queue is without `tick`, which would share the last death now and then."""
    return work(number, 1.0)


@task(queue="deaths", retries=100)
def kill_worker() -> None:
    """End the process, as a crash in a C library does."""
    begin()
    time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)


@task(queue="late")
async def stop_worker(gate: str) -> int:
    """In the first attempt, stop the process just before the result. In others, wait for a file."""
    attempt = begin()
    if attempt == 1:
        signal.raise_signal(signal.SIGSTOP)  # after `os.kill`, this thread could go on for a moment
    while attempt > 1 and not os.access(gate, os.F_OK):  # noqa: ASYNC110  (another process makes the file)
        await asyncio.sleep(0.01)
    return attempt
