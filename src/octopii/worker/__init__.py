"""Workers: they take jobs from a cluster, run their tasks, and keep their schedules.

worker.py      `Worker` and `BlockingWorker`: the lease, start and stop
claims.py      when a worker claims, and what it sends
attempts.py    one run of a job, on a thread or as a coroutine, with its timeout and its outcome
scheduler.py   sends the ticks of one schedule
"""

from octopii.worker.worker import BlockingWorker, Worker

__all__ = ["BlockingWorker", "Worker"]
