"""The jobs of an open transaction. They stay in the client until its commit, which carries them to the cluster."""

import sqlite3
from typing import Any, Final

from octopii.jobs.messages import Enqueue
from octopii.jobs.tasks import Task
from octopii.sql import messages


class PendingJob:
    """A job that `enqueue` has made in a transaction. After the commit, `client.jobs.get(job.id)` returns it."""

    def __init__(self, task: str) -> None:
        self.task: Final = task
        """The name of the task."""
        self.id: int | None = None
        """The id of the job after the commit. It stays None after a rollback, or if the outcome is unknown."""

    def __repr__(self) -> str:
        return f"<{'uncommitted job' if self.id is None else f'job {self.id}'} of {self.task}>"


def encode_job(task: Task[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Enqueue:
    """Return the message for a job. Raises `TypeError` or `TooLarge`, as `client.enqueue` does."""
    if not isinstance(task, Task):
        raise TypeError(f"enqueue takes a function with @task and then its arguments, not {task!r:.100}")
    return task._message(args, kwargs)


class TransactionJobs:
    """The jobs of one transaction, in the order in which they were made."""

    def __init__(self) -> None:
        self.messages: Final[list[Enqueue]] = []
        self._pending: list[PendingJob] = []
        self._size = 0

    def __len__(self) -> int:
        return len(self.messages)

    def add(self, message: Enqueue) -> PendingJob:
        """Add a job. Raises `OperationalError` at a limit."""
        if len(self) >= messages.MAX_TRANSACTION_JOBS:
            raise _too_many(f"{messages.MAX_TRANSACTION_JOBS:,} jobs (MAX_TRANSACTION_JOBS)")
        if self._size + message.size_bytes > messages.MAX_TRANSACTION_JOB_BYTES:
            raise _too_many(f"{messages.MAX_TRANSACTION_JOB_BYTES:,} bytes of jobs (MAX_TRANSACTION_JOB_BYTES)")
        self._pending.append(job := PendingJob(message.task))
        self.messages.append(message)
        self._size += message.size_bytes
        return job

    def discard(self, keep: int) -> None:
        """Forget all jobs but the first ones."""
        self._size -= sum(message.size_bytes for message in self.messages[keep:])
        del self.messages[keep:], self._pending[keep:]

    def on_committed(self, ids: list[int]) -> None:
        """Tell each job its id."""
        for job, job_id in zip(self._pending, ids, strict=True):
            job.id = job_id


def _too_many(limit: str) -> sqlite3.OperationalError:
    return sqlite3.OperationalError(f"the job was not made: a transaction has at most {limit}, so commit in parts")
