"""Background jobs on three nodes, beside RQ, huey and arq on one Redis that syncs every write.

The peers are left out if `redis-server` is not installed.
"""

import asyncio
import contextlib
import dataclasses
import shutil
import signal
import statistics
import time
from collections.abc import Callable, Iterator, Mapping

import uvloop

from bench import octopii_cluster
from bench.job_queue import TIMEOUT_SECONDS, JobQueue, redis_server, working
from bench.measure import Effort, Row, wait_for_turn
from bench.octopii_cluster import Cluster
from bench.octopii_jobs import TASKS, OctopiiJobs
from bench.peers.arq_jobs import ArqJobs
from bench.peers.huey_jobs import HueyJobs
from bench.peers.rq_jobs import RqJobs

CONCURRENCY, HIGH_CONCURRENCY = 8, 64
"""Jobs that run at a time, and calls that enqueue at a time. The first is the default of `octopii worker`."""

MAX_ROUNDS = 3
"""Each round starts all workers anew, which takes time."""

JOBS, SLOW_JOBS = 5_000, 1_000
"""Jobs of a round. RQ and arq get fewer, so that a round takes each contestant a second or two."""

MIN_JOBS = 1_000
"""Fewer could all run between two looks at their number."""

SINGLE_JOBS = 200
WAITING_JOBS = 1_000_000
PAUSE_SECONDS = 0.01
"""Between single jobs, so that the worker is idle; and between two looks at the number of results."""

WRITE = "octopii, one write"

Figures = dict[str, list[float]]


def rows(effort: Effort) -> Iterator[Row]:
    """Nine rows. This process enqueues; each node, each worker and Redis are in other ones."""
    effort = dataclasses.replace(effort, rounds=min(effort.rounds, MAX_ROUNDS))
    with contextlib.ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        cluster = stack.enter_context(
            octopii_cluster.running(settings={"election_timeout": 1.0, "heartbeat_interval": 0.1})
        )
        ours = {
            f"octopii, {kind}": stack.enter_context(contextlib.closing(OctopiiJobs(cluster.addresses, kind, runner)))
            for kind in TASKS
        }
        queues: dict[str, JobQueue] = dict(ours)
        if effort.peers and shutil.which("redis-server"):
            port = stack.enter_context(redis_server())
            queues["huey, threads"] = HueyJobs(port, "thread")
            queues["huey, processes"] = HueyJobs(port, "process")
            queues["RQ"] = RqJobs(port)
            queues["arq"] = ArqJobs(port, runner)
        first = next(iter(ours.values()))
        for concurrency in (CONCURRENCY, HIGH_CONCURRENCY):
            yield from rates(queues, concurrency, effort)
        yield delays(queues, first.write, effort.count(SINGLE_JOBS))
        yield from long_queue(cluster, first, effort)


def rates(queues: Mapping[str, JobQueue], concurrency: int, effort: Effort) -> Iterator[Row]:
    """Contestants take turns: each enqueues its jobs, and then a worker runs them."""
    enqueued, run = ({name: list[float]() for name in queues} for _ in range(2))
    for _ in range(effort.rounds):
        for name, queue in queues.items():
            count = max(MIN_JOBS, effort.count(SLOW_JOBS if isinstance(queue, RqJobs | ArqJobs) else JOBS))
            wait_for_turn()
            enqueue_seconds, run_seconds = seconds_per_job(queue, count, concurrency, time.monotonic)
            enqueued[name].append(1 / enqueue_seconds)
            run[name].append(1 / run_seconds)
    both = {name: [1 / (1 / a + 1 / b) for a, b in zip(enqueued[name], run[name], strict=True)] for name in queues}
    note = "" if "RQ" in queues or not effort.peers else "Install redis-server to measure RQ, huey and arq."
    yield Row(
        title=f"empty jobs, enqueued and then run, {concurrency} at a time", unit="jobs/s", figures=both, note=note
    )
    yield Row(title="only enqueued", unit="jobs/s", figures=enqueued)
    yield Row(title="only run", unit="jobs/s", figures=run)


def seconds_per_job(queue: JobQueue, count: int, concurrency: int, clock: Callable[[], float]) -> tuple[float, float]:
    """Return what it takes to enqueue a job, and to run it. The first quarter of the runs is the worker's warm-up."""
    before, start = queue.finished(), clock()
    queue.enqueue(count, concurrency)
    enqueue_seconds = (clock() - start) / count
    with worker(queue, concurrency):
        first, start = wait_for_results(queue, before + count // 4), clock()
        last, end = wait_for_results(queue, before + count), clock()
    assert last > first, "the jobs were too few to be timed"
    return enqueue_seconds, (end - start) / (last - first)


def delays(queues: Mapping[str, JobQueue], write: Callable[[], None], count: int) -> Row:
    """Single jobs for an idle worker. Each of Octopii's is followed by a write of the same client."""
    figures: Figures = {name: [] for name in (*queues, WRITE)}
    for name, queue in queues.items():
        wait_for_turn()
        with worker(queue, CONCURRENCY):
            before, calls = queue.finished(), []
            queue.enqueue(CONCURRENCY, 1)
            wait_for_results(queue, before + CONCURRENCY)
            for _ in range(count):
                time.sleep(PAUSE_SECONDS)
                calls.append((time.monotonic(), queue.enqueue_one()))
                if isinstance(queue, OctopiiJobs):
                    time.sleep(PAUSE_SECONDS)
                    start = time.monotonic()
                    write()
                    figures[WRITE].append(time.monotonic() - start)
            wait_for_results(queue, before + CONCURRENCY + count)
        figures[name] = [result() - called for called, result in calls]
    medians = {name: [1e3 * statistics.median(seconds)] for name, seconds in figures.items()}
    return Row(title="from the call of enqueue to the start of the job: p50", unit="ms", digits=2, figures=medians)


def long_queue(cluster: Cluster, queue: OctopiiJobs, effort: Effort) -> Iterator[Row]:
    """The same rounds before and after a million jobs are added."""
    count, waiting = max(MIN_JOBS, effort.count(JOBS)), effort.count(WAITING_JOBS)

    def processor_seconds() -> float:
        return sum(float(node.ask("processor_seconds")["seconds"]) for node in cluster.nodes)

    def costs() -> list[float]:
        return [1e6 * sum(seconds_per_job(queue, count, CONCURRENCY, processor_seconds)) for _ in range(effort.rounds)]

    def memory() -> list[int]:
        cluster.wait_until_caught_up()
        return [node.ask("memory")["memory"] for node in cluster.nodes]

    few, before = costs(), memory()
    queue.enqueue(waiting, in_flight=1024)
    grown = [(after - each) / waiting for each, after in zip(before, memory(), strict=True)]
    yield Row(
        title="CPU time of all three nodes for a job, from enqueue to result",
        unit="us",
        figures={f"{waiting:,} more waiting": costs(), f"at most {count:,} waiting": few},
    )
    yield Row(title="memory of a node for each waiting job", unit="bytes", figures={"octopii": grown})


def worker(queue: JobQueue, concurrency: int) -> contextlib.AbstractContextManager[None]:
    """Octopii's worker has to leave in order, or its jobs would wait for the end of its lease."""
    return working(queue, concurrency, signal.SIGTERM if isinstance(queue, OctopiiJobs) else signal.SIGKILL)


def wait_for_results(queue: JobQueue, count: int) -> int:
    """Return `finished` once it has reached `count`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (finished := queue.finished()) < count:
        assert time.monotonic() < deadline, f"{count - finished} jobs have not run within {TIMEOUT_SECONDS} s"
        time.sleep(PAUSE_SECONDS)
    return finished
