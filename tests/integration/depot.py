"""A class and tasks that follow the manual of the last release. Nodes, workers and clients of both releases load it."""

import os
import time

from octopii import CommandError, command, current_job, query, sql, task


class OutOfStock(CommandError):
    def __init__(self, left: int) -> None:
        super().__init__(f"only {left} left")
        self.left = left


class Depot(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE notes (text TEXT)",)
    errors = (OutOfStock,)

    stock: int = 10
    shipped: int = 0

    @command
    def take(self, count: int) -> int:
        if count > self.stock:
            raise OutOfStock(self.stock)
        self.stock -= count
        return self.stock

    @command
    def ship(self) -> int:
        self.shipped += 1
        label.enqueue(self.shipped)
        return self.shipped

    @query
    def left(self) -> int:
        return self.stock


@task(queue="labels")
def label(number: int) -> int:
    """Take long enough that some job is running whenever a node stops."""
    time.sleep(0.3)
    return number


@task
def name_worker() -> int:
    """Return the id of the worker's process. It takes long enough that one worker cannot take a dozen jobs."""
    time.sleep(0.1)
    return os.getpid()


@task
def double(number: int) -> int:
    return 2 * number


@task(retries=2, backoff=0.01)
def succeed_in_third_attempt() -> int:
    if current_job().attempt < 3:
        raise ConnectionError("not yet")
    return current_job().attempt


@task
def fail() -> None:
    raise ValueError("no such parcel")


@task(max_running=1)
def run_alone() -> tuple[float, float]:
    """Return when it began and ended."""
    began = time.monotonic()
    time.sleep(0.1)
    return began, time.monotonic()


@task(every=1, queue="ticks")
def tick() -> None:
    """Has a schedule."""
