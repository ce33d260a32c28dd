"""Near Python's recursion limit, a command has the same outcome whatever its member has run before."""

import sqlite3

import pytest

from octopii import Replicated, command, query, sql
from octopii.machine_api.database import class_database_of
from octopii.sql.engine import database
from octopii.sql.tables.stack import RESERVED_FRAMES, TOO_DEEP
from octopii.version import STACK_RESERVE_VERSION


def free_frames():
    try:
        return 1 + free_frames()
    except RecursionError:
        return 0


def with_free_frames(frames, function):
    """Call a function near the end of the stack."""

    def descend(levels):
        return descend(levels - 1) if levels > 0 else function()

    return descend(free_frames() - frames)


def outcome_of(frames, function):
    try:
        return repr(with_free_frames(frames, function))
    except (RecursionError, sqlite3.Error) as error:
        return repr(error)


def nest(levels):
    return nest(levels - 1) + 1 if levels else 0


class Deep(sql.ReplicatedWithTables):
    schema = (
        """CREATE TABLE item (id INTEGER PRIMARY KEY AUTOINCREMENT, value);
        CREATE VIRTUAL TABLE words USING fts5(body);
        INSERT INTO words VALUES ('a');
        CREATE TABLE seen (levels)""",
    )
    sql_functions = (sql.Function("nest", nest),)

    @command
    def run(self, frames: int, way: str) -> str:
        return outcome_of(frames, lambda: WAYS[way](self))

    @command
    def add(self) -> None:
        self.db.execute("INSERT INTO words VALUES (?)", ("b",))

    @query
    def first_word(self) -> tuple[str]:
        return self.db.execute("SELECT body FROM words").fetchone()

    @command
    def nest_then_count(self, levels: int, rows: int) -> list[tuple[int]]:
        count = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?) SELECT count(*) FROM n"
        self.db.execute("INSERT INTO seen VALUES (nest(?))", (levels,))
        with_free_frames(2 * RESERVED_FRAMES, lambda: self.db.execute(count, (rows,)))
        return self.db.execute("SELECT levels FROM seen").fetchall()


WAYS = {
    "write": lambda deep: deep.db.execute("UPDATE item SET value = :value WHERE 0", {"value": 1}).rowcount,
    "many": lambda deep: deep.db.executemany("INSERT INTO item (value) VALUES (?)", [(1,), (2,)]).rowcount,
    "search": lambda deep: deep.db.execute("SELECT rank FROM words(?) ORDER BY rank", ("a",)).fetchall(),
    "functions": lambda deep: deep.db.execute("SELECT nest(3), sin(1), 'a' REGEXP ?", ("(a)",)).fetchall(),
    "refused": lambda deep: deep.db.execute("SELECT datetime('now', ?)", ("localtime",)),
    "nested": lambda deep: deep.add(),
}

AROUND_THE_LIMITS = [*range(0, RESERVED_FRAMES, 4), *range(RESERVED_FRAMES, RESERVED_FRAMES + 16)]


def warm(way):
    deep = Deep()
    for _ in range(10):
        deep.run(500, way)
    return deep


def forget_connection(deep):
    """Give the next command a new connection, as after a restart."""
    class_database_of(deep).rows()._file.writer.is_schema_stale = True


def outcomes(deep, way, *, is_cold):
    found = []
    for frames in AROUND_THE_LIMITS:
        if is_cold:
            forget_connection(deep)
        found.append(deep.run(frames, way))
    return found


@pytest.mark.parametrize("way", WAYS)
def test_new_connection_has_the_outcomes_of_one_that_knows_the_statement(way):
    deep = warm(way)
    expected = outcomes(deep, way, is_cold=False)
    assert outcomes(deep, way, is_cold=True) == expected
    assert expected[-1] == deep.run(500, way) != expected[0]


@pytest.mark.parametrize("way", WAYS)
def test_first_statement_of_a_cluster_needs_much_less_than_the_reserve(way, monkeypatch):
    """That statement runs the scripts. The rest is room for other versions of Python and of the libraries."""
    expected = warm(way).run(500, way)
    monkeypatch.setattr("octopii.sql.tables.db.require_reserve", tuple)
    assert Deep().run(RESERVED_FRAMES - 12, way) == expected


@pytest.mark.parametrize("method", ["add", "first_word"])
def test_command_of_another_class_has_the_same_outcomes_with_a_new_connection(method):
    """Its call of a command also commits at that depth, and its call of a query begins a transaction."""
    deep = Deep()

    class Caller(Replicated):
        @command
        def call(self, frames: int) -> str:
            return outcome_of(frames, getattr(deep, method))

    caller = Caller()
    for _ in range(10):
        caller.call(500)
    depths = [*range(10, 40, 2), *range(RESERVED_FRAMES, RESERVED_FRAMES + 24)]
    expected = [caller.call(frames) for frames in depths]
    for frames, outcome in zip(depths, expected, strict=True):
        forget_connection(deep)
        assert caller.call(frames) == outcome
    assert expected[-1] == caller.call(500)


def test_fresh_run_further_down_keeps_the_result_of_a_recursive_function(monkeypatch):
    """The second statement takes more than a quarter of the steps, so the first one runs again at its depth."""
    monkeypatch.setattr(database, "MAX_STEPS", 200_000)
    assert Deep().nest_then_count(500, 6_000) == [(500,)]


def test_endless_recursion_of_a_function_fails_its_statement():
    with pytest.raises(sqlite3.OperationalError, match=r"nest\(\) raised RecursionError"):
        Deep().db.execute("SELECT nest(-1)")


def test_error_names_the_remedy():
    assert Deep().run(RESERVED_FRAMES // 2, "write") == repr(RecursionError(TOO_DEEP))


def test_earlier_cluster_version_needs_no_reserve():
    deep = warm("write")
    deep.clock.octopii_environment.cluster_version = STACK_RESERVE_VERSION - 1
    assert deep.run(RESERVED_FRAMES // 2, "write") == "0"
