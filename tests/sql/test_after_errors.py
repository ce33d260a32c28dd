"""Typical programs that catch an error of a connection and go on. `test_generated_errors.py` has arbitrary ones."""

import asyncio
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count, cycle

import aiosqlite
import pytest
from sqlalchemy import create_engine, exc, text
from sqlalchemy.orm import Session

from octopii import sql, task
from octopii.sql.client import sender
from tests.sql.careless_programs import ENDS_TRANSACTION, INSERT, call_async, call_blocking
from tests.sql.faulty_calls import Fault, faults  # noqa: F401
from tests.sql.locking_connections import cluster, connect, rows  # noqa: F401
from tests.support.waiting import wait_until

# ruff: noqa: F811  (the fixtures)

MODES = ["optimistic", "locking", "sqlite3"]
READ = "SELECT count(*) FROM t WHERE n = 0"
UNCERTAIN = "may not cover the writes of its caller"


@task
def mail() -> None:
    pass


def numbers(connect):
    return sorted(n for _, n in rows(connect) if n)


def disturb(connect):
    """Change the result of `READ`."""
    connect(autocommit=True).execute(INSERT, (0,))


def lose(db):
    with pytest.raises(sqlite3.OperationalError, match="UTF-8"):
        db.execute(ENDS_TRANSACTION)


# --- loops ------------------------------------------------------------------------------------------------------------


def test_a_commit_can_be_repeated_after_database_is_locked(connect):
    """As on a file, the repetition stores the rows."""
    db, holder = connect(transactions="optimistic", busy_timeout=0), connect()
    db.execute(INSERT, (1,))
    holder.execute("BEGIN IMMEDIATE")
    with pytest.raises(sqlite3.OperationalError, match="locked"):
        db.commit()
    holder.rollback()
    db.commit()
    assert numbers(connect) == [1]


@pytest.mark.parametrize("options", [{}, {"autocommit": False}], ids=str)
@pytest.mark.parametrize("mode", MODES)
def test_a_commit_can_be_repeated_after_an_outage(connect, faults, mode, options):
    """Its rows and its job are stored once."""
    db = connect(transactions=mode, **options)
    db.execute(INSERT, (1,))
    job = db.enqueue(mail)
    faults.fail_next(Fault.REFUSED, Fault.REFUSED)
    assert [bool(call_blocking(db, "commit")) for _ in range(4)] == [True, True, False, False]
    assert numbers(connect) == [1]
    assert job.id is not None


def test_a_repeated_commit_is_validated_again(connect, faults):
    """Another writer may have had the turn meanwhile."""
    db = connect(isolation_level="SERIALIZABLE")
    db.execute(READ)
    db.execute(INSERT, (1,))
    faults.fail_next(Fault.REFUSED)
    assert call_blocking(db, "commit").retryable
    disturb(connect)
    with pytest.raises(sql.SerializationFailure):
        db.commit()


@pytest.mark.parametrize("fault", [Fault.REQUEST_LOST, Fault.REPLY_LOST, Fault.CANCELLED_BEFORE, None])
def test_a_commit_that_cannot_be_repeated_ends_a_loop_of_commits(connect, faults, fault):
    """Such loops look at `retryable`, at the class, or at the word "locked". The remedy of the error works."""
    db = connect(transactions="optimistic")
    db.execute(READ)
    db.execute(INSERT, (1,))
    if fault is None:
        disturb(connect)
    faults.fail_next(fault)
    assert call_blocking(db, "commit")
    for error in [call_blocking(db, "commit"), call_blocking(db, "execute", "COMMIT")]:
        assert type(error) is sqlite3.OperationalError
        assert not getattr(error, "retryable", False)
        assert "locked" not in str(error)
        assert "call rollback()" in str(error)
    db.rollback()
    with db:
        db.execute(INSERT, (2,))
    assert numbers(connect)[-1] == 2


def test_a_commit_does_not_say_locked_after_an_upload_has_waited_in_vain(connect, monkeypatch):
    """That transaction can never be committed, so a loop must not wait for it."""
    monkeypatch.setattr(sender, "MAX_OPTIMISTIC_BYTES", 1)
    db, holder = connect(transactions="optimistic", busy_timeout=0), connect()
    db.execute(INSERT, (1,))
    holder.execute("BEGIN IMMEDIATE")
    assert "locked" in str(call_blocking(db, "execute", INSERT, (2,)))
    holder.rollback()
    with pytest.raises(sqlite3.OperationalError, match="the turn to write did not come") as caught:
        db.commit()
    assert "locked" not in str(caught.value)


