"""`check_same_thread`: two threads in one transaction get errors, and safe ways to share a connection get none."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from sqlalchemy import create_engine

from tests.sql.locking_connections import cluster, connect, rows  # noqa: F401

# ruff: noqa: F811  (the fixtures)

MODES = ["optimistic", "locking", "sqlite3"]
INSERT = "INSERT INTO t (n) VALUES (0)"
COUNT = "SELECT count(*) FROM t"
ENTERED = "had a transaction open.*check_same_thread=False"
INTERRUPTED = "was rolled back.*check_same_thread=False"

CALLS = {
    "rollback": lambda db: db.rollback(),
    "commit": lambda db: db.commit(),
    "write": lambda db: db.execute(INSERT),
    "read": lambda db: db.execute(COUNT),
    "executemany": lambda db: db.executemany(INSERT, [()]),
    "script": lambda db: db.executescript(INSERT),
}


@pytest.fixture
def elsewhere():
    """Calls a function on a second thread, which lives as long as the test."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda function, *arguments: pool.submit(function, *arguments).result()


def intrude(elsewhere, function, *arguments):
    with pytest.raises(sqlite3.ProgrammingError, match=ENTERED):
        elsewhere(function, *arguments)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("call", CALLS)
def test_both_threads_learn_that_their_transaction_has_ended(connect, elsewhere, mode, call):
    db = connect(transactions=mode)
    db.execute(INSERT)
    intrude(elsewhere, CALLS[call], db)
    elsewhere(db.rollback)
    with pytest.raises(sqlite3.ProgrammingError, match=INTERRUPTED):
        db.commit()
    assert rows(connect) == []


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("setting", [("autocommit", True), ("isolation_level", None)], ids=str)
def test_a_setter_that_commits_reports_the_interruption(connect, elsewhere, mode, setting):
    db = connect(transactions=mode)
    db.execute(INSERT)
    intrude(elsewhere, db.execute, COUNT)
    with pytest.raises(sqlite3.ProgrammingError, match=INTERRUPTED):
        setattr(db, *setting)


def test_an_interrupted_transaction_frees_the_turn(connect, elsewhere):
    db = connect()
    db.execute(INSERT)
    intrude(elsewhere, db.commit)
    connect(autocommit=True, busy_timeout=5).execute("INSERT INTO t VALUES (7, 7)")
    assert rows(connect) == [(7, 7)]


def test_an_interrupted_thread_can_roll_back_and_repeat(connect, elsewhere):
    db = connect()
    db.execute(INSERT)
    intrude(elsewhere, db.commit)
    db.rollback()
    with db:
        db.execute(INSERT)
    assert rows(connect) == [(1, 0)]


@pytest.mark.parametrize("mode", MODES)
def test_a_write_in_autocommit_does_not_join_the_begin_of_another_thread(connect, elsewhere, mode):
    """Neither does the rest of the transaction go on in autocommit."""
    db = connect(transactions=mode, autocommit=True)
    db.execute("BEGIN")
    intrude(elsewhere, db.execute, INSERT)
    with pytest.raises(sqlite3.ProgrammingError, match=INTERRUPTED):
        db.execute(INSERT)
    assert rows(connect) == []


def test_a_thread_cannot_write_back_what_it_has_read_after_the_commit_of_another(connect, elsewhere):
    db = connect(transactions="optimistic")
    db.execute(COUNT)
    intrude(elsewhere, db.commit)
    with pytest.raises(sqlite3.ProgrammingError, match=INTERRUPTED):
        db.execute(INSERT)


def test_the_unsent_rows_of_an_interrupted_executemany_are_dropped(connect, elsewhere):
    db = connect()

    def values():
        yield ()
        intrude(elsewhere, db.execute, COUNT)
        elsewhere(db.rollback)
        elsewhere(db.commit)
        yield ()

    with pytest.raises(sqlite3.ProgrammingError, match="check_same_thread"):
        db.executemany(INSERT, values())
    assert (db.in_transaction, rows(connect)) == (False, [])


@pytest.mark.parametrize("mode", MODES)
def test_threads_take_turns_in_one_transaction_with_the_option_that_the_error_names(connect, elsewhere, mode):
    db = connect(transactions=mode, check_same_thread=False)
    db.execute(INSERT)
    elsewhere(db.commit)
    assert rows(connect) == [(1, 0)]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("autocommit", [None, False, True])
def test_a_connection_changes_hands_between_transactions(connect, elsewhere, mode, autocommit):
    db = connect(transactions=mode, autocommit=autocommit)

    def insert():
        with db:
            db.execute(INSERT)

    elsewhere(insert)
    insert()
    elsewhere(insert)
    assert len(rows(connect)) == 3


def test_threads_read_together_and_their_parent_goes_on_when_they_have_ended(connect):
    with connect(transactions="optimistic") as db:
        db.execute(COUNT)
        with ThreadPoolExecutor(3) as pool:
            assert list(pool.map(lambda _: db.execute(COUNT).fetchone(), range(6))) == [(0,)] * 6
        db.execute(INSERT)
    assert rows(connect) == [(1, 0)]


@pytest.mark.parametrize("url", ["octopii://{}", "sqlite+octopii://{}"])
def test_a_transaction_of_sqlalchemy_moves_between_threads(cluster, connect, elsewhere, url):
    """FastAPI runs a dependency and its endpoint on different threads."""
    engine = create_engine(url.format(cluster.addresses[1]))
    with closing(engine.connect()) as connection:
        connection.exec_driver_sql(INSERT)
        elsewhere(connection.commit)
    engine.dispose()
    assert rows(connect) == [(1, 0)]
