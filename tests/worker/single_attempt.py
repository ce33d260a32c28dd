"""Runs one attempt at a job, without a worker or a cluster."""

import asyncio

from octopii.jobs.messages import ClaimedJob
from octopii.jobs.table import NO_ARGUMENTS
from octopii.worker.pools import ThreadPool


def claimed(**fields):
    """Return job 7 in its first attempt."""
    usual = {"arguments": NO_ARGUMENTS, "attempt": 1, "failures": 0, "has_controls": True}
    return ClaimedJob(7, "work", enqueued_at=0.0, scheduled_at=0.0, **usual | fields)


def attempt(work, *, on_outcome=lambda: None, stop=False, **fields):
    """Run an attempt to its end, and return its only outcome; None if it has none."""
    outcomes = []

    async def main():
        pool, ended = ThreadPool(), asyncio.Event()
        started = pool.start(
            claimed(**fields), work, lambda each: (outcomes.append(each), on_outcome()), lambda _: ended.set()
        )
        if stop:
            started.stop("it was cancelled")
        await asyncio.wait_for(ended.wait(), 60)
        await pool.close()

    asyncio.run(main())
    assert len(outcomes) <= 1
    return outcomes[0] if outcomes else None