@pytest.mark.parametrize(("fails_at", "attempts"), [("commit", 2), ("statement", 3)])
def test_a_loop_without_rollback_ends(connect, fails_at, attempts):
    """After a failed statement it pays one more attempt, because its calls are those of an import that skips a row."""
    db = connect(transactions="optimistic")
    for attempt in count(1):
        with suppress(sql.SerializationFailure):
            db.execute(READ)
            db.execute(INSERT, (attempt,))
            if attempt == 1:
                disturb(connect)
            if fails_at == "statement":
                db.execute(READ)
            db.commit()
            break
    assert numbers(connect) == [attempts]


def test_a_loss_to_a_permanent_error_ends_a_retry_loop(connect):
    """Each attempt would meet that error again."""
    db = connect()
    db.execute(INSERT, (1,))
    lose(db)
    assert type(call_blocking(db, "commit")) is sqlite3.OperationalError


@pytest.mark.filterwarnings(f"ignore:.*{UNCERTAIN}")
@pytest.mark.parametrize("fails_at", ["statement", "commit"])
def test_a_connection_that_is_always_in_a_transaction_recovers_without_a_rollback(connect, faults, fails_at):
    """It refuses the first statement after the error, and no other."""
    db = connect(transactions="sqlite3", autocommit=False)
    db.execute(INSERT, (1,))
    if fails_at == "statement":
        lose(db)
    else:
        faults.fail_next(Fault.REFUSED)
        assert call_blocking(db, "commit")
    with pytest.raises(sqlite3.OperationalError, match="call rollback"):
        db.execute(INSERT, (2,))
    for number in (3, 4):
        db.execute(INSERT, (number,))
        call_blocking(db, "commit")
    assert numbers(connect) == ([4] if fails_at == "statement" else [3, 4])


IMPLICIT_COMMITS = {
    "block": lambda db: db.__exit__(None, None, None),
    "isolation_level": lambda db: setattr(db, "isolation_level", None),
    "autocommit": lambda db: setattr(db, "autocommit", True),
    "script": lambda db: db.executescript("SELECT 1"),
}


@pytest.mark.parametrize("kind", IMPLICIT_COMMITS)
def test_an_implicit_commit_does_not_repeat_a_failed_one(connect, faults, kind):
    """The program has seen the error, and may have stored the row in another way."""
    db = connect(transactions="sqlite3")
    db.execute(INSERT, (1,))
    faults.fail_next(Fault.REFUSED)
    assert call_blocking(db, "commit")
    IMPLICIT_COMMITS[kind](db)
    assert numbers(connect) == []


def test_an_async_block_does_not_repeat_a_failed_commit(cluster, connect, faults):
    """Nor does it raise the error again that the program has caught."""

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await db.execute(INSERT, (1,))
            faults.fail_next(Fault.REFUSED)
            assert await call_async(db, "commit")

    asyncio.run(main())
    assert numbers(connect) == []


# --- going on after a statement ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", MODES)
def test_an_import_that_skips_a_row_commits_no_part_of_its_rows(connect, mode):
    """The error of its commit names the error that it has caught."""
    db = connect(transactions=mode)
    db.execute(INSERT, (1,))
    lose(db)
    db.execute("WITH one AS (SELECT 1) SELECT * FROM one")
    db.execute(INSERT, (2,))
    with pytest.raises(sqlite3.OperationalError, match=r"(?s)nothing was committed.*UTF-8"):
        db.commit()
    assert numbers(connect) == []


def test_a_failed_rollback_to_a_savepoint_leaves_the_loss_certain(connect):
    """It runs outside of a transaction, but commits nothing."""
    db = connect()
    db.execute(INSERT, (1,))
    db.execute("SAVEPOINT block")
    lose(db)
    assert call_blocking(db, "execute", "ROLLBACK TO block")
    with pytest.raises(sqlite3.OperationalError, match="nothing was committed"):
        db.commit()


def test_a_lost_transaction_that_has_only_read_costs_no_further_error(connect):
    """No writes were dropped."""
    db = connect(autocommit=True)
    db.execute("BEGIN")
    lose(db)
    with db:
        db.execute(INSERT, (1,))
    assert numbers(connect) == [1]


def test_a_script_does_not_hide_a_loss(connect):
    """It commits first. Its repetition succeeds."""
    db = connect()
    db.execute(INSERT, (1,))
    lose(db)
    script = "INSERT INTO t (n) VALUES (2)"
    assert [bool(call_blocking(db, "executescript", script)) for _ in range(2)] == [True, False]
    assert numbers(connect) == [2]


