"""A write without a trial has a budget, and all members agree on whether it exceeds that."""

import pytest

from octopii.sql.engine import budget
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Execute, NeedsTry, Result, Statement, decode_reply, encode
from tests.sql.differential.members import apply, create_member
from tests.sql.long_queries import numbers

SCHEMA = [
    f"CREATE TABLE item AS SELECT n FROM {numbers(400)}",
    "CREATE TABLE report (body)",
    "INSERT INTO report VALUES (0)",
    'CREATE VIEW "All pairs" AS SELECT a.n + b.n AS n FROM item a, item b',
    "CREATE VIEW किताब AS SELECT * FROM [all pairs]",
    "CREATE VIEW post AS SELECT 1",
    "CREATE VIRTUAL TABLE post_search USING fts5(a, tokenize=porter)",  # it has no content from that view
    "CREATE TABLE shop (id INTEGER PRIMARY KEY)",
    "CREATE TABLE sale (shop REFERENCES Shop ON DELETE CASCADE)",
    "INSERT INTO shop VALUES (1)",
    "INSERT INTO sale VALUES (1)",
    "CREATE TRIGGER sold AFTER INSERT ON sale BEGIN UPDATE report SET body = body + 1; END",
    "CREATE TRIGGER gone AFTER DELETE ON sale BEGIN UPDATE report SET body = (SELECT sum(n) FROM [all pairs]); END",
]
MANY = [[1]] * (budget.MAX_PARAMETER_SETS + 1)
JOIN = "UPDATE report SET body = a.n FROM item a, item b WHERE a.n + b.n = 800"


def shop(**options):
    member = create_member(**options)
    assert isinstance(member.execute(*SCHEMA), Result)
    return member


def execute(member, sql, parameters=([],), *, has_budget=True):
    command = Execute([Statement(sql, list(parameters))], foreign_keys=True, turn=0, has_budget=has_budget)
    return decode_reply(apply(member, encode(command))[0]).reply


@pytest.mark.parametrize(
    "sql",
    [
        JOIN,
        "INSERT INTO report SELECT a.n FROM item a, item b",
        "DELETE FROM report WHERE body NOT IN `all PAIRS`",
        "DELETE FROM sale",
        "DELETE FROM shop WHERE id = 1",
        "CREATE TABLE copy AS SELECT * FROM [all pairs]",
        f"INSERT INTO report SELECT max(n) FROM {numbers(3000)}",
        "INSERT INTO report SELECT zeroblob(1000000) FROM item LIMIT 40",
        encode_flags({"recursive_triggers"}) + "INSERT INTO sale VALUES (1)",
        "INSERT INTO report SELECT JSON_GROUP_ARRAY(n) FROM item",
        "DELETE FROM report WHERE body NOT IN किताब",
    ],
)
def test_costly_write_is_undone(sql):
    """The next write finds the database as it was."""
    member = shop()
    assert execute(member, sql) == NeedsTry()
    assert execute(member, "UPDATE report SET body = body + 1 RETURNING body").rows == [(1,)]


@pytest.mark.parametrize(
    "sql", ["INSERT INTO sale VALUES (?)", "UPDATE report SET body = (SELECT max(n + ?) FROM item)"]
)
def test_cheap_write_needs_no_trial(sql):
    """A cached statement keeps the steps of its earlier runs, which must not count."""
    member = shop()
    assert {execute(member, sql, [[1]]).row_count for _ in range(100)} == {1}


@pytest.mark.parametrize(
    "sql", ["UPDATE large SET n = n + 1", "DELETE FROM large WHERE n != 'select'", "CREATE INDEX by_n ON large (n)"]
)
def test_plain_statement_has_no_budget(sql):
    """Its work is in proportion to its table."""
    member = shop()
    member.execute(f"CREATE TABLE large AS SELECT n FROM {numbers(30_000)}")
    assert isinstance(execute(member, sql), Result)


def test_executemany_needs_a_trial_only_with_a_trigger():
    """Both have too many rows for a budget."""
    member = shop()
    assert execute(member, "INSERT INTO item VALUES (?)", MANY).row_count == len(MANY)
    assert execute(member, "INSERT INTO sale VALUES (?)", MANY) == NeedsTry()


@pytest.mark.parametrize(("version", "has_budget"), [(6, True), (7, False)])
def test_budget_needs_a_new_cluster_and_a_new_client(version, has_budget):
    """Members of 1.5 would run the statement, and its clients would not understand the reply."""
    assert execute(shop(cluster_version=version), JOIN, has_budget=has_budget).row_count == 1


@pytest.mark.slow
def test_members_agree_near_the_limit():
    """One has the statement cached, with the steps of earlier runs. The other has just been restored."""
    sql = "UPDATE report SET body = (SELECT sum(n) FROM (SELECT n FROM [all pairs] LIMIT ?))"
    cached, restored = shop(), shop()
    kinds = set()
    for rows in range(4000, 14_000, 125):
        for member in (cached, restored):
            execute(member, sql, [[rows % 900]])
        restored.restart()
        reply = execute(cached, sql, [[rows]])
        assert reply == execute(restored, sql, [[rows]])
        kinds.add(type(reply))
    assert kinds == {Result, NeedsTry}


def test_compiling_does_not_count():
    """SQLite's planner reports its work as steps, but only on the members that lack the statement in their cache."""
    joins = " ".join(f"JOIN u u{number} USING (a, b, c, d, e)" for number in range(1, 5))
    member = shop()
    member.execute("CREATE TABLE u (a, b, c, d, e, f, v)", "CREATE INDEX wide ON u (a, b, c, d, e, f)")
    sql = f"WITH q AS (SELECT u0.v FROM u u0 {joins} UNION ALL SELECT ?) INSERT INTO report SELECT * FROM q"
    assert execute(member, sql, [[1]]).row_count == 1


def test_write_has_a_trial_beside_a_full_text_index_of_a_view():
    """The index compiles that view in the middle of a statement, and only once for each connection."""
    member = shop()
    member.execute("CREATE VIRTUAL TABLE f USING fts5(n, content='ALL pairs', content_rowid=n)")
    assert execute(member, "INSERT INTO report SELECT n FROM f('2')") == NeedsTry()
    assert execute(member, "INSERT INTO report VALUES (1)").row_count == 1
