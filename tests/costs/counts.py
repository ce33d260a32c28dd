"""Counts what one command costs a node: bytecodes, Python calls, system calls, wake-ups, bytes and memory.

`python -m tests.costs.counts` prints the table, and `python -m tests.costs.counts propose` the functions that one row
calls. The numbers are exact and do not depend on the machine or its load. `test_counts.py` has their limits.
"""

import argparse
import contextlib
import contextvars
import gc
import itertools
import math
import sys
import tempfile
import tracemalloc
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import CodeType
from typing import Any
from unittest import mock

import msgspec

from octopii import Client, Config, NoFsync, OctopiiNode, SyncEach, command, sql
from octopii.http import HttpServer
from octopii.http.connection import Connection
from octopii.jobs.messages import Claim, Enqueue, Outcome
from octopii.machines import KvStateMachine
from octopii.node import process_memory
from octopii.replica.core.apply_pipeline import GROUP_SECONDS
from octopii.replica.core.deferred_appends import DEFER_SECONDS
from octopii.replica.integrity.checkpointer import CHECKPOINT_SECONDS
from octopii.store.messages import encode
from octopii.version import CLUSTER_VERSION
from octopii.walrus import Log, Walrus
from tests.costs.stepping import Process, Scheduler, SteppedLoop
from tests.jobs.tables import Table
from tests.support.orders import Address, Order, Orders, Status

REPEATS = 20
"""Each row is the mean of this many repetitions: some work is due only every few commands."""

BULK_REPEATS = 2
"""Repetitions of many commands at once where counting is slow: for bytecodes, and for typed calls."""

COUNTS_BYTECODES = sys.version_info[:2] == (3, 11)
"""Each version of Python has other bytecodes, and the limits are for this one."""

IN_FLIGHT = 256
TYPED_IN_FLIGHT = 64
TABLE_IN_FLIGHT = 8
HTTP_CONNECTIONS = 32


class Cost(msgspec.Struct, frozen=True):
    """What one repetition costs."""

    bytecodes: float
    """Executed instructions of Python; 0 unless `COUNTS_BYTECODES`."""
    calls: float
    """Calls of Python functions."""
    system_calls: float
    """Calls of the operating system for files and sockets."""
    wakeups: float
    """How often a thread or event loop had to be woken."""
    log_bytes: float
    """Bytes written to the log, with headers."""
    sent_bytes: float
    """Bytes sent to other processes."""
    allocated: float
    """Bytes of memory; see `Process.allocated_bytes`. This differs a little between versions of Python."""


class Measured(msgspec.Struct, frozen=True):
    """The cost of a row, and where it comes from: functions and system calls with their number."""

    cost: Cost
    functions: dict[str, float]
    bytecodes: dict[str, float]
    """By function."""


class SteppedCluster:
    """A leader with two followers, and a program that calls them; all in this thread."""

    def __init__(
        self, scheduler: Scheduler, directory: Path, create: Callable[[], Any] = KvStateMachine, **settings: Any
    ) -> None:
        self.scheduler = scheduler
        self.processes = {node_id: Process(rank=node_id) for node_id in (1, 2, 3)}
        self._loops = {node_id: SteppedLoop(scheduler, process) for node_id, process in self.processes.items()}
        self.nodes = {node_id: OctopiiNode(_config(node_id, directory, settings), create()) for node_id in (1, 2, 3)}
        self._running = [self._loops[node_id].create_task(node._thread._main()) for node_id, node in self.nodes.items()]
        # The program around the leader has an event loop of its own, in the same process.
        self.program = SteppedLoop(scheduler, self.processes[1])
        self.client_program = SteppedLoop(scheduler, Process())
        scheduler.advance(5.0)  # until all have joined
        assert self.nodes[1].is_leader

    def call(self, loop: SteppedLoop, *calls: Awaitable[Any]) -> None:
        """Run calls at the same time, and all that they cause."""
        tasks = [loop.create_task(call) for call in calls]
        self.scheduler.run_ready()
        for task in tasks:
            task.result()

    def log_bytes(self) -> int:
        """Bytes in the leader's log."""
        log = self.nodes[1]._thread.driver.replica.directory.log
        return sum(log.stats(topic).bytes for topic in log.topics())

    def close(self) -> None:
        """Stop all nodes, the leader last."""
        for node_id in (3, 2, 1):
            stop = self.nodes[node_id]._thread._stop
            assert stop is not None
            self._loops[node_id].call_soon(stop.set)
        self.scheduler.finish(self._running)


