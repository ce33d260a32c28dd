"""Programs for SQLAlchemy that were written for a file, and get only a different URL."""

import asyncio
import configparser
import gc
import re
import sqlite3
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from urllib.parse import urlparse

import pytest
from sqlalchemy import (
    Column,
    ForeignKey,
    Integer,
    MetaData,
    StaticPool,
    Table,
    create_engine,
    event,
    exc,
    inspect,
    select,
    table,
    text,
)
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

from octopii import sql, task
from octopii.testing.cluster import LocalCluster
from tests.manual.documents import ROOT

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

LIKE_SQLITE = "sqlite+octopii://{}?transactions=locking"
SCHEMA = """
    DROP TABLE IF EXISTS note;
    DROP TABLE IF EXISTS user;
    DROP TABLE IF EXISTS copy;
    CREATE TABLE copy (id);
    CREATE TABLE user (id INTEGER PRIMARY KEY);
    CREATE TABLE note (user REFERENCES user ON DELETE CASCADE);
    INSERT INTO user VALUES (1);
    INSERT INTO note VALUES (1);
"""
INSERT = text("INSERT INTO user DEFAULT VALUES")
COUNT = text("SELECT count(*) FROM user")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("existing")) as cluster:
        yield cluster


@pytest.fixture
def run(cluster):
    """`run(program, url)` returns what a program does with an engine, whose database has one user with one note."""
    with closing(sql.connect(cluster.client, autocommit=True)) as db:
        db.executescript(SCHEMA)

    def run(program, url=LIKE_SQLITE, *, is_async=False, **options):
        url = url.format(cluster.addresses[1])
        engine = create_async_engine(url, **options).sync_engine if is_async else create_engine(url, **options)

        def run_and_dispose():
            try:
                return program(engine)
            finally:
                engine.dispose()

        return asyncio.run(greenlet_spawn(run_and_dispose)) if is_async else run_and_dispose()

    return run


both_kinds = pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])


def delete_user(engine, *before):
    """Return the number of notes that are left."""
    with engine.begin() as connection:
        for statement in (*before, "DELETE FROM user"):
            connection.exec_driver_sql(statement)
        return connection.scalar(text("SELECT count(*) FROM note"))


def delete_with_hook(engine):
    @event.listens_for(engine, "connect")
    def enforce(connection, _record):
        if isinstance(connection, sqlite3.Connection) and engine.url.get_backend_name() == "sqlite":
            before, connection.autocommit = connection.autocommit, True
            connection.execute("PRAGMA foreign_keys=ON")
            connection.autocommit = before

    return delete_user(engine), delete_user(engine)


@both_kinds
def test_hook_for_sqlite_turns_foreign_keys_on(run, is_async, caplog):
    """It recognises both the URL and the connection."""
    assert run(delete_with_hook, is_async=is_async) == (0, 0)
    assert "foreign_keys" not in caplog.text


def add_usual_hook(engine):
    @event.listens_for(engine, "connect")
    def turn_on(connection, _record):
        if isinstance(connection, sqlite3.Connection):
            connection.execute("PRAGMA foreign_keys=ON")

    return engine


@pytest.mark.parametrize(
    ("url", "is_async"),
    [
        ("octopii://{}", False),
        ("octopii://{}", True),
        ("octopii://{}?autocommit=false", False),
        ("sqlite+octopii://{}", False),
        (LIKE_SQLITE, False),
        (LIKE_SQLITE, True),
    ],
)
def test_the_usual_hook_turns_foreign_keys_on_with_every_url(run, url, is_async):
    assert run(lambda engine: delete_user(add_usual_hook(engine)), url, is_async=is_async) == 0


def test_hook_that_asks_for_the_backend_works_with_optimistic_transactions(run):
    assert run(delete_with_hook, "sqlite+octopii://{}") == (0, 0)


@both_kinds
def test_delete_raises_each_time_if_a_hook_has_skipped_the_url(run, is_async):
    """The error names both answers, and nothing is deleted."""

    def program(engine):
        for _ in range(2):
            with pytest.raises(exc.ProgrammingError, match=r"'note'.*foreign_keys=true.*foreign_keys=false"):
                delete_with_hook(engine)
        with engine.connect() as connection:
            return connection.scalar(COUNT)

    assert run(program, "octopii://{}", is_async=is_async) == 1