def test_a_commit_says_if_statements_after_the_loss_were_committed_alone(connect):
    """So the program does not repeat them."""
    db = connect(autocommit=True)
    db.execute("BEGIN")
    db.execute(INSERT, (1,))
    lose(db)
    db.execute(INSERT, (2,))
    with pytest.raises(sqlite3.OperationalError, match="outcome is unknown"):
        db.execute("COMMIT")


def test_a_savepoint_after_a_loss_does_not_hide_it(connect):
    """The program takes the savepoint for a nested one, so only the commit can tell it."""
    db = connect()
    db.execute(INSERT, (1,))
    lose(db)
    for statement in ["SAVEPOINT row", "INSERT INTO t (n) VALUES (2)", "RELEASE row"]:
        db.execute(statement)
    with pytest.raises(sqlite3.OperationalError, match="outcome is unknown"):
        db.commit()


@pytest.mark.parametrize("fault", [Fault.REFUSED, Fault.CANCELLED_AFTER])
def test_a_savepoint_that_has_failed_begins_no_transaction(connect, faults, fault):
    """Nothing would commit the statements that follow in autocommit."""
    db = connect(autocommit=True)
    faults.fail_next(fault)
    assert call_blocking(db, "execute", "SAVEPOINT block")
    db.execute(INSERT, (1,))
    assert numbers(connect) == [1]


@pytest.mark.parametrize("statement", ["ROLLBACK TO other", "RELEASE all of block"])
def test_an_invalid_end_of_a_savepoint_raises_during_an_outage(connect, faults, statement):
    """Only a statement that cannot fail may return without a reply."""
    db = connect()
    db.execute("SAVEPOINT block")
    faults.fail_next(Fault.REFUSED)
    with pytest.raises(sqlite3.OperationalError, match="no leader"):
        db.execute(statement)
    db.close()


# --- SQLAlchemy -------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["octopii://{}", "sqlite+octopii://{}"])
def engine(request, cluster, connect):
    """An engine with one connection."""
    engine = create_engine(request.param.format(cluster.addresses[1]), pool_size=1, max_overflow=0)
    yield engine
    engine.dispose()


def book(session, amount):
    session.execute(text("INSERT INTO t (n) VALUES (:n)"), {"n": amount})


def test_a_nested_block_that_an_outage_has_ended_leaves_nothing(connect, faults, engine):
    """Its ROLLBACK TO gets no reply either, and the session goes on afterwards."""

    def transfer(session):
        book(session, -100)
        faults.fail_all(Fault.REFUSED)
        book(session, 100)

    with Session(engine) as session:
        with pytest.raises(exc.OperationalError), session.begin_nested():
            transfer(session)
        faults.fail_all(None)
        book(session, 5)
        session.commit()
    assert numbers(connect) == [5]


def test_a_nested_block_succeeds_if_an_outage_begins_at_its_end(connect, faults, engine):
    """If it raised, the program would repeat a block whose rows are still in the transaction."""
    with Session(engine) as session:
        with session.begin_nested():
            book(session, 7)
            faults.fail_all(Fault.REFUSED)
        faults.fail_all(None)
        session.commit()
    assert numbers(connect) == [7]


@pytest.mark.parametrize("fault", [Fault.REFUSED, Fault.REQUEST_LOST])
def test_the_next_user_of_a_pool_sees_nothing_of_a_failed_commit(connect, faults, engine, fault):
    """Its empty transaction neither raises nor sends that commit again."""
    with engine.connect() as db:
        book(db, 1)
        faults.fail_next(fault)
        with pytest.raises(exc.OperationalError):
            db.commit()
    with engine.begin():
        pass
    assert numbers(connect) == []


def test_a_thread_that_returns_to_a_pool_sees_nothing_of_its_last_session(connect, engine):
    """Web frameworks close a session on another thread than the one that has used it."""
    session = Session(engine)
    book(session, 1)
    with pytest.raises(exc.OperationalError):
        session.execute(text(ENDS_TRANSACTION))
    with ThreadPoolExecutor(1) as other:
        other.submit(session.close).result()
    with engine.begin():
        pass
    assert numbers(connect) == []


