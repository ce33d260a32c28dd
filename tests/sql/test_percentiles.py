"""In transactions, the percentiles have the digits of SQLite on x86, and its errors."""

import platform
import random
from contextlib import closing

import apsw
import pytest

from octopii import command, sql
from octopii.sql.engine import percentiles
from octopii.sql.messages import Failure, Statement
from octopii.testing import migrate_state
from octopii.version import HOST_VALUES_VERSION
from tests.sql.member import Member

IS_OURS = "SELECT count(*) FROM pragma_function_list WHERE name = 'percentile' AND NOT builtin"


def compare(member, query, *values):
    ours = member.execute(Statement(query, [list(values)]))
    with closing(apsw.Connection("")) as plain:
        try:
            assert plain.execute(query, values).fetchall() == ours.rows, (query, values)
        except apsw.SQLError as error:
            assert ours == Failure(apsw.SQLITE_ERROR, str(error))  # noqa: PT017  (most queries succeed)


@pytest.mark.parametrize(
    ("call", "values", "expected"),
    [
        ("percentile(value, 95)", "[505, 1210, 1410]", 1390.0),
        ("percentile_cont(value, 0.95) OVER ()", "[505, 1210, 1410]", 1390.0),
        ("percentile_cont(value, 0.5)", "[5e-324, 1e-323]", 5e-324),
    ],
)
def test_the_interpolation_rounds_both_products(call, values, expected):
    assert Member().execute(f"SELECT {call} FROM json_each('{values}')").rows[0] == (expected,)


@pytest.mark.skipif(platform.machine() not in ("x86_64", "AMD64"), reason="only there does SQLite round both products")
@pytest.mark.parametrize(
    "window", ["", "OVER (ORDER BY key)", "OVER (ORDER BY key ROWS BETWEEN 3 PRECEDING AND 1 PRECEDING)"]
)
def test_results_equal_those_of_sqlite(window, monkeypatch):
    monkeypatch.setattr(percentiles, "MAX_SORTED_AT_ONCE", 5)
    rng, member = random.Random(1), Member()
    for _ in range(60):
        pool = [
            "null",
            "-0.0",
            str(2**62 + 1),
            *(repr(rng.choice((rng.random(), rng.randrange(99)))) for _ in range(9)),
        ]
        values = f"[{','.join(rng.choices(pool, k=rng.randrange(15)))}]"
        calls = f"percentile(value, ?1 * 100) {window}, percentile_cont(value, ?1) {window}"
        compare(member, f"SELECT {calls} FROM json_each(?2)", rng.choice((0, 1, rng.random(), rng.random())), values)


@pytest.mark.parametrize("name", ["percentile", "percentile_cont"])
def test_errors_equal_those_of_sqlite(name):
    member = Member()
    odd = [None, "1", " 1e0 ", "one", "", b"1", -1, 101, float("inf"), 1]
    for first in odd:
        compare(member, f"SELECT {name}(?, 1)", first)
        compare(member, f"SELECT {name}(NULL, ?)", first)
        compare(member, "SELECT percentile(?, 50)", first)
    for step in (0.0001, 0.5):
        compare(member, f"SELECT {name}(value, key * ?) FROM json_each('[1, 2]')", step)
    compare(member, f"SELECT {name}(1)")


def test_earlier_entries_replay_with_the_function_of_sqlite(monkeypatch):
    """A statement that the connection has cached by then changes with the version too."""
    made = []
    monkeypatch.setattr(percentiles._Percentile, "final", lambda _self: made.append(1))
    member, statement = Member(), Statement("SELECT percentile(?, 50)", [[1]])
    member.environment.cluster_version = HOST_VALUES_VERSION - 1
    member.execute(statement)
    assert not made
    member.environment.cluster_version = HOST_VALUES_VERSION
    member.execute(statement)
    assert made


def test_members_list_their_functions_in_the_same_order():
    reconnected = Member("CREATE TABLE t (a)")
    assert reconnected.execute("PRAGMA function_list") == reconnected.restored().execute("PRAGMA function_list")


class Scripted(sql.ReplicatedWithTables):
    schema = (f"CREATE TABLE seen AS {IS_OURS}",)

    @command
    def uses_ours(self) -> list[int]:
        return [self.db.execute(query).fetchone()[0] for query in ("SELECT * FROM seen", IS_OURS)]


def test_a_script_on_an_empty_database_keeps_the_function_of_sqlite():
    assert Scripted().uses_ours() == [0, 1]


def test_a_script_of_a_deploy_gets_the_same_digits_on_every_host():
    class Later(Scripted):
        schema = (*Scripted.schema, f"UPDATE seen SET rowid = 5 + ({IS_OURS})")

    assert migrate_state(Later(), Scripted()).db.execute("SELECT rowid FROM seen").fetchone() == (6,)


def test_a_class_can_define_its_own():
    class Own(sql.SqliteStateMachine):
        sql_functions = (sql.Function("Percentile", lambda *_: "own"),)

    assert Member(cls=Own).execute("SELECT percentile(1, 2), percentile_cont(3, 1)").rows == [("own", 3.0)]