@pytest.mark.parametrize(
    "statement",
    [
        'delete from "USER" where id = 1',
        "/* all */ DELETE FROM main . [user]",
        "WITH old AS (SELECT 'delete') DELETE FROM user RETURNING id",
    ],
)
def test_each_spelling_of_a_delete_has_to_choose(run, statement):
    def program(engine):
        with engine.begin() as connection:
            connection.exec_driver_sql("DELETE FROM note WHERE 0")
            with pytest.raises(exc.ProgrammingError, match="ON DELETE action"):
                connection.exec_driver_sql(statement)

    run(program, "octopii://{}")


@pytest.mark.parametrize(
    ("option", "before", "notes"),
    [
        ("?foreign_keys=true", [], 0),
        ("?foreign_keys=false", [], 1),
        ("", ["PRAGMA foreign_keys=OFF"], 1),
        ("", ["BEGIN", "PRAGMA foreign_keys=ON"], 0),
        ("", ["DROP TABLE note", "CREATE TABLE note (user REFERENCES user)"], 0),
    ],
)
def test_delete_runs_after_a_choice_or_without_an_action(run, option, before, notes):
    assert run(lambda engine: delete_user(engine, *before), "octopii://{}" + option) == notes


def test_delete_from_a_table_that_nothing_refers_to_needs_no_choice(run):
    """Alembic deletes from its table of versions."""

    def program(engine):
        with engine.begin() as connection:
            return connection.exec_driver_sql("DELETE FROM note").rowcount

    assert run(program, "octopii://{}") == 1


def test_unfinished_delete_gets_the_error_of_sqlite(run):
    with pytest.raises(exc.OperationalError, match="incomplete input"):
        run(lambda engine: delete_user(engine, "DELETE FROM"), "octopii://{}")


def test_pragma_of_one_connection_does_not_choose_for_another(run):
    def program(engine):
        with engine.connect() as other:
            other.exec_driver_sql("PRAGMA foreign_keys=ON")
            with pytest.raises(exc.ProgrammingError, match="ON DELETE action"):
                delete_user(engine)

    run(program, "octopii://{}")


def test_pragma_that_raises_chooses_nothing(run):
    def program(engine):
        with pytest.raises(exc.OperationalError, match="commit it first"):
            delete_user(engine, "UPDATE user SET id = 1", "PRAGMA foreign_keys=ON")
        with pytest.raises(exc.ProgrammingError, match="ON DELETE action"):
            delete_user(engine)

    run(program, "octopii://{}")


def test_delete_through_a_view_and_its_trigger_has_to_choose(run):
    def program(engine):
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql("CREATE VIEW Member AS SELECT id FROM user")
            try:
                connection.exec_driver_sql("CREATE TRIGGER t INSTEAD OF DELETE ON member BEGIN DELETE FROM USER; END")
                with pytest.raises(exc.ProgrammingError, match=r"from 'user'.*ON DELETE action of 'note'"):
                    connection.exec_driver_sql("DELETE FROM member")
            finally:
                connection.exec_driver_sql("DROP VIEW member")

    run(program, "octopii://{}")


def test_delete_notices_an_action_that_a_migration_has_added(run, monkeypatch):
    monkeypatch.setattr("octopii.sql.client.foreign_keys.CHECK_SECONDS", 0.0)

    def program(engine):
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql("DROP TABLE note")
            connection.exec_driver_sql("DELETE FROM user")
            connection.exec_driver_sql("CREATE TABLE note (user REFERENCES user ON DELETE SET NULL)")
            with pytest.raises(exc.ProgrammingError, match="ON DELETE action"):
                connection.exec_driver_sql("DELETE FROM user")

    run(program, "octopii://{}")


@pytest.mark.parametrize("url", [LIKE_SQLITE, "sqlite+octopii://{}"])
def test_program_without_a_hook_has_no_foreign_keys_as_on_a_file(run, url):
    """Any hook would have recognised these URLs."""
    assert run(delete_user, url) == 1


