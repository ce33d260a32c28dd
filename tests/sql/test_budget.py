"""A write without a trial has a budget, and all members agree on whether it exceeds that."""

import pytest

from octopii.sql.engine import budget
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Execute, NeedsTry, Result, Statement, decode_reply, encode
from octopii.version import CLUSTER_VERSION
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


@pytest.fixture
def low_limit(monkeypatch):
    """The wide budget has only the steps of the narrow one, so that a test exceeds it soon."""
    monkeypatch.setattr(budget, "MAX_WIDE_CHECKS", budget.MAX_CHECKS)


def shop(**options):
    member = create_member(**options)
    assert isinstance(member.execute(*SCHEMA), Result)
    return member


def execute(member, sql, parameters=([],), *, has_budget=True, foreign_keys=True):
    command = Execute([Statement(sql, list(parameters))], foreign_keys, turn=0, has_budget=has_budget)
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
def test_costly_write_is_undone(sql, low_limit):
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
def test_plain_statement_has_no_budget(sql, low_limit):
    """Its work is in proportion to its table."""
    member = shop()
    member.execute(f"CREATE TABLE large AS SELECT n FROM {numbers(30_000)}")
    assert isinstance(execute(member, sql), Result)


def test_executemany_needs_a_trial_only_with_a_trigger():
    """Both have too many rows for a budget."""
    member = shop()
    assert execute(member, "INSERT INTO item VALUES (?)", MANY).row_count == len(MANY)
    assert execute(member, "INSERT INTO sale VALUES (?)", MANY) == NeedsTry()


@pytest.mark.parametrize(("version", "has_budget"), [(6, True), (CLUSTER_VERSION, False)])
def test_budget_needs_a_new_cluster_and_a_new_client(version, has_budget):
    """Members of 1.5 would run the statement, and its clients would not understand the reply."""
    assert execute(shop(cluster_version=version), JOIN, has_budget=has_budget).row_count == 1


@pytest.mark.parametrize(
    ("version", "rows", "reply"),
    [
        (7, 20_000, NeedsTry),
        (8, 100_000, Result),
        (CLUSTER_VERSION, 100_000, Result),
        (CLUSTER_VERSION, 500_000, NeedsTry),
    ],
)
def test_budget_is_wider_from_version_8_on(version, rows, reply):
    """An entry of version 7 replays as it ran."""
    sql = "UPDATE report SET body = (SELECT sum(n) FROM (SELECT a.n FROM item a, item b, item c LIMIT ?))"
    assert type(execute(shop(cluster_version=version), sql, [[rows]])) is reply


@pytest.mark.parametrize(
    ("limit", "column"), [("MAX_WIDE_CALL_STEPS", "b.n REGEXP 'x'"), ("MAX_WIDE_ROW_BYTES", "zeroblob(200)")]
)
def test_budget_is_narrow_after_many_calls_or_bytes(monkeypatch, limit, column):
    """A forgotten join would otherwise block all members for much longer than its steps suggest."""
    member = shop()
    sql = f"INSERT INTO report SELECT {column} FROM item a, item b WHERE a.n <= 50 AND a.n + b.n < 60"
    assert isinstance(execute(member, sql), Result)
    monkeypatch.setattr(budget, limit, 100_000)
    assert execute(member, sql) == NeedsTry()


GROWING = [
    f"CREATE VIEW counted AS SELECT n FROM {numbers(10_000)}",
    "CREATE VIEW listed AS SELECT JSON_GROUP_ARRAY(n) FROM (SELECT n FROM [all pairs] LIMIT 20000)",
    "CREATE TABLE topic (id INTEGER PRIMARY KEY)",
    "CREATE TABLE request (topic INTEGER UNIQUE REFERENCES topic ON DELETE CASCADE)",
    "INSERT INTO topic VALUES (1)",
    "INSERT INTO request VALUES (1)",
    "CREATE TRIGGER done AFTER DELETE ON request BEGIN INSERT INTO report SELECT max(n) FROM counted; END",
]
SCAN = "(SELECT n FROM [all pairs] LIMIT 20000)"


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO report SELECT max(n) FROM counted",
        "INSERT INTO report SELECT * FROM listed",
        "DELETE FROM topic",
        "WITH c(n) AS (VALUES (1) UNION SELECT n + 1 FROM c LIMIT 3000) INSERT INTO report SELECT max(n) FROM c",
    ],
)
def test_budget_stays_narrow_where_a_value_can_grow(sql):
    """The wide budget would be enough for each. Recursion needs no keyword, and can hide in a view or a trigger."""
    member = shop()
    member.execute(*GROWING)
    assert execute(member, sql) == NeedsTry()


@pytest.mark.parametrize(
    "sql",
    [
        f"INSERT INTO report SELECT max(n) FROM {SCAN}",
        f"WITH RECURSIVE c AS (SELECT n FROM {SCAN} UNION ALL SELECT 1) INSERT INTO report SELECT max(n) FROM c",
    ],
)
def test_budget_is_wide_beside_the_recursion_of_other_statements(sql):
    """The schema has a recursive view, and only this member has used it in a trial."""
    member = shop()
    member.execute(*GROWING)
    assert member.begin("SELECT n FROM counted LIMIT 1").rows == [(1,)]
    assert execute(member, sql).row_count == 1


def test_scan_after_a_recursive_query_runs_once():
    """It names no view and no trigger, so it needs no exact count on a new connection."""
    member = shop()
    member.begin(f"SELECT n FROM {numbers(2)}")
    connection = member.state_machine._octopii_file.writer._connection
    assert execute(member, JOIN).row_count == 1
    assert member.state_machine._octopii_file.writer._connection is connection