# --- several callers --------------------------------------------------------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.filterwarnings(f"ignore:.*{UNCERTAIN}")
@pytest.mark.parametrize("rolls_back", [False, True])
def test_handlers_that_share_a_connection_store_each_row_once(cluster, connect, rolls_back):
    """Two connections conflict all the time, and each handler repeats its transaction until its commit returns."""

    async def handle(db, own):
        for number in own:
            while True:
                try:
                    assert (await db.execute(INSERT, (number,))).lastrowid
                    await db.commit()
                    break
                except sql.SerializationFailure:
                    if rolls_back:
                        await db.rollback()

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as one, sql.connect_async(cluster.addresses[1]) as other:
            await asyncio.gather(*(handle(db, range(at, 41, 8)) for at, db in enumerate([one, other] * 4, 1)))

    asyncio.run(main())
    assert numbers(connect) == list(range(1, 41))


@pytest.fixture
def threads():
    """Three functions that each make a call on a thread of their own, and return its error."""
    with ExitStack() as stack:
        pools = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(3)]
        yield [lambda *call, pool=pool: pool.submit(call_blocking, *call).result() for pool in pools]


def test_a_thread_learns_of_its_loss_while_others_go_on(connect, faults, threads):
    """Its error does not drop the writes that have come since."""
    db, (first, second, third) = connect(check_same_thread=False), threads
    first(db, "execute", INSERT, (1,))
    second(db, "execute", INSERT, (2,))
    faults.fail_next(Fault.REFUSED)
    assert first(db, "commit")
    third(db, "execute", INSERT, (3,))
    assert second(db, "commit")
    with pytest.warns(RuntimeWarning, match=UNCERTAIN):
        assert third(db, "commit") is None
    assert numbers(connect) == [3]


def test_threads_are_told_apart_once_a_commit_has_waited_for_a_write(connect, faults, monkeypatch):
    """Then the rollback of one thread makes the commit of another raise."""
    db, is_waiting = connect(check_same_thread=False), threading.Event()
    mutex = db._runner.mutex
    with ThreadPoolExecutor(1) as other:
        enter = type(mutex).__aenter__

        def commit_meanwhile():
            faults.fail_all(None)
            monkeypatch.setattr(type(mutex), "__aenter__", lambda self: is_waiting.set() or enter(self))
            other.submit(db.commit)
            is_waiting.wait()

        faults.choose = commit_meanwhile
        db.execute(INSERT, (1,))
        wait_until(lambda: numbers(connect) == [1])
        other.submit(db.execute, INSERT, (2,)).result()
        db.rollback()
        assert isinstance(other.submit(db.commit).exception(), sql.SerializationFailure)


@pytest.mark.filterwarnings(f"ignore:.*{UNCERTAIN}")
@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_transaction_whose_calls_change_threads_is_repeated_once(connect, threads, rolls_back):
    """`asyncio.to_thread` does that. Later transactions, also those after a rollback, meet no error."""
    db, turns = connect(transactions="optimistic", check_same_thread=False), cycle(threads)

    def run(*calls):
        return [type(error) for call in calls if (error := next(turns)(db, *call))]

    body = [("execute", READ), ("execute", INSERT, (1,)), ("execute", INSERT, (2,))]
    run(*body)
    disturb(connect)
    assert run(("commit",), *[("rollback",)] * rolls_back) == [sql.SerializationFailure]
    assert run(*body, ("commit",)) == []
    for number in range(3, 6):
        assert run(*body, ("rollback",), ("execute", READ), ("execute", INSERT, (number,)), ("commit",)) == []
    assert numbers(connect) == [1, 2, 3, 4, 5]


@pytest.mark.filterwarnings(f"ignore:.*{UNCERTAIN}")
def test_a_task_that_commits_the_writes_of_its_children_can_repeat_them(cluster, connect):
    """It runs no statement of its own in its second attempt."""

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await db.execute(READ)
            await db.execute(INSERT, (1,))
            disturb(connect)
            assert await call_async(db, "commit")
            await asyncio.gather(db.execute(INSERT, (1,)), db.execute(INSERT, (2,)))

    asyncio.run(main())
    assert numbers(connect) == [1, 2]


def test_aiosqlite_warns_if_a_commit_follows_a_failed_one(connect, faults):
    """Its one thread hides whether the first task has repeated its transaction, or the second has lost its row."""

    async def main():
        async with aiosqlite.Connection(lambda: connect(transactions="sqlite3"), 64) as db:
            await db.execute(INSERT, (1,))
            faults.fail_next(Fault.REFUSED)
            assert await call_async(db, "commit")
            await db.execute(INSERT, (2,))
            await db.commit()

    with pytest.warns(RuntimeWarning, match="its own connection, also with aiosqlite"):
        asyncio.run(main())