@pytest.mark.parametrize("url", ["octopii://{}", "sqlite+octopii://{}"])
def test_late_pragma_is_not_ignored_with_the_other_urls(run, url):
    """A migration that took foreign keys for off would delete rows."""
    before = "UPDATE user SET id = 1", "PRAGMA foreign_keys=OFF"
    with pytest.raises(exc.OperationalError, match="commit it first"):
        run(lambda engine: delete_user(add_usual_hook(engine), *before), url)


@pytest.mark.parametrize(("url", "seconds"), [("octopii://{}", 2), ("sqlite+octopii://{}", 2), (LIKE_SQLITE, 10)])
def test_only_the_url_for_existing_software_raises_a_short_timeout(run, url, seconds):
    def program(engine):
        with engine.connect() as connection:
            return connection.connection._runner.channel.timeout

    assert run(program, url, connect_args={"timeout": 2}) == seconds


@pytest.mark.slow_variants
@pytest.mark.parametrize(("first", "second"), [("ON", "OFF"), ("OFF", "ON")])
@pytest.mark.parametrize(
    "between", [["BEGIN"], ["BEGIN", "SELECT 1"], ["UPDATE user SET id = 1"], ["SAVEPOINT a"], ["SELECT 1"]], ids=str
)
def test_pragma_foreign_keys_counts_where_it_does_on_a_file(run, tmp_path, first, between, second):
    """SQLite ignores it in a transaction."""
    with closing(sqlite3.connect(tmp_path / "file")) as db:
        db.executescript(SCHEMA)

    def program(engine):
        return delete_user(engine, f"PRAGMA foreign_keys={first}", *between, f"PRAGMA foreign_keys={second}")

    assert run(program) == run(program, f"sqlite:///{tmp_path}/file")


def test_pragma_after_an_early_nested_transaction_is_not_ignored(run):
    """A file has committed by then, and obeys. Ignoring it would let a migration delete rows."""

    def program(engine):
        with engine.begin() as connection:
            with connection.begin_nested():
                connection.execute(INSERT)
                connection.exec_driver_sql("PRAGMA foreign_keys=OFF")
            with pytest.raises(exc.OperationalError, match="commit it first"):
                connection.exec_driver_sql("PRAGMA foreign_keys=OFF")

    run(program, LIKE_SQLITE + "&foreign_keys=true")


def test_pragma_counts_after_the_reads_of_a_serializable_transaction(run):
    """On a file, they begin no transaction."""
    before = "SELECT * FROM user", "PRAGMA foreign_keys=ON"
    assert run(lambda engine: delete_user(engine, *before), isolation_level="SERIALIZABLE") == 0


def test_pragma_counts_after_a_read_for_update(run):
    """On a file, that read begins no transaction. Ignoring the pragma would let a migration delete rows."""

    def program(engine):
        with engine.begin() as connection:
            connection.execute(select(1).select_from(table("user")).with_for_update()).all()
            connection.exec_driver_sql("PRAGMA foreign_keys=OFF")
            connection.exec_driver_sql("DROP TABLE user")
            return connection.scalar(text("SELECT count(*) FROM note"))

    assert run(program, LIKE_SQLITE + "&foreign_keys=true") == 1


@both_kinds
def test_hook_can_use_the_shortcuts_of_sqlite3(run, is_async):
    """With aiosqlite, its check for that module would have skipped it."""

    def program(engine):
        @event.listens_for(engine, "connect")
        def tune(connection, _record):
            connection.executescript("PRAGMA synchronous=OFF; PRAGMA foreign_keys=ON")
            assert connection.cursor().execute("PRAGMA journal_mode=WAL").fetchone() == ("wal",)

        return delete_user(engine)

    assert run(program, is_async=is_async) == 0


def test_driver_connection_passes_for_one_of_sqlite3(run):
    """Some hooks ask that one."""

    def program(engine):
        with engine.connect() as connection:
            return isinstance(connection.connection.driver_connection, sqlite3.Connection)

    assert run(program)