class HttpConnection:
    """A connection to the HTTP server of the leader; this is also its transport. Its requests use many keys in turn."""

    def __init__(self, cluster: SteppedCluster, server: HttpServer, number: int) -> None:
        self._loop, self._shared = cluster.program, server._shared
        self._keys = itertools.cycle(range(number, (REPEATS + 1) * HTTP_CONNECTIONS, HTTP_CONNECTIONS))
        cluster.call(self._loop, self._open())

    async def _open(self) -> None:
        self._connection = Connection(None, self._shared)
        self._connection.connection_made(self)
        self._serving = self._loop.create_task(self._connection.serve())

    async def send(self, method: bytes, body: bytes) -> None:
        """Send a request, which has to succeed."""
        head = b"%b /v1/kv/key-%d HTTP/1.1\r\nHost: localhost\r\n" % (method, next(self._keys))
        data = head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
        self._response = self._loop.create_future()
        self._shared.buffer[: len(data)] = data
        self._connection.buffer_updated(len(data))
        assert (await self._response).startswith(b"HTTP/1.1 200")

    async def close(self) -> None:
        """End the connection."""
        self._serving.cancel()

    def write(self, data: bytes) -> None:
        self._response.set_result(data)

    def is_closing(self) -> bool:
        return False

    def get_extra_info(self, name: str) -> None:
        return None


class Bank(sql.ReplicatedWithTables):
    """Has the transfer of `bench/table_bank.py`."""

    schema = (
        """CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
        CREATE TABLE entry (id INTEGER PRIMARY KEY, source INTEGER NOT NULL, target INTEGER NOT NULL);
        INSERT INTO account VALUES (1, 0), (2, 0)""",
    )

    @command
    def transfer(self, source: int, target: int) -> None:
        for account, cents in ((source, -1), (target, 1)):
            (balance,) = self.db.execute("SELECT balance FROM account WHERE id = ?", (account,)).fetchone()
            self.db.execute("UPDATE account SET balance = ? WHERE id = ?", (balance + cents, account))
        self.db.execute("INSERT INTO entry (source, target) VALUES (?, ?)", (source, target))


def _config(node_id: int, directory: Path, settings: dict[str, Any]) -> Config:
    addresses = {other: f"127.0.0.1:{7000 + other}" for other in (1, 2, 3)}
    return Config(
        node_id=node_id,
        bind_addr=addresses.pop(node_id),
        peers=addresses,
        data_dir=str(directory / f"node-{node_id}"),
        is_initial_leader=node_id == 1,
        disk_low_water_bytes=0,
        disk_reserve_bytes=64 << 10,
        **settings,
    )


def _measure(
    process: Process, log_bytes: Callable[[], int], run: Callable[[], object], at_once: int = 1, repeats: int = REPEATS
) -> Measured:
    """Run something once to warm up, and then `repeats` times; `at_once` is how many commands it is."""
    gc.collect()  # or the finalizers of what earlier rows have left would count
    process.is_measured = True  # Python allocates memory when it first profiles a function
    run()
    process.reset()
    before = log_bytes()
    tracemalloc.start()
    try:
        for _ in range(repeats):
            run()
    finally:
        tracemalloc.stop()
        process.is_measured = False
    count = repeats * at_once
    functions = {name: number / count for name, number in process.system_calls.items()}
    functions |= _by_name(process.calls, count)
    cost = Cost(
        bytecodes=0,
        calls=process.calls.total() / count,
        system_calls=process.system_calls.total() / count,
        wakeups=process.wakeups / count,
        log_bytes=(log_bytes() - before) / count,
        sent_bytes=process.sent_bytes / count,
        allocated=process.allocated_bytes / count,
    )
    if not COUNTS_BYTECODES:
        return Measured(cost, functions, {})

    # These are further runs, because the memory that the counting needs must not count.
    repeats = repeats if at_once == 1 else BULK_REPEATS
    bytecodes = _by_name(process.count_bytecodes(run, repeats), repeats * at_once)
    return Measured(msgspec.structs.replace(cost, bytecodes=sum(bytecodes.values())), functions, bytecodes)


def _by_name(numbers: Counter[CodeType], commands: int) -> dict[str, float]:
    """Return the number for one command, by the name of the function."""
    named: Counter[str] = Counter()
    for code, number in numbers.items():
        path = code.co_filename.rpartition("/src/")[2].rpartition("/lib/")[2]
        named[f"{path}:{code.co_firstlineno} {code.co_qualname}"] += number
    return {name: number / commands for name, number in named.items()}


