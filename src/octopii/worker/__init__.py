"""Workers: they take jobs from a cluster, run their tasks, and keep their schedules.

worker.py               `Worker` and `BlockingWorker`: the lease, start and stop
foreground.py           the worker of `octopii worker`
discovery.py            finds the tasks in modules
claims.py               when a worker claims, and what it sends
scheduler.py            sends the ticks of one schedule
pools.py                where jobs run: by default on threads and the loop
stalls.py               warns of a call that holds the GIL there
processes.py            or in child processes: the parent's side
child.py                the child's side; `child_messages.py` has what they send each other
attempts.py             one run of a job, with its timeout
hooked_call.py          the call of its task, inside the hooks
outcomes.py             what follows from an exception: the next attempt, and the log record
django_connections.py   closes Django's database connections between jobs
"""

from octopii.worker.worker import BlockingWorker, Worker

__all__ = ["BlockingWorker", "Worker"]