def test_arguments_for_a_file_do_no_harm(run):
    """SQLite's `timeout` is only the wait for a lock."""
    assert run(delete_user, connect_args={"uri": True, "timeout": 0, "foreign_keys": True}) == 0


@task
def greet() -> None:
    pass


@both_kinds
def test_job_is_a_part_of_the_transaction(run, is_async):
    """The stand-in does not hide its connection from `enqueue`."""

    def program(engine):
        with engine.begin() as connection:
            return sql.enqueue(connection, greet)

    assert run(program, is_async=is_async).id


def test_writers_wait_for_each_other(run):
    """None has to repeat its transaction."""

    def add(engine):
        with engine.begin() as connection:
            return connection.execute(INSERT).lastrowid

    with ThreadPoolExecutor(4) as pool:
        assert run(lambda engine: sorted(pool.map(add, [engine] * 12))) == list(range(2, 14))


def use_functions(engine, *statements):
    @event.listens_for(engine, "connect")
    def define(connection, _record):
        connection.create_function("regexp", 2, lambda *_: None, deterministic=True)
        connection.create_aggregate("Middle", 1, object)

    with pytest.warns(RuntimeWarning, match="the nodes' function of that name"):
        connection = engine.connect()
    with connection:
        return [connection.exec_driver_sql(each) for each in statements][-1].scalar()


@both_kinds
def test_function_of_the_nodes_replaces_that_of_the_program(run, is_async):
    """The program starts, and is told so."""
    assert run(lambda engine: use_functions(engine, "SELECT 'abc' REGEXP 'b'"), is_async=is_async) == 1


@both_kinds
def test_hook_cannot_redefine_a_built_in_function(run, is_async):
    def program(engine):
        with closing(engine.raw_connection()) as connection:
            connection.dbapi_connection.create_function("lower", 1, str.lower)

    with pytest.raises(sql.NotSupportedError, match="SQLite's own lower"):
        run(program, is_async=is_async)


@pytest.mark.parametrize("before", [[], ["BEGIN"]])
def test_function_that_the_nodes_lack_fails_with_advice(run, before):
    """Names are compared without their case."""
    with pytest.raises(exc.OperationalError, match=r"no such function: MIDDLE; .* sql_functions"):
        run(lambda engine: use_functions(engine, *before, "SELECT MIDDLE(id) FROM user"))


def test_plain_connection_names_the_remedy_for_create_function(cluster):
    """It still lacks the method, for programs that ask."""
    with closing(sql.connect(cluster.client)) as db, pytest.raises(AttributeError, match="sql_functions"):
        db.create_function("twice", 1, abs)


@pytest.mark.parametrize("url", ["octopii://{}", LIKE_SQLITE])
@pytest.mark.parametrize(
    ("host", "addresses"),
    [
        ("a,b:7", "a:7,b:7"),
        ("a,b", "a:5001,b:5001"),
        ("[a:7,b:8]", "a:7,b:8"),
        ("[a:7]", "a:7"),
        ("[::1]:7", "[::1]:7"),
        ("[[::1]:7,[::1]:8]", "[::1]:7,[::1]:8"),
    ],
)
def test_addresses_in_the_host_survive_a_configuration(url, host, addresses):
    """Alembic keeps `str(engine.url)` in a `ConfigParser`. No engine connects here."""
    parser = configparser.ConfigParser()
    parser["alembic"] = {"url": str(create_engine(url.format(host)).url)}
    engine = create_engine(parser["alembic"]["url"])
    assert engine.dialect.create_connect_args(engine.url)[0] == [addresses]


def urls_in(text):
    """Return the URLs of a text, each with {} in place of its hosts."""
    return {re.sub(r"//[^?]*", "//{}", url) for url in re.findall(r'[\w+]*octopii://[^`"]*', text)}


@pytest.mark.parametrize("page", ["README.md", "docs/sql.md", "docs/application-tests.md"])
def test_the_manual_teaches_one_url_and_another_only_for_existing_software(page):
    text = (ROOT / page).read_text(encoding="utf-8")
    if page == "docs/sql.md":
        (section,) = re.findall(r"^## Existing software$.*?(?=^## )", text, re.MULTILINE | re.DOTALL)
        assert urls_in(section) == {LIKE_SQLITE}
        text = text.replace(section, "")
    assert urls_in(text) == {"octopii://{}"}