def measure_cluster(directory: Path) -> Iterator[tuple[str, Measured]]:
    """Count what calls cost the leader of three, and what time alone costs it."""
    scheduler, command, query = Scheduler(), b"SET key value", b"GET key"
    with scheduler.installed(), contextlib.closing(SteppedCluster(scheduler, directory)) as cluster:
        leader, process, program = cluster.nodes[1], cluster.processes[1], cluster.program

        def measure(call: Callable[[], Awaitable[object]]) -> Measured:
            return _measure(process, cluster.log_bytes, lambda: cluster.call(program, call()))

        def propose_and_pause(in_a_row: int = 1, at_once: int = 1) -> None:
            for _ in range(in_a_row):
                cluster.call(program, *(leader.propose(command) for _ in range(at_once)))
            scheduler.advance(DEFER_SECONDS * 1.2)

        yield "propose, then a pause", _measure(process, cluster.log_bytes, propose_and_pause)
        yield "propose 8 times, then a pause", _measure(process, cluster.log_bytes, partial(propose_and_pause, 8), 8)
        many = partial(propose_and_pause, at_once=IN_FLIGHT)
        yield "propose, 256 in flight", _measure(process, cluster.log_bytes, many, IN_FLIGHT)
        # From here on, no time passes between calls, so the third node is spare and gets nothing.
        yield "propose", measure(lambda: leader.propose(command))
        process = cluster.processes[2]
        yield "propose, in a follower", measure(lambda: leader.propose(command))
        process = cluster.processes[1]
        scheduler.advance(2 * GROUP_SECONDS)  # the followers apply the last entries
        yield "query, linearizable", measure(lambda: leader.query(query))
        yield "query, lease", measure(lambda: leader.query(query, consistency="lease"))
        yield "query, stale", measure(lambda: leader.query(query, consistency="stale"))
        scheduler.advance(2 * CHECKPOINT_SECONDS)  # until the last commands are in a checkpoint
        tick = leader._thread.config.tick_interval
        yield "idle tick", _measure(process, cluster.log_bytes, lambda: scheduler.advance(tick))

        client, program = Client([leader.address]), cluster.client_program
        yield "client's propose, in the leader", measure(lambda: client.propose(command))
        yield "client's put, in the leader", measure(lambda: client.kv.put("key", "value"))
        process = program.process
        yield "client's propose, in the client", measure(lambda: client.propose(command))
        cluster.call(program, client.close())

        yield from measure_http(cluster)


def measure_http(cluster: SteppedCluster) -> Iterator[tuple[str, Measured]]:
    """Count what a request costs the leader. With many at once, most of that is HTTP."""
    server = HttpServer(cluster.nodes[1])
    connections = [HttpConnection(cluster, server, number) for number in range(HTTP_CONNECTIONS)]

    def send(method: bytes, body: bytes) -> None:
        cluster.call(cluster.program, *(each.send(method, body) for each in connections))

    for verb, body in (("put", b"value"), ("get", b"")):
        run = partial(send, verb.upper().encode(), body)
        yield f"HTTP {verb}, 32 in flight", _measure(cluster.processes[1], cluster.log_bytes, run, HTTP_CONNECTIONS)
    cluster.call(cluster.program, *(each.close() for each in connections))


def measure_typed(directory: Path) -> Iterator[tuple[str, Measured]]:
    """Count what the calls of a `Replicated` class cost the leader, with their caller. "bulk" is 64 in flight."""
    scheduler, time = Scheduler(), datetime(2027, 1, 2, 3, 4, 5, tzinfo=UTC)
    with scheduler.installed(), contextlib.closing(SteppedCluster(scheduler, directory, Orders)) as cluster:
        call = cluster.nodes[1].call
        orders = [
            Order(number, 1, Status.OPEN, time, Address("Main Street", "Leeds")) for number in range(TYPED_IN_FLIGHT)
        ]
        calls: dict[str, Callable[[Order], Awaitable[object]]] = {
            "typed: store a record": lambda order: call(Orders.place, order),
            "typed: write a number": lambda order: call(Orders.add_item, order.number),
            "typed: write a time": lambda order: call(Orders.postpone, order.number),
            "typed: return a record": lambda order: call(Orders.ship, order.number),
            "typed: query a number": lambda order: call(Orders.item_count, order.number),
            "typed: query a record": lambda order: call(Orders.order, order.number),
        }

        def run(row: str, at_once: int) -> None:
            cluster.call(cluster.program, *map(calls[row], orders[:at_once]))

        measure = partial(_measure, cluster.processes[1], cluster.log_bytes)
        for row in calls:
            yield f"{row}, bulk", measure(partial(run, row, TYPED_IN_FLIGHT), TYPED_IN_FLIGHT, BULK_REPEATS)
        for row in ("typed: return a record", "typed: query a record"):
            yield row, measure(partial(run, row, 1))


def measure_tables(directory: Path) -> Iterator[tuple[str, Measured]]:
    """Count what a command with two reads and three writes costs the leader. SQLite's system calls are not counted."""
    scheduler = Scheduler()
    with scheduler.installed(), contextlib.closing(SteppedCluster(scheduler, directory, Bank)) as cluster:

        def run() -> None:
            cluster.call(cluster.program, *(cluster.nodes[1].call(Bank.transfer, 1, 2) for _ in range(TABLE_IN_FLIGHT)))

        measured = _measure(cluster.processes[1], cluster.log_bytes, run, TABLE_IN_FLIGHT, BULK_REPEATS)
        yield "tables: transfer, 8 in flight", measured


