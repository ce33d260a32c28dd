"""The replicated SQLite database: three processes of `octopii serve`, and `octopii.sql` in this one."""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import Iterator
from functools import partial
from typing import Literal

import uvloop

from bench import measure, octopii_cluster
from bench.measure import Contestant, Effort, Row
from bench.peers import dqlite
from octopii import Client, sql

Mode = Literal["locking", "optimistic"]

MODES: tuple[Mode, ...] = ("locking", "optimistic")
IN_FLIGHT = 256
WRITERS = 16
STATE_MACHINE = "--state-machine=octopii.sql:SqliteStateMachine"
CREATE = "CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT)"
INSERT = "INSERT INTO item (name) VALUES (?)"
SELECT = "SELECT name FROM item WHERE id = ?"
VALUES = {INSERT: ("x" * 100,), SELECT: (1,)}
LEASE_NOTE = (
    "A read with a lease sees every acknowledged write, as long as the speeds of the hosts' clocks differ by no more "
    "than lease_drift_max. A read of dqlite sees a committed state, but may miss acknowledged writes: its "
    "documentation calls transactions serializable, and not linearizable."
)


@contextlib.contextmanager
def _plain(path: str, *, synchronous: str) -> Iterator[sqlite3.Connection]:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"PRAGMA journal_mode=wal; PRAGMA synchronous={synchronous}; {CREATE}")
        yield db


@contextlib.contextmanager
def _with_receipts() -> Iterator[sql.Connection]:
    with (
        octopii_cluster.serving(STATE_MACHINE, **octopii_cluster.RECEIPTS) as (address, _),
        contextlib.closing(sql.connect(address, transactions="locking", isolation_level=None, timeout=60)) as db,
    ):
        db.execute(CREATE)
        yield db


def _bare_loop(db: sqlite3.Connection, log_path: str, count: int) -> float:
    """Sync the statements that are in flight to a file, and apply each as a transaction: one host, no network."""
    batch = repr((INSERT, VALUES[INSERT])).encode() * IN_FLIGHT

    def work() -> None:
        with open(log_path, "ab", buffering=0) as log:
            for _ in range(count // IN_FLIGHT):
                log.write(batch)
                os.fdatasync(log)
                for _ in range(IN_FLIGHT):
                    db.execute(INSERT, VALUES[INSERT])

    return measure.rate(count, work)


def _in_flight(address: str, mode: Mode, statement: str, count: int) -> float:
    """Run a statement on many connections that share a client."""

    async def repeat(db: sql.AsyncConnection) -> None:
        for _ in range(count // IN_FLIGHT):
            await (await db.execute(statement, VALUES[statement])).fetchall()

    async def work() -> None:
        async with Client(address) as client:
            connections = (sql.connect_async(client, transactions=mode, autocommit=True) for _ in range(IN_FLIGHT))
            await asyncio.gather(*map(repeat, connections))

    return measure.rate(count, lambda: uvloop.run(work()))


def _writers(address: str, mode: Mode, count: int, size: int) -> float:
    """Run transactions of `size` INSERTs on several connections. None of them reads, so there are no conflicts."""

    async def repeat(db: sql.AsyncConnection, transactions: Iterator[int]) -> None:
        for _ in transactions:
            for _ in range(size):
                await db.execute(INSERT, VALUES[INSERT])
            await db.commit()

    async def work() -> None:
        transactions = iter(range(count // size))
        async with Client(address) as client:
            connections = (sql.connect_async(client, transactions=mode) for _ in range(WRITERS))
            await asyncio.gather(*(repeat(db, transactions) for db in connections))

    return measure.rate(count, lambda: uvloop.run(work()))


def _one_by_one(db: sql.Connection | sqlite3.Connection, statement: str, count: int, size: int) -> float:
    """Run a statement on one connection, in transactions of `size`."""

    def work() -> None:
        for _ in range(count // size):
            if size > 1:
                db.execute("BEGIN")
            for _ in range(size):
                db.execute(statement, VALUES[statement]).fetchall()
            if size > 1:
                db.commit()

    return measure.rate(count, work)


def _executemany(db: sql.Connection, count: int, size: int) -> float:
    return measure.rate(count, lambda: [db.executemany(INSERT, [VALUES[INSERT]] * size) for _ in range(count // size)])


def rows(effort: Effort) -> Iterator[Row]:
    """Single inserts, transactions and reads."""
    many, few = effort.count(30) * IN_FLIGHT, effort.count(5) * 100

    def row(title: str, contestants: dict[str, Contestant], note: str = "") -> Row:
        figures = measure.take_turns(contestants, rounds=effort.rounds)
        return Row(title=f"SQL: {title}", unit="statements/s", figures=figures, note=note)

    with measure.scratch_directory() as directory, contextlib.ExitStack() as stack:
        peer = stack.enter_context(dqlite.running()) if effort.peers and dqlite.build() else None
        if peer is not None:
            peer(CREATE, 1, 1)
        address, _ = stack.enter_context(octopii_cluster.serving(STATE_MACHINE))
        db = stack.enter_context(contextlib.closing(sql.connect(address, autocommit=True, timeout=60)))
        db.execute(CREATE)
        locking = sql.connect(address, transactions="locking", isolation_level=None, timeout=60)
        stack.callback(locking.close)
        leased = sql.connect(address, transactions="locking", isolation_level=None, consistency="lease", timeout=60)
        stack.callback(leased.close)
        bare = stack.enter_context(_plain(f"{directory}/bare.db", synchronous="off"))
        plain = stack.enter_context(_plain(f"{directory}/plain.db", synchronous="full"))
        connections = {"octopii, locking": locking, "octopii, optimistic": db, "sqlite3": plain}
        if effort.peers:
            connections[f"{octopii_cluster.RECEIPTS_NAME}, locking"] = stack.enter_context(_with_receipts())

        def on_one_connection(statement: str, size: int) -> dict[str, Contestant]:
            runs = {name: partial(_one_by_one, each) for name, each in connections.items()} | {dqlite.NAME: peer}
            return {name: partial(run, statement, few, size) for name, run in runs.items() if run is not None}

        yield row(
            f"single INSERTs, {IN_FLIGHT} in flight",
            {
                **{f"octopii, {mode}": partial(_in_flight, address, mode, INSERT, many) for mode in MODES},
                "bare loop": partial(_bare_loop, bare, f"{directory}/bare.log", many),
            },
        )
        yield row("single INSERTs, one at a time", on_one_connection(INSERT, 1))
        for size in (10, 100):
            together = {"octopii, locking, executemany": partial(_executemany, locking, few * 3, size)}
            yield row(f"transactions of {size} INSERTs", {**on_one_connection(INSERT, size), **together})
        for size in (1, 10):
            writers = {f"octopii, {mode}": partial(_writers, address, mode, few * 2, size) for mode in MODES}
            yield row(f"transactions of {size}, {WRITERS} writers", writers)
        concurrent = {f"octopii, {IN_FLIGHT} in flight": partial(_in_flight, address, "locking", SELECT, many)}
        reads = on_one_connection(SELECT, 1)
        unconfirmed = {dqlite.NAME: reads.pop(dqlite.NAME)} if peer is not None else {}
        note = "A majority confirms each read of Octopii, which sees every acknowledged write whatever the clocks do."
        yield row("linearizable reads by primary key", {**reads, **concurrent}, note)
        with_lease = {"octopii, lease": partial(_one_by_one, leased, SELECT, few, 1)}
        yield row("reads by primary key that ask no follower", {**with_lease, **unconfirmed}, LEASE_NOTE)