def test_cached_recursion_keeps_the_narrow_budget():
    """SQLite does not report a statement again that it has compiled before."""
    member = shop()
    sql = f"INSERT INTO report SELECT max(n) FROM (SELECT n FROM {numbers(10_000)} LIMIT ?)"
    assert execute(member, sql, [[1]]).row_count == 1
    assert execute(member, sql, [[10_000]]) == NeedsTry()


CUSTOMER = "CREATE TABLE customer (id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE UNIQUE, note)"
ORDERS = "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer INTEGER REFERENCES customer)"
DEFERRED = ORDERS.replace("customer)", "customer DEFERRABLE INITIALLY DEFERRED)")
INDEX = "CREATE INDEX by_customer ON orders (customer)"
DELETE = "DELETE FROM customer WHERE id > 0"
ALL_CUSTOMERS = ", ".join(f"({n})" for n in range(1, 201))
UPSERT = "INSERT INTO customer (id) VALUES ({}) ON CONFLICT DO UPDATE SET {}"


def customers(*schema, rows=200, **options):
    """Return a member with customers, and with 500 orders that belong to none of them."""
    member = create_member(**options)
    fill = f"INSERT INTO customer (id, name) SELECT n, n FROM {numbers(rows)}"
    assert isinstance(member.execute(*schema, fill, f"INSERT INTO orders (id) SELECT n FROM {numbers(500)}"), Result)
    return member


@pytest.mark.parametrize(
    "sql",
    [
        DELETE,
        "DELETE FROM customer",
        "UPDATE customer SET rowid = -id WHERE name REGEXP '.'",
        "UPDATE OR REPLACE customer SET name = 'same'",
        f"REPLACE INTO customer (id) VALUES {ALL_CUSTOMERS}",
        UPSERT.format(ALL_CUSTOMERS[1:-1], "id = -id"),
        "DROP TABLE customer",
    ],
    ids=lambda sql: sql[:30],
)
def test_write_that_scans_a_child_table_is_undone(sql, low_limit):
    """The foreign key has no index, so SQLite reads all orders for each customer."""
    member = customers(CUSTOMER, ORDERS)
    assert execute(member, sql) == NeedsTry()
    assert member.read("SELECT count(*) FROM customer WHERE id = name").rows == [(200,)]


@pytest.mark.parametrize(
    "schema",
    [
        [ORDERS.replace("customer INTEGER", "customer"), INDEX],
        [ORDERS.replace("INTEGER REFERENCES customer", "TEXT REFERENCES customer (name)"), INDEX],
        [ORDERS, f"{INDEX} WHERE id > 5"],
        [ORDERS, "CREATE INDEX by_id ON orders (id + 0, customer)"],
        [
            "CREATE TABLE cart (id INTEGER PRIMARY KEY REFERENCES customer ON DELETE CASCADE)",
            f"INSERT INTO cart VALUES {ALL_CUSTOMERS}",
            ORDERS.replace("REFERENCES customer", "REFERENCES cart"),
        ],
    ],
    ids=["affinity", "collation", "partial", "second column", "cascade"],
)
def test_scan_is_found_although_the_key_has_an_index(schema, low_limit):
    """The index cannot serve the key, or a cascade leads to another key."""
    assert execute(customers(CUSTOMER, *schema), DELETE) == NeedsTry()


@pytest.mark.parametrize(
    ("schema", "sql", "foreign_keys"),
    [
        ([ORDERS, INDEX], DELETE, True),
        ([ORDERS, INDEX], "DELETE FROM customer", True),
        ([ORDERS, INDEX], "DROP TABLE customer", True),
        ([ORDERS], DELETE, False),
        ([ORDERS], "UPDATE customer SET note = id WHERE id > 0", True),
    ],
)
def test_write_of_a_parent_has_no_budget_without_a_scan(monkeypatch, schema, sql, foreign_keys):
    """The key has an index, is not enforced, or stays as it is."""
    monkeypatch.setattr(budget, "MAX_WIDE_CHECKS", 0)
    member = customers(CUSTOMER, *schema, rows=2000)
    assert isinstance(execute(member, sql, foreign_keys=foreign_keys), Result)


@pytest.mark.parametrize(
    "sql", ["DELETE FROM customer WHERE id = ?", "INSERT OR REPLACE INTO customer (id) VALUES (?)"]
)
def test_long_executemany_of_a_parent_needs_no_trial(sql, low_limit):
    """Its plan has a scan, but only a count of its steps could tell whether that is costly."""
    assert isinstance(execute(customers(CUSTOMER, DEFERRED), sql, MANY), Result)


def test_scan_of_a_child_table_has_no_budget_in_version_7(low_limit):
    """Members of 1.6 run the statement."""
    assert execute(customers(CUSTOMER, ORDERS, cluster_version=7), DELETE).row_count == 200


def test_short_scan_of_a_child_table_needs_no_trial():
    """It has the wide budget."""
    assert execute(customers(CUSTOMER, ORDERS), DELETE).row_count == 200


@pytest.mark.parametrize("has_budget", [False, True])
def test_replay_advises_the_earlier_apsw_only_after_a_write_with_a_budget(has_budget):
    """Other writes do not depend on a count of steps, unless they are near `MAX_STEPS`."""
    member = create_member()
    execute(member, "CREATE TABLE t AS SELECT 1", has_budget=has_budget)
    assert ("apsw" in member.environment.effects.replay_advice) is has_budget


@pytest.mark.slow
def test_members_agree_near_the_limit(low_limit):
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
