"""Calls of one connection that overlap: from threads, tasks, signal handlers, and the iterator of `executemany`."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from octopii import sql
from octopii.sql.client import sender
from tests.sql.locking_connections import cluster, connect, rows  # noqa: F401

# ruff: noqa: F811  (the fixtures)

MODES = ["locking", "optimistic"]


@pytest.mark.parametrize("mode", MODES)
def test_threads_may_share_a_connection(connect, mode):
    """Each row arrives once."""
    db = connect(transactions=mode, check_same_thread=False)

    def insert(number):
        db.execute("INSERT INTO t (n) VALUES (?)", (number,))
        db.commit()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(insert, range(24)))
    assert sorted(n for _, n in rows(connect)) == list(range(24))


@pytest.mark.parametrize("mode", MODES)
def test_tasks_may_share_a_connection(cluster, connect, mode):
    """Each row arrives once."""

    async def insert(db, number):
        await db.execute("INSERT INTO t (n) VALUES (?)", (number,))
        await db.executemany("INSERT INTO t (n) VALUES (?)", [(number + 1,)])
        await db.commit()

    async def main():
        async with sql.connect_async(cluster.addresses[1], transactions=mode) as db:
            await asyncio.gather(*(insert(db, number) for number in range(0, 12, 2)))

    asyncio.run(main())
    assert sorted(n for _, n in rows(connect)) == list(range(12))


def interrupt(db, method, handler):
    """Call `handler` before the next reply of a method of the channel returns, as a signal would."""
    send = getattr(db._channel, method)

    async def send_and_interrupt(*arguments):
        delattr(db._channel, method)
        reply = await send(*arguments)
        handler()
        return reply

    setattr(db._channel, method, send_and_interrupt)


@pytest.mark.parametrize("mode", MODES)
def test_a_signal_handler_does_not_repeat_a_commit(connect, mode):
    """Its commit is refused, and the interrupted one counts."""
    db = connect(transactions=mode)

    def handler():
        with pytest.raises(sqlite3.OperationalError, match="signal handler"):
            db.commit()

    db.execute("INSERT INTO t (n) VALUES (0)")
    interrupt(db, "propose", handler)
    db.commit()
    assert rows(connect) == [(1, 0)]


def test_a_signal_handler_commits_the_statements_that_have_returned(connect):
    """The interrupted statement says that it is not among them."""
    db = connect()
    db.execute("INSERT INTO t VALUES (1, 0)")
    interrupt(db, "query", db.commit)
    with pytest.raises(sqlite3.OperationalError, match="had no effect"):
        db.execute("INSERT INTO t VALUES (2, 0)")
    assert rows(connect) == [(1, 0)]


def test_a_signal_handler_commits_no_part_of_an_upload(connect, monkeypatch):
    """Its commit is refused, and the transaction goes on."""
    monkeypatch.setattr(sender, "PART_STATEMENTS", 1)
    db, refusals = connect(), []

    def handler():
        with pytest.raises(sqlite3.OperationalError) as refusal:
            db.commit()
        refusals.append(refusal)

    db.execute("INSERT INTO t VALUES (1, 0)")
    interrupt(db, "propose", handler)
    with db:
        db.execute("INSERT INTO t VALUES (2, 0)")
    assert refusals[0].match("signal handler")
    assert rows(connect) == [(1, 0), (2, 0)]


def skip_known(db):
    return ((n,) for n in (1, 2, 1, 3, 2) if not db.execute("SELECT 1 FROM t WHERE n = ?", (n,)).fetchone())


def end_midway(db):
    yield (1,)
    db.rollback()
    yield (2,)
    db.commit()
    yield (3,)


def fail_midway(_db):
    yield from [(1,), (2,)]
    raise KeyError


def violate_then_read(db):
    yield from [(1,), (-1,)]
    db.execute("SELECT 1")
    yield (3,)


def read_in_a_thread(db):
    with ThreadPoolExecutor(1) as pool:
        for _ in range(3):
            yield pool.submit(lambda: db.execute("SELECT count(*) FROM t").fetchone()).result(10)


@pytest.mark.slow_variants
@pytest.mark.parametrize("values", [skip_known, end_midway, fail_midway, violate_then_read, read_in_a_thread])
def test_the_iterator_of_executemany_sees_its_earlier_rows(connect, values):
    """Rows, their count and the error are those of the module `sqlite3`."""

    def run(connect):
        with closing(connect(check_same_thread=False)) as db:
            db.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (n CHECK (n >= 0))")
            try:
                outcome = db.executemany("INSERT INTO t VALUES (?)", values(db)).rowcount
            except (KeyError, sqlite3.IntegrityError) as error:
                outcome = type(error)
            db.commit()
            return outcome, db.execute("SELECT * FROM t").fetchall()

    assert run(connect) == run(partial(sqlite3.connect, ":memory:"))
