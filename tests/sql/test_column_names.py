"""SQLite gives the sixth column of one name a random number. No result and no schema shows it."""

from contextlib import closing

import apsw
import pytest

from octopii import command, sql
from octopii.sql.messages import Commit, Committed, Expected, Failure, Statement, Transaction, Try, decode_reply, encode
from tests.sql.member import SEED, Member

JOIN = "t0, t1, t2, t3, t4, t5, t6"
SCHEMA = [
    *(f"CREATE TABLE t{n} (id INTEGER PRIMARY KEY)" for n in range(7)),
    *(f"INSERT INTO t{n} VALUES ({n})" for n in range(7)),
    f"CREATE VIEW wide AS SELECT * FROM {JOIN}",
    "CREATE TABLE notes (text)",
]
NAMES = ["id", "id:1", "id:2", "id:3", "id:4", "id:5", "id:6"]


@pytest.fixture
def member():
    member = Member()
    member.execute(*SCHEMA)
    return member


def names_of(result):
    return [name for name, _ in result.columns]


@pytest.mark.parametrize("run", [Member.execute, Member.begin, Member.read])
@pytest.mark.parametrize(
    ("query", "names"),
    [
        ("SELECT * FROM wide", NAMES),
        (f"SELECT * FROM (SELECT * FROM {JOIN})", NAMES),
        (f"WITH all_of AS (SELECT * FROM {JOIN}) SELECT * FROM all_of", NAMES),
        (f"SELECT t6.* FROM notes, ({JOIN})", ["id:5"]),
        ('SELECT *, 0 AS "ID:5" FROM wide', [*NAMES[:5], "id:6", "id:7", "ID:5"]),
    ],
)
def test_a_description_has_counted_numbers(member, run, query, names):
    assert names_of(run(member, query)) == names
    assert names_of(run(member, query)) == names  # from the cache


def test_a_semicolon_may_precede_a_copy(member):
    member.execute(";CREATE TABLE copied AS SELECT * FROM wide")
    assert names_of(member.execute("SELECT * FROM copied")) == NAMES


def test_names_that_a_user_has_written_stay(member):
    member.execute('CREATE TABLE own ("at:4", "at:1700000000")')
    assert names_of(member.execute('SELECT *, 1 AS "at:80" FROM own')) == ["at:4", "at:1700000000", "at:80"]


def test_a_restarted_member_commits_what_another_has_tried(member):
    other = member.restored()
    transaction = Transaction(0.0, SEED, [Statement("SELECT * FROM wide")], [])
    transaction.expected.append(Expected(member.query(Try(transaction)).digest))
    assert isinstance(decode_reply(other.state_machine.apply(encode(Commit(transaction)))), Committed)


@pytest.mark.parametrize(
    "query",
    [
        "PRAGMA table_info(wide)",
        "PRAGMA main.table_xinfo(wide)",
        "SELECT cid, name FROM pragma_table_info('wide')",
        "SELECT cid, name FROM pragma_table_xinfo('wide', 'main') ORDER BY name",
        "SELECT cid, p.name FROM sqlite_schema s, pragma_table_info(s.name) p WHERE s.type = 'view'",
    ],
)
@pytest.mark.parametrize("run", [Member.execute, Member.read])
def test_pragmas_list_the_same_names(member, run, query):
    assert [row[1] for row in run(member, query).rows] == NAMES


def test_a_trigger_stores_the_same_names(member):
    listing = "INSERT INTO notes SELECT name FROM pragma_table_info('wide')"
    member.execute(f"CREATE TRIGGER listing AFTER INSERT ON t0 BEGIN {listing}; END")
    member.execute("INSERT INTO t0 VALUES (9)")
    assert [name for (name,) in member.read("SELECT * FROM notes").rows] == NAMES