@pytest.mark.parametrize("url", ["octopii://{}", LIKE_SQLITE])
def test_the_usual_hook_turns_foreign_keys_on_under_each_url_that_is_taught(run, url):
    """A note without a user is refused, as it is in a file."""

    def program(engine):
        with add_usual_hook(engine).begin() as connection:
            connection.exec_driver_sql("INSERT INTO note VALUES (7)")

    with pytest.raises(exc.IntegrityError):
        run(program, url)


@both_kinds
@pytest.mark.parametrize("url", ["octopii://?foreign_keys=true", LIKE_SQLITE.format("") + "&foreign_keys=true"])
def test_a_url_without_hosts_takes_them_from_the_environment(run, cluster, monkeypatch, url, is_async):
    """Its other options still count, so the note is deleted with its user."""
    monkeypatch.setenv("OCTOPII_CLUSTER", cluster.addresses[1])
    assert run(delete_user, url, is_async=is_async) == 0


def test_the_url_of_the_readme_names_three_nodes_in_a_form_that_urlparse_accepts():
    """Some programs parse the URL themselves before they pass it to SQLAlchemy. No engine connects here."""
    (url,) = re.findall(r"`(\S*octopii://\S+)`", (ROOT / "README.md").read_text(encoding="utf-8"))
    assert urlparse(url).port == 5001
    engine = create_engine(url)
    assert engine.dialect.create_connect_args(engine.url)[0] == ["10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001"]


@pytest.mark.parametrize(
    ("is_async", "is_own", "remedy"),
    [(False, True, "waited for itself"), (True, True, "waited for itself"), (False, False, "holder's process")],
)
def test_locked_database_tells_whether_the_caller_holds_the_turn(run, is_async, is_own, remedy):
    """Ending the holder's process is no remedy then."""

    def program(engine):
        with engine.connect() as outer, engine.connect() as inner, ThreadPoolExecutor(1) as other:
            outer.execute(INSERT) if is_own else other.submit(outer.execute, INSERT).result()
            inner.execute(INSERT)

    with pytest.raises(exc.OperationalError, match=f"database is locked.*{remedy}"):
        run(program, LIKE_SQLITE + "&busy_timeout=0.05", is_async=is_async)


@pytest.mark.slow_variants
@both_kinds
@pytest.mark.parametrize(
    ("before", "nested", "end", "warns"),
    [
        (COUNT, INSERT, Session.close, True),
        (COUNT, INSERT, Session.commit, False),
        (COUNT, INSERT, Session.rollback, False),
        (COUNT, COUNT, Session.close, False),
        (INSERT, INSERT, Session.close, False),
    ],
)
def test_session_warns_if_closing_drops_rows_that_a_file_would_keep(run, is_async, before, nested, end, warns):
    """Those are the rows of a nested transaction that came before the first write."""

    def program(engine):
        with Session(engine) as session:
            session.execute(before)
            with session.begin_nested():
                session.execute(nested)
            end(session)
            return session.scalar(COUNT)

    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        assert run(program, "octopii://{}", is_async=is_async) == (2 if end is Session.commit else 1)
    assert ["begin_nested()" in str(each.message) for each in caught] == [True] * warns


@pytest.mark.parametrize("raises", [False, True])
def test_session_in_an_exception_handler_warns_unless_it_raises(run, raises):
    """The exception that its caller is handling does not explain why its rows are dropped."""

    def program(engine):
        try:
            raise LookupError
        except LookupError:
            with suppress(ValueError), Session(engine) as session:
                with session.begin_nested():
                    session.execute(INSERT)
                if raises:
                    raise ValueError from None

    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        run(program, "octopii://{}")
    assert ["begin_nested()" in str(each.message) for each in caught] == ([] if raises else [True])