def measure_walrus(directory: Path) -> Iterator[tuple[str, Measured]]:
    """Count what an append of 100 bytes costs, and what each entry of a batch costs."""
    for schedule in (SyncEach(), NoFsync()):
        name = type(schedule).__name__
        with Walrus(directory / name, fsync_schedule=schedule) as log:
            process, append = Process(), partial(log.append_for_topic, "topic", bytes(100))
            size = partial(_topic_bytes, log, "topic")
            yield f"Walrus append, {name}", _measure(process, size, partial(process.run, append))
    with Log(directory / "batches", fsync_schedule=NoFsync()) as core:  # a `Walrus` also writes the time each second
        yield from _measure_batches(core, "100 B", [bytes(100)] * 1000)
        yield from _measure_batches(core, "64 KiB", [bytes(1 << 16)] * 16)


def _measure_batches(log: Log, topic: str, batch: list[bytes]) -> Iterator[tuple[str, Measured]]:
    """Count what each entry costs in a batch, and what reading a single one costs."""
    process, size, count = Process(), partial(_topic_bytes, log, topic), len(batch)
    append = partial(log.batch_append_for_topic, topic, batch)
    yield f"Walrus batch append, {topic}", _measure(process, size, partial(process.run, append), count)

    def read(max_bytes: int, offsets: Iterator[int]) -> None:
        process.run(partial(log.read_from, topic, next(offsets), max_bytes))

    batches = itertools.cycle(range(0, log.stats(topic).next_offset, count))
    read_batch = partial(read, count * len(batch[0]), batches)
    yield f"Walrus batch read, {topic}", _measure(process, size, read_batch, count)
    yield f"Walrus read, {topic}", _measure(process, size, partial(read, 1, itertools.count()))


def _topic_bytes(log: Walrus | Log, topic: str) -> int:
    return log.stats(topic).bytes


def measure_jobs() -> Iterator[tuple[str, Measured]]:
    """Count what a job without options costs in the table, from its enqueue to its outcome, if 8 share a claim."""
    table, process = Table(version=CLUSTER_VERSION), Process()
    worker, sequences = table.join(), itertools.count(1)

    def apply(command: Enqueue | Claim) -> None:
        process.run(partial(table.built_in.apply, encode(command)))

    def run() -> None:
        for _ in range(8):
            apply(Enqueue("task", "default", b""))
        apply(Claim(worker, next(sequences), [], [], 8))
        outcomes = [Outcome(job, 1, "succeeded", 60.0) for job in table.built_in.jobs.index.by_worker[worker]]
        apply(Claim(worker, next(sequences), outcomes, [], 8))

    yield "job, in the table", _measure(process, lambda: 0, run, 8)


def measure_all() -> dict[str, Measured]:
    """Measure every row."""
    # The memory of this process and of its host must not decide when a node measures it.
    steady = dict.fromkeys(("NEAR_PART", "GROWTH_BYTES", "SYSTEM_GROWTH", "SYSTEM_SECONDS"), math.inf)
    with tempfile.TemporaryDirectory() as directory, mock.patch.multiple(process_memory, **steady):
        path = Path(directory)
        parts = (
            measure_cluster(path),
            measure_typed(path / "typed"),
            measure_tables(path / "tables"),
            measure_walrus(path),
            measure_jobs(),
        )
        # A real thread begins with an empty context. A variable that some import has set makes typed calls cost more.
        return contextvars.Context().run(dict, itertools.chain(*parts))


def main() -> None:
    """Print the table, or where the bytecodes and calls of some rows come from."""
    parser = argparse.ArgumentParser(prog="python -m tests.costs.counts", description=__doc__)
    parser.add_argument("rows", nargs="*", help="print the functions of the rows whose name starts like this")
    chosen = parser.parse_args().rows
    rows = measure_all()
    names = Cost.__struct_fields__
    print(f"{'per command':36}" + "".join(f"{name.replace('_', ' '):>14}" for name in names))
    for row, measured in rows.items():
        print(f"{row:36}" + "".join(f"{getattr(measured.cost, name):14.1f}" for name in names))
    for row, measured in rows.items():
        if any(row.startswith(start) for start in chosen):
            print(f"\n{'bytecodes':>10}{'calls':>10}  {row}")
            bytecodes, calls = Counter(measured.bytecodes), Counter(measured.functions)
            for function in sorted(bytecodes | calls, key=lambda name: (-bytecodes[name], -calls[name])):
                print(f"{bytecodes[function]:10.1f}{calls[function]:10.2f}  {function}")


if __name__ == "__main__":
    main()