@pytest.mark.parametrize(
    "query",
    [
        "SELECT rowid, *, arg, schema FROM pragma_table_info('t0')",
        "SELECT rowid, *, arg, schema FROM pragma_table_xinfo('odd `name', 'main')",
        "SELECT * FROM pragma_table_info",
        "SELECT * FROM pragma_table_info(NULL)",
        "SELECT * FROM pragma_table_info('missing')",
        "SELECT * FROM pragma_table_info('t0', 'missing')",
        "SELECT * FROM pragma_table_info('broken')",
        "SELECT s.name, p.* FROM pragma_table_info(s.name) p, sqlite_schema s WHERE s.type = 'table'",
        "EXPLAIN QUERY PLAN SELECT * FROM pragma_table_info('t0'), notes, t1",
    ],
)
def test_the_replaced_pragma_tables_equal_those_of_sqlite(member, query):
    member.execute('CREATE TABLE "odd `name" (a TEXT NOT NULL DEFAULT 1, b AS (a))', "CREATE VIEW broken AS SELECT no")
    native = member.restored()
    native.execute("DROP VIEW wide")
    assert member.execute(query) == native.execute(query)


@pytest.mark.parametrize(
    "query",
    [
        f"SELECT * FROM {JOIN}",
        "SELECT * FROM wide; -- a note",
        "SELECT * FROM wide /* a note",
        "SELECT * FROM wide WHERE x'ff' != x'fe' || id",
        "SELECT t0.rowid, t1.ID COLLATE NOCASE, t2.id, t3.id, t4.id, t5.id, t6.id FROM " + JOIN,
        f"WITH a AS (SELECT * FROM {JOIN}) SELECT * FROM a UNION ALL SELECT 9, 9, 9, 9, 9, 9, 9 ORDER BY 1 DESC",
    ],
)
def test_a_copy_differs_from_that_of_sqlite_only_in_the_random_names(member, query):
    statement = f"CREATE TABLE copy AS {query}"
    member.execute("CREATE VIEW broken AS SELECT * FROM missing", statement)
    with closing(apsw.Connection("")) as plain:
        plain.execute(";".join([*SCHEMA, statement]))
        types = [kind for _, _, kind, *_ in plain.execute("PRAGMA table_info(copy)")]
        rows = plain.execute("SELECT * FROM copy").fetchall()
    result = member.restored().read("SELECT * FROM copy")
    assert (names_of(result), result.rows) == (NAMES, rows)
    assert [kind or "" for _, kind in result.columns] == types


def test_members_store_the_same_definition_of_a_copy(member):
    statement = Statement("CREATE TABLE IF NOT EXISTS copy AS SELECT *, 'CREATE TABLE x(y)', ? FROM wide", [[1]])
    schemas = [
        each.execute(statement, statement, "SELECT * FROM sqlite_schema") for each in (member.restored(), member)
    ]
    assert schemas[0].rows == schemas[1].rows


def test_no_second_statement_runs_after_a_copy(member):
    assert isinstance(member.execute("CREATE TABLE copy AS SELECT * FROM wide; COMMIT"), Failure)
    assert isinstance(member.read("SELECT * FROM copy"), Failure)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT * FROM last, last",
        "EXPLAIN QUERY PLAN SELECT * FROM (SELECT * FROM last LIMIT 9) NATURAL JOIN (SELECT * FROM last LIMIT 9)",
    ],
)
def test_errors_and_plans_have_no_random_number(member, query):
    member.execute(f"CREATE VIEW last AS SELECT t6.* FROM notes, ({JOIN})")
    assert "id:N" in repr(member.execute(query))


class Wide(sql.ReplicatedWithTables):
    schema = (";".join(SCHEMA), "CREATE TABLE copy AS SELECT * FROM wide")

    @command
    def names(self, table: str) -> list[str]:
        return [name for name, *_ in self.db.execute(f"SELECT * FROM {table}").description]


@pytest.mark.parametrize("table", ["wide", "copy"])
def test_a_class_sees_the_same_names(table):
    wide = Wide()
    assert wide.names(table) == wide.names(table) == NAMES