@pytest.mark.usefixtures("warnings_reach_the_log")
def test_session_with_dropped_rows_closes_if_warnings_are_errors(run, caplog):
    """The warning is in the log then."""

    def program(engine):
        with Session(engine) as session, session.begin_nested():
            session.execute(INSERT)

    run(program, "octopii://{}")
    assert "begin_nested()" in caplog.text


@pytest.mark.usefixtures("warnings_reach_the_log")
@pytest.mark.parametrize("is_closed", [True, False])
def test_dropped_transaction_is_logged_if_warnings_are_errors(cluster, caplog, is_closed):
    """Its connection may be closed, or abandoned."""
    db = sql.connect(cluster.client)
    db.execute("CREATE TABLE dropped (n)")
    if is_closed:
        db.close()
    del db
    assert "without commit" in caplog.text


def test_session_is_not_warned_of_the_rollback_of_another_connection(run):
    """A warning would be an error here."""

    def program(engine):
        with Session(engine) as session:
            session.execute(COUNT)
            with engine.connect() as other:
                with other.begin_nested():
                    other.execute(INSERT)
                other.rollback()
            session.commit()
            return session.scalar(COUNT)

    assert run(program, "octopii://{}") == 1


def test_session_in_an_outer_transaction_is_not_warned_of_its_rollback(run):
    """Tests undo their changes like this."""

    def program(engine):
        with engine.connect() as connection:
            outer = connection.begin()
            with Session(connection, join_transaction_mode="create_savepoint") as session:
                session.execute(INSERT)
                session.commit()
                session.execute(COUNT)
                outer.rollback()
            return connection.scalar(COUNT)

    with warnings.catch_warnings(action="ignore", category=exc.SAWarning):
        assert run(program, "octopii://{}") == 1


def test_abandoned_session_frees_the_turn_at_the_first_collection(run):
    """Watching it for dropped rows must not keep its connection."""

    def program(engine):
        with engine.begin() as other:
            Session(engine).execute(INSERT)
            gc.collect()
            return other.execute(INSERT).lastrowid

    assert run(program, "octopii://{}?busy_timeout=5") == 2


def test_pragma_is_ignored_without_autocommit(run):
    """`sqlite3` is always in a transaction then."""
    options = {"connect_args": {"autocommit": False}}
    assert run(lambda engine: delete_user(engine, "PRAGMA foreign_keys=ON"), **options) == 1


def test_hook_that_turns_autocommit_on_can_still_set_the_pragma(run):
    """That is SQLAlchemy's recipe."""
    assert run(delete_with_hook, connect_args={"autocommit": False}) == (0, 0)


def test_empty_journal_mode_is_accepted(cluster):
    """SQLite answers it with the current mode."""
    with closing(sql.connect(cluster.client)) as db:
        assert db.execute("PRAGMA journal_mode=''").fetchall() == [("wal",)]


@pytest.mark.parametrize("name", ["automatic_index", "trusted_schema"])
def test_empty_value_of_a_fixed_setting_is_refused(cluster, name):
    """SQLite takes it for a value, so answering it like a question would ignore a change."""
    with closing(sql.connect(cluster.client)) as db, pytest.raises(sql.DatabaseError, match="refused"):
        db.execute(f"PRAGMA {name}=''")


def test_static_pool_lets_another_task_roll_back(run, cluster):
    """The tasks take turns, as a test and its fixture do. So the writer's next transaction commits."""

    async def program():
        engine = create_async_engine(LIKE_SQLITE.format(cluster.addresses[1]), poolclass=StaticPool)

        async def check_and_undo():
            assert await connection.scalar(COUNT) == 2
            await connection.rollback()

        try:
            async with engine.connect() as connection:
                await connection.execute(INSERT)
                await asyncio.create_task(check_and_undo())
                await connection.execute(INSERT)
                await connection.commit()
                return await connection.scalar(COUNT)
        finally:
            await engine.dispose()

    assert asyncio.run(program()) == 2


def test_default_pool_keeps_a_write_while_another_connection_is_returned(run):
    """The manual recommends it instead of `StaticPool`, where that return rolls the write back."""

    def program(engine):
        with engine.begin() as writer:
            writer.execute(INSERT)
            with engine.connect() as reader:
                reader.execute(COUNT)
        with engine.connect() as reader:
            return reader.scalar(COUNT)

    assert run(program) == 2


