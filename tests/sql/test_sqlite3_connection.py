"""`transactions="sqlite3"`, and `autocommit` on other connections. test_like_sqlite3.py has random programs."""

import asyncio
import ctypes
import sqlite3
from collections import defaultdict
from contextlib import closing
from email.message import Message
from functools import partial
from urllib.parse import urlencode

import pytest
from sqlalchemy import StaticPool, create_engine, event, exc

from octopii import Client, sql, task
from octopii.testing.cluster import LocalCluster
from tests.manual.documents import blocks
from tests.support.waiting import wait_until

LEGACY = -1
INSERT = "INSERT INTO payment VALUES (1)"


class Payments(sql.SqliteStateMachine):
    sql_functions = (
        sql.Function("cents", lambda amount: 100 * amount, arguments=1),
        sql.Function("upper", str.upper, arguments=1),
        sql.Function("lower", lambda text, _language: text.lower(), arguments=2),
        sql.Function("trim", str.strip, arguments=1),
        sql.Function("ltrim", str.lstrip),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests."""
    with LocalCluster(Payments, nodes=1, directory=tmp_path_factory.mktemp("sql")) as cluster:
        yield cluster


@pytest.fixture
def count(cluster):
    """Empties the table. The function returns the number of its committed rows."""
    with closing(sql.connect(cluster.client, autocommit=True)) as db:
        db.executescript("CREATE TABLE IF NOT EXISTS payment (amount); DELETE FROM payment")
        yield lambda: db.execute("SELECT count(*) FROM payment").fetchone()[0]


@pytest.fixture
def db(cluster, count):
    """A stand-in."""
    with closing(sql.connect(cluster.client, transactions="sqlite3")) as db:
        yield db


@pytest.fixture
def offline(db, monkeypatch):
    """A stand-in that fails the test if it sends a query."""
    monkeypatch.setattr(db._channel, "query", lambda *_: pytest.fail("it has called the cluster"))
    return db


@pytest.fixture(params=["optimistic", "locking", "SQLAlchemy"])
def connect_other(cluster, request):
    """Opens a connection without `transactions="sqlite3"`."""
    if request.param != "SQLAlchemy":
        return partial(sql.connect, cluster.client, transactions=request.param)
    return partial(create_engine("sqlite+octopii://unused?transactions=locking").dialect.connect, cluster.client)


def test_stand_in_passes_for_a_connection_of_sqlite3(db):
    """Libraries check its class and its mode."""
    assert isinstance(db.cursor().connection, sqlite3.Connection)
    assert (db.autocommit, db.isolation_level, db.in_transaction) == (LEGACY, "", False)


def test_row_factory_applies_to_the_rows_that_are_left(db):
    """With aiosqlite, programs get their cursor only after the statement has run."""

    def fetch(db):
        cursor = db.cursor(sqlite3.Cursor).execute("VALUES (1), (2), (3), (4)")
        assert isinstance(cursor, sqlite3.Cursor)
        for factory in (None, sqlite3.Row, lambda _, row: list(row), None):
            cursor.row_factory = factory
            row = cursor.fetchone()
            yield type(row), row[0]

    with closing(sqlite3.connect("")) as plain:
        assert list(fetch(db)) == list(fetch(plain))


def test_fetchmany_with_a_negative_size_returns_all_rows(db):
    """So does that of Python 3.12."""
    assert db.execute("VALUES (1), (2)").fetchmany(-1) == [(1,), (2,)]


def test_array_can_be_the_parameters(db):
    """Like a row of NumPy, it is no `Sequence`."""
    assert db.execute("SELECT ?, ?", (ctypes.c_int * 2)(7, 8)).fetchall() == [(7, 8)]


def test_container_with_keys_is_not_bound_by_position(db):
    """Like a row of pandas, it is no `Mapping`."""
    values = Message()
    values["a"] = "value"
    with pytest.raises(sql.ProgrammingError, match="unsupported type"):
        db.execute("SELECT :a", values)


@pytest.mark.parametrize(("autocommit", "rows", "is_open"), [(LEGACY, 0, False), (False, 0, True), (True, 1, False)])
def test_autocommit_decides_what_a_rollback_undoes(cluster, count, autocommit, rows, is_open):
    """These are the three values of Python 3.12."""
    with closing(sql.connect(cluster.client, transactions="sqlite3", autocommit=autocommit)) as db:
        db.execute(INSERT)
        db.rollback()
        assert (count(), db.in_transaction, db.autocommit) == (rows, is_open, autocommit)


def test_autocommit_true_commits_the_open_transaction(db, count):
    """The next statement is a transaction of its own."""
    db.execute(INSERT)
    db.autocommit = True
    db.execute(INSERT)
    assert count() == 2


def test_autocommit_false_keeps_a_script_in_its_transaction(db, count):
    """Only the legacy mode commits before a script."""
    db.autocommit = False
    db.executescript(f"{INSERT}; {INSERT}")
    assert count() == 0
    db.commit()
    assert count() == 2


def test_autocommit_false_holds_no_turn_between_transactions(cluster, db, count):
    """Otherwise an idle connection would stop all writers."""
    db.autocommit = False
    with db:
        db.execute(INSERT)
    sql.connect(cluster.client, autocommit=True, busy_timeout=0).execute(INSERT)
    assert count() == 2


def test_autocommit_false_has_a_transaction_after_an_error_of_the_cluster(db, count, monkeypatch):
    """The program rolls back and repeats its statements, which must not be committed one by one."""

    async def fail(*_arguments):
        raise sql.SerializationFailure

    db.autocommit = False
    db.execute(INSERT)
    monkeypatch.setattr("octopii.sql.client.sender.StatementSender.commit", fail)
    with pytest.raises(sql.SerializationFailure):
        db.commit()
    db.rollback()
    db.execute(INSERT)
    assert count() == 0


@pytest.mark.parametrize("refused", ["SELECT CAST(x'ff' AS TEXT)", f"INSERT INTO payment (rowid) VALUES ({2**63 - 1})"])
def test_autocommit_false_commits_no_half_of_a_lost_transaction(db, count, refused):
    """On a file, these statements would not end it. A `with` block follows the remedy."""
    db.autocommit = False
    db.execute(INSERT)
    with pytest.raises(sql.DatabaseError):
        db.execute(refused)
    with pytest.raises(sql.OperationalError, match="call rollback"):
        db.execute(INSERT)
    with pytest.raises(sql.OperationalError, match="call rollback"), db:
        pass
    with db:
        db.execute(INSERT)
    assert count() == 1


def test_autocommit_false_leaves_an_idle_connection_usable_after_a_fork(db, count):
    """Its transaction has nothing that the parent could commit too."""
    db.autocommit = False
    db.leave_to_parent()
    with db:
        db.execute(INSERT)
    assert count() == 1


@pytest.mark.parametrize("value", [0, 1, None, "yes"])
def test_autocommit_takes_no_other_value(db, value):
    """Neither does that of `sqlite3`."""
    with pytest.raises(ValueError, match="True, False or LEGACY_TRANSACTION_CONTROL"):
        db.autocommit = value


def test_immediate_executemany_takes_the_turn_before_its_first_row(cluster, db):
    """A file is locked while the iterator computes that row."""
    db.isolation_level = "IMMEDIATE"
    db.executemany(INSERT, [])
    with pytest.raises(sql.OperationalError, match="database is locked"):
        sql.connect(cluster.client, autocommit=True, busy_timeout=0).execute(INSERT)


def test_vacuum_in_a_transaction_has_the_error_of_a_file(db):
    """The transaction stays open, even an empty one."""
    db.executemany(INSERT, [])
    with pytest.raises(sql.OperationalError, match="cannot VACUUM from within a transaction"):
        db.execute("VACUUM")
    assert db.in_transaction


@pytest.mark.filterwarnings("error")
def test_function_of_the_program_fails_only_the_statement_that_calls_it(db):
    """The remedy has been followed for the second function."""
    for name in ("euros", "cents"):
        db.create_function(name, 1, abs)
    with pytest.raises(sql.OperationalError, match="add it to the nodes' sql_functions"):
        db.execute("SELECT euros(1)")
    assert db.execute("SELECT cents(1)").fetchall() == [(100,)]


@pytest.mark.parametrize("name", ["regexp", "SIGN", "percentile", "median", "floor", "power", "sqrt"])
def test_function_that_some_builds_lack_only_warns(offline, name):
    with pytest.warns(RuntimeWarning, match="is not called") as caught:
        offline.create_function(name, -1, abs)
    assert caught[0].filename == __file__


@pytest.mark.parametrize(
    ("method", "name", "arguments"),
    [
        ("create_function", "LOWER", 1),
        ("create_function", "lower", -1),
        ("create_function", "trim", -1),
        ("create_function", "like", 2),
        ("create_function", "concat", 2),
        ("create_aggregate", "sum", 1),
        ("create_window_function", "lag", 1),
    ],
)
def test_function_that_would_replace_a_built_in_one_is_refused(db, method, name, arguments):
    """Statements would silently use the other one."""
    with pytest.raises(sql.NotSupportedError, match="add yours to the nodes' sql_functions"):
        getattr(db, method)(name, arguments, object)


@pytest.mark.filterwarnings("error")
def test_built_in_function_can_be_redefined_once_the_nodes_have_it(db):
    db.create_function("Upper", 1, str.upper)
    assert db.execute("SELECT upper('émile')").fetchall() == [("ÉMILE",)]


@pytest.mark.parametrize(("name", "arguments", "result"), [("ltrim", 1, "é"), ("upper", -1, "\tÉ")])
def test_function_with_any_number_of_arguments_counts_for_those_of_the_built_in_one(db, name, arguments, result):
    db.create_function(name, arguments, object)
    assert db.execute(f"SELECT {name}('\té')").fetchone() == (result,)


def test_function_that_the_nodes_define_for_themselves_is_refused(db):
    """They list `random` as they list the functions of a class."""
    with pytest.raises(sql.NotSupportedError, match="cannot be replaced"):
        db.create_function("random", 0, int)


@pytest.mark.parametrize(("name", "arguments"), [("euros", 1), ("rank", 1)])
def test_function_that_hides_no_built_in_one_needs_no_call(offline, name, arguments):
    """SQLite's `rank` has no argument."""
    offline.create_function(name, narg=arguments, func=abs)
    assert name in offline._runner.client_functions


def test_collation_of_the_program_is_never_silently_ignored(db):
    """It can be defined, unless the nodes have its name."""
    db.create_collation("reverse", max)
    with pytest.raises(sql.OperationalError, match="no such collation"):
        db.execute("SELECT 'a' < 'b' COLLATE reverse")
    with pytest.raises(sql.NotSupportedError, match="cannot be replaced"):
        db.create_collation("NOCASE", max)


def test_connect_can_be_the_factory_of_sqlite3(cluster, count):
    """That reaches libraries which open the connection themselves."""
    factory = partial(sql.connect, transactions="sqlite3")
    with closing(sqlite3.connect(cluster.addresses[1], timeout=0, uri=True, factory=factory)) as db, db:
        db.execute(INSERT)
    assert count() == 1


@pytest.mark.integration
def test_libraries_of_the_manual_write_to_the_cluster(cluster, count):
    """`make applications` compares them with a file."""

    async def insert():
        async with names["async_db"] as db:
            await db.executescript(INSERT)

    pytest.importorskip("peewee")
    names = {}
    exec(blocks("docs/sql.md", "py")[1].replace("10.0.0.1:5001,10.0.0.2:5001", cluster.addresses[1]), names)
    asyncio.run(insert())
    with closing(names["tables"]) as tables, names["models"] as models:
        tables["payment"].insert({"amount": 1})
        models.execute_sql(INSERT)
    assert count() == 3


def test_airflow_hooks_of_the_manual_ignore_the_url_of_the_file(cluster, count):
    """Airflow calls them with these arguments."""

    async def insert(engine):
        async with engine.begin() as connection:
            await connection.exec_driver_sql(INSERT)
        await engine.dispose()

    hooks = {}
    exec(blocks("docs/sql.md", "py")[0].replace("10.0.0.1,10.0.0.2:5001", cluster.addresses[1]), hooks)
    asyncio.run(insert(hooks["create_async_metadata_engine"]("sqlite://", connect_args={})))
    engine = hooks["create_metadata_engine"]("sqlite://", engine_args={}, connect_args={})
    with engine.begin() as connection:
        connection.exec_driver_sql(INSERT)
    engine.dispose()
    assert count() == 2


def test_subclass_of_a_connection_is_refused_as_factory(cluster):
    """Its methods would be missing."""
    with pytest.raises(TypeError, match="leave factory out"):
        sql.connect(cluster.client, transactions="sqlite3", factory=type("Logged", (sqlite3.Connection,), {}))


def test_dropped_stand_in_closes_its_client(cluster, count):
    """Programs for a file often open a connection for each request, and never close it."""
    db = sql.connect(cluster.addresses[1], transactions="sqlite3")
    db.execute(INSERT)
    loop = db._calls._driver.loop
    del db
    wait_until(loop.is_closed)
    assert count() == 0


def test_connect_async_points_to_aiosqlite():
    """There is no stand-in for asyncio."""
    with pytest.raises(ValueError, match="aiosqlite"):
        sql.connect_async("127.0.0.1:1", transactions="sqlite3")


def test_url_cannot_ask_for_this_stand_in(cluster):
    """The dialect would call its transactions serializable."""
    with pytest.raises(exc.ArgumentError, match="transactions=locking"):
        create_engine(f"sqlite+octopii://{cluster.addresses[1]}?transactions=sqlite3").connect()


@pytest.mark.parametrize(("level", "rows"), [("", 0), (None, 1)])
def test_legacy_argument_lets_the_isolation_level_decide(connect_other, count, level, rows):
    with closing(connect_other(autocommit=LEGACY, isolation_level=level)) as db:
        db.execute(INSERT)
        db.rollback()
    assert count() == rows


@pytest.mark.parametrize(("level", "rows"), [("", 0), (None, 1)])
@pytest.mark.parametrize("before", [False, True])
def test_legacy_attribute_lets_the_isolation_level_decide(connect_other, count, before, level, rows):
    with closing(connect_other(isolation_level=level)) as db:
        db.autocommit = before
        db.autocommit = LEGACY
        db.execute(INSERT)
        db.rollback()
    assert count() == rows


@pytest.mark.parametrize("before", [None, True])
def test_setting_autocommit_commits(connect_other, count, before):
    with closing(connect_other(autocommit=before)) as db:
        db.execute("BEGIN")
        db.execute(INSERT)
        db.autocommit = True
    assert count() == 1


def test_rollback_before_setting_autocommit_drops_only_the_earlier_row(connect_other, count):
    with closing(connect_other()) as db:
        db.execute(INSERT)
        db.rollback()
        db.autocommit = True
        db.execute(INSERT)
    assert count() == 1


def test_async_connection_asks_for_a_commit_before_autocommit(cluster, count):
    async def main():
        async with sql.connect_async(cluster.addresses[1]) as db:
            await db.execute(INSERT)
            with pytest.raises(sql.ProgrammingError, match=r"await commit\(\) first"):
                db.autocommit = True
            await db.commit()
            db.autocommit = True
            await db.execute(INSERT)
            await db.rollback()

    asyncio.run(main())
    assert count() == 2


def test_optimistic_connection_refuses_arguments_that_contradict_each_other(cluster):
    """In Python 3.12, `autocommit` wins, so a rollback would be expected to undo the rows."""
    with pytest.raises(ValueError, match="contradicts isolation_level=None"):
        sql.connect(cluster.client, autocommit=False, isolation_level=None)


def test_ping_of_a_pool_leaves_no_transaction_for_autocommit_to_join(cluster, count):
    """The pool would roll the row back."""
    engine = create_engine(f"sqlite+octopii://{cluster.addresses[1]}", pool_pre_ping=True)
    engine.connect().close()
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        connection.exec_driver_sql(INSERT)
    engine.dispose()
    assert count() == 1


@pytest.mark.parametrize("scheme", ["octopii", "sqlite+octopii"])
def test_ping_of_a_shared_connection_commits_nothing(cluster, count, scheme):
    """A `StaticPool` gives out a connection that is in use."""
    engine = create_engine(f"{scheme}://{cluster.addresses[1]}", pool_pre_ping=True, poolclass=StaticPool)
    with engine.connect() as first:
        first.exec_driver_sql(INSERT)
        engine.connect().close()
    engine.dispose()
    assert count() == 0


WAYS_TO_CONNECT = {
    "address": lambda cluster, options: sql.connect(cluster.addresses[1], **options),
    "client": lambda cluster, options: sql.connect(cluster.client, **options),
    "stand-in": lambda cluster, options: sql.connect(cluster.client, transactions="sqlite3", **options),
    "asyncio, address": lambda cluster, options: sql.connect_async(cluster.addresses[1], **options),
    "asyncio, client": lambda cluster, options: sql.connect_async(Client(cluster.addresses[1]), **options),
    "URL": lambda cluster, options: create_engine(f"octopii://{cluster.addresses[1]}?{urlencode(options)}").connect(),
    "connect_args": lambda cluster, options: create_engine(
        f"sqlite+octopii://{cluster.addresses[1]}?transactions=locking", connect_args=options
    ).connect(),
}


@pytest.mark.parametrize("way", WAYS_TO_CONNECT)
def test_unknown_option_is_an_error(cluster, way):
    """The program would rely on it."""
    with pytest.raises(TypeError, match=r"no option 'read_only'; it has autocommit, .*PRAGMA query_only=ON"):
        WAYS_TO_CONNECT[way](cluster, {"read_only": True})


@pytest.mark.parametrize("transactions", ["optimistic", "locking", "sqlite3"])
def test_options_of_sqlite3_and_of_a_client_are_known(cluster, transactions):
    options = {"timeout": 30, "detect_types": 0, "isolation_level": None, "check_same_thread": False, "uri": True}
    options |= {"factory": sqlite3.Connection, "cached_statements": 5, "autocommit": LEGACY, "tls_ca_file": None}
    sql.connect(cluster.client, transactions=transactions, **options).close()


def test_stand_in_ignores_the_name_of_a_file(cluster):
    sqlite3.connect(database="unused", factory=partial(sql.connect, cluster.client, transactions="sqlite3")).close()


@task(name="sqlite3_connection.remind")
def remind() -> None:
    """Stand for any job."""


@pytest.mark.parametrize("transactions", ["optimistic", "locking", "sqlite3"])
@pytest.mark.parametrize("write", [lambda db: db.execute(INSERT), lambda db: db.enqueue(remind)], ids=["row", "job"])
def test_remedy_gives_a_connection_that_only_reads(cluster, count, transactions, write):
    with closing(sql.connect(cluster.client, transactions=transactions)) as db:
        db.execute("PRAGMA query_only=ON")
        with pytest.raises(sql.OperationalError, match="readonly"):
            write(db)
        assert db.execute("SELECT * FROM payment").fetchall() == []


@pytest.mark.parametrize("transactions", ["optimistic", "locking", "sqlite3"])
@pytest.mark.parametrize("kind", [list, iter])
@pytest.mark.parametrize("bad", [(object(),), (1, 2)], ids=["type", "count"])
def test_executemany_in_a_transaction_keeps_the_sets_before_a_bad_one(cluster, count, transactions, kind, bad):
    with closing(sql.connect(cluster.client, transactions=transactions)) as db:
        with pytest.raises(sql.ProgrammingError):
            db.executemany("INSERT INTO payment VALUES (?)", kind([(1,), (2,), bad, (4,)]))
        db.commit()
    assert count() == 2


def test_remedy_gives_an_engine_that_only_reads(cluster, count):
    engine = create_engine(f"octopii://{cluster.addresses[1]}")
    event.listen(engine, "connect", lambda connection, _: connection.execute("PRAGMA query_only=ON"))
    with pytest.raises(exc.OperationalError, match="readonly"), engine.begin() as connection:
        connection.exec_driver_sql(INSERT)
    engine.dispose()


def test_defaultdict_supplies_missing_parameters(db):
    assert db.execute("SELECT :a, :नाम, #b", defaultdict(int, a=1)).fetchall() == [(1, 0, 0)]


def test_negative_size_fetches_all_rows_on_any_connection(cluster):
    with closing(sql.connect(cluster.client, autocommit=True)) as db:
        assert db.execute("VALUES (1), (2)").fetchmany(-1) == [(1,), (2,)]