def test_aiosqlite_does_not_send_the_failed_commit_of_another_task(connect, faults):
    """That task has been told that nothing was committed, and repeats its row."""

    async def main():
        async with aiosqlite.Connection(lambda: connect(transactions="sqlite3"), 64) as db:
            await asyncio.gather(db.execute(INSERT, (1,)), db.execute(INSERT, (2,)))
            faults.fail_next(Fault.REFUSED)
            assert all(await asyncio.gather(call_async(db, "commit"), call_async(db, "commit")))

    asyncio.run(main())
    assert numbers(connect) == []


def test_a_task_learns_that_the_writes_of_its_children_are_lost(cluster, connect):
    """That holds even if another task has committed all writes of its own."""

    async def write_and_commit(db):
        await db.execute(INSERT, (2,))
        await db.commit()

    async def main():
        db = sql.connect_async(cluster.addresses[1])
        await db.execute(INSERT, (1,))
        await asyncio.gather(write_and_commit(db), write_and_commit(db))
        await asyncio.gather(db.execute(INSERT, (3,)), db.execute(ENDS_TRANSACTION), return_exceptions=True)
        assert await call_async(db, "commit")
        await db.close()

    asyncio.run(main())
    assert numbers(connect) == [1, 2, 2]


def test_a_shielded_rollback_counts_for_the_task_that_awaits_it(cluster, connect):
    """Its next commit succeeds without a warning."""

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await db.execute(INSERT, (1,))
            assert await call_async(db, "execute", ENDS_TRANSACTION)
            await asyncio.shield(db.rollback())
            await db.execute(INSERT, (2,))

    asyncio.run(main())
    assert numbers(connect) == [2]


def test_a_shielded_rollback_without_an_error_gives_no_warning(cluster, connect):
    """Programs roll back like this when they are cancelled."""

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await db.execute(INSERT, (1,))
            await asyncio.shield(db.rollback())
            await db.execute(INSERT, (2,))

    asyncio.run(main())
    assert numbers(connect) == [2]


def test_a_commit_warns_if_the_dropped_writes_were_those_of_ended_tasks(cluster, connect):
    """Before Python 3.12, `wait_for` runs each call in a task of its own, which hides the handler that has made it."""

    async def main():
        db = sql.connect_async(cluster.addresses[1])
        for call in [db.execute(INSERT, (1,)), db.execute(INSERT, (2,)), db.rollback(), db.commit(), db.close()]:
            await asyncio.create_task(call)

    with pytest.warns(RuntimeWarning, match=UNCERTAIN):
        asyncio.run(main())


def test_aiosqlite_warns_if_an_empty_commit_follows_the_rollback_of_a_loss(connect):
    """It is probably the commit of another task, whose row was dropped too."""

    async def main():
        async with aiosqlite.Connection(lambda: connect(transactions="sqlite3"), 64) as db:
            await db.execute(INSERT, (1,))
            assert await call_async(db, "execute", ENDS_TRANSACTION)
            await db.rollback()
            await db.commit()

    with pytest.warns(RuntimeWarning, match=UNCERTAIN):
        asyncio.run(main())


def test_a_child_task_does_not_repeat_the_commit_of_its_parent(cluster, connect, faults):
    """It may be a periodic flush, while the parent is about to repeat its row."""

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await db.execute(INSERT, (1,))
            faults.fail_next(Fault.REFUSED)
            assert await call_async(db, "commit")
            assert await asyncio.create_task(call_async(db, "commit"))

    asyncio.run(main())
    assert numbers(connect) == []


def test_a_block_ends_quietly_after_it_has_caught_the_failed_commit_of_its_children(cluster, connect, faults):
    """Its own task has written nothing, but it has seen the error."""

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await asyncio.create_task(db.execute(INSERT, (1,)))
            faults.fail_next(Fault.REFUSED)
            assert await call_async(db, "commit")

    asyncio.run(main())
    assert numbers(connect) == []


def test_a_block_raises_if_only_another_task_has_seen_its_commit_fail(cluster, connect, faults):
    """Its end stands for the writes of its children."""

    async def write_and_commit(db):
        await db.execute(INSERT, (1,))
        faults.fail_next(Fault.REFUSED)
        assert await call_async(db, "commit")

    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await asyncio.create_task(write_and_commit(db))

    with pytest.raises(sqlite3.OperationalError, match="nothing was committed"):
        asyncio.run(main())