def drop_user(engine, *statements):
    """Run statements under the usual hook, and return the number of notes that are left."""
    with add_usual_hook(engine).begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)
        return connection.scalar(text("SELECT count(*) FROM note"))


COPY = 'INSERT INTO copy (id) SELECT "User".id FROM "User"'


@pytest.mark.parametrize("drop", ["DROP TABLE user", 'drop table if exists main . "USER";'])
@pytest.mark.parametrize(
    ("url", "is_async"),
    [("octopii://{}", False), ("octopii://{}", True), ("sqlite+octopii://{}", False), (LIKE_SQLITE, False)],
)
def test_a_hook_does_not_let_the_drop_of_a_copied_table_delete_other_rows(run, url, is_async, drop):
    with pytest.raises(exc.ProgrammingError, match=r"not dropped.*'note'.*foreign_keys=OFF.*DELETE from"):
        run(lambda engine: drop_user(engine, COPY, "SELECT * FROM copy", drop), url, is_async=is_async)
    assert run(drop_user) == 1


@pytest.mark.parametrize("choice", ["true", "false"])
def test_no_option_lets_the_drop_of_a_copied_table_delete_other_rows(run, choice):
    """The hook turns foreign keys on even if the option has turned them off."""
    with pytest.raises(exc.ProgrammingError, match="not dropped"):
        run(lambda engine: drop_user(engine, COPY, "DROP TABLE user"), f"octopii://{{}}?foreign_keys={choice}")


def test_a_script_cannot_drop_a_copied_table_each_time(run):
    """Its inserts share one call."""

    def program(engine):
        with closing(add_usual_hook(engine).raw_connection()) as connection:
            for script in (f"BEGIN; DELETE FROM copy; {COPY}; DROP TABLE user", "DROP TABLE user"):
                with pytest.raises(sql.ProgrammingError, match="not dropped"):
                    connection.cursor().executescript(script)

    run(program)


@pytest.mark.parametrize(
    ("url", "before", "notes"),
    [
        ("octopii://{}", ["PRAGMA foreign_keys=OFF", COPY], 1),
        (LIKE_SQLITE, ["PRAGMA foreign_keys=OFF", COPY], 1),
        ("octopii://{}", [COPY, "DELETE FROM user"], 0),
        ("octopii://{}", ["UPDATE note SET user = NULL", COPY], 1),
        ("sqlite+octopii://{}", ["DROP TABLE note", "CREATE TABLE note (user)", COPY], 0),
    ],
)
def test_a_drop_runs_after_a_choice_or_if_it_changes_no_other_row(run, url, before, notes):
    assert run(lambda engine: drop_user(engine, *before, "DROP TABLE user"), url) == notes


@pytest.mark.parametrize(
    "before",
    [
        [],
        [COPY, "DELETE FROM copy"],
        ["INSERT INTO copy SELECT rowid FROM note"],
        ["INSERT INTO user SELECT 2"],
        ["INSERT INTO copy VALUES ((SELECT id FROM user))"],
    ],
    ids=str,
)
def test_a_drop_runs_its_actions_unless_the_last_write_has_copied_the_table(run, before):
    assert run(lambda engine: drop_user(engine, *before, "DROP TABLE user"), "octopii://{}") == 0


def test_drop_all_drops_tables_that_refer_to_each_other(run):
    tables = MetaData()
    for name, other in [("player", "team"), ("team", "player")]:
        key = ForeignKey(f"{other}.id", ondelete="SET NULL", use_alter=True)
        Table(name, tables, Column("id", Integer, primary_key=True), Column("other", key))

    def program(engine):
        tables.create_all(add_usual_hook(engine))
        with closing(engine.raw_connection()) as connection:
            connection.cursor().executescript(
                "INSERT INTO player VALUES (1, NULL); INSERT INTO team VALUES (1, 1); UPDATE player SET other = 1"
            )
        tables.drop_all(engine)
        return inspect(engine).get_table_names()

    assert not {"player", "team"} & set(run(program, "octopii://{}"))
