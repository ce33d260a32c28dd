"""`self.db` feels like a connection of `sqlite3`, and names the remedy for what it lacks."""

import enum
import math
import sqlite3
from collections import defaultdict
from contextlib import closing, suppress
from datetime import datetime
from decimal import Decimal

import pytest

from octopii import command, query
from octopii.sql import pages
from octopii.sql.tables import transaction
from octopii.testing import migrate_state
from octopii.typed.local_errors import is_local_error
from tests.sql.tables.ledger import Ledger, keys_of, variant


class Colour(enum.StrEnum):
    RED = "red"


class Size(enum.IntEnum):
    LARGE = 3


@pytest.fixture
def db():
    return Ledger().db


def uses_of(db):
    """Return what a program sees of some statements."""
    inserted = db.execute("INSERT INTO entry VALUES (?, ?)", (4, "a"))
    many = db.executemany("INSERT INTO entry VALUES (:id, :value)", ({"id": key, "value": 1.5} for key in (5, 6, 7)))
    none = db.executemany("INSERT INTO entry VALUES (?, ?)", [])
    updated = db.execute("UPDATE entry SET value = x'00' WHERE id > 5")
    returned = db.execute("DELETE FROM entry WHERE id = 7 RETURNING id")
    written = [inserted.lastrowid, inserted.rowcount, inserted.description, many.rowcount, many.fetchall()]
    written += [none.rowcount, updated.rowcount, returned.fetchall(), returned.rowcount]
    rows = db.execute("SELECT id, value AS v FROM entry UNION ALL VALUES (8, NULL), (9, NULL)")
    read = [rows.description, rows.rowcount, rows.fetchone(), next(rows), rows.fetchmany(), next(iter(rows))]
    return [*written, *read, rows.fetchall(), rows.fetchone(), list(rows)]


def outcome(use, db):
    """Return what a use of the connection returns or raises, and the rows afterwards."""
    try:
        seen = use(db)
    except (sqlite3.Error, ValueError) as error:
        seen = type(error)
    return seen, db.execute("SELECT * FROM entry").fetchall()


def outcome_in_command(use, cluster_version=10):
    class Using(Ledger):
        @command
        def run(self) -> str:
            return repr(outcome(use, self.db))

    ledger = Using()
    ledger.clock.octopii_environment.cluster_version = cluster_version
    return ledger.run()


INSERT = "INSERT INTO entry VALUES (?, ?)"
BAD_SECOND = [(1, 1), (2, object()), (3, 3)]
MISSING = "INSERT INTO missing VALUES (?)"

CHANGED_USES = {
    "bad set of a list": (lambda db: db.executemany(INSERT, BAD_SECOND), (sqlite3.ProgrammingError, [])),
    "failure before a bad set": (
        lambda db: db.executemany(INSERT, [(1, 1), *BAD_SECOND]),
        (sqlite3.ProgrammingError, []),
    ),
    "surrogate": (lambda db: db.executemany(INSERT, [(1, 1), (2, "\ud800")]), (UnicodeEncodeError, [])),
    "empty list": (lambda db: db.executemany(MISSING, []).rowcount, (0, [])),
    "empty iterator": (lambda db: db.executemany(MISSING, iter([])).rowcount, (0, [])),
    "default": (lambda db: db.execute("SELECT :a", defaultdict(int)).fetchall(), (sqlite3.ProgrammingError, [])),
    "vowel sign": (
        lambda db: db.execute("SELECT :नाम, @€", {"नाम": 1, "€": 2}).fetchall(),
        (sqlite3.ProgrammingError, []),
    ),
}
"""Each with its outcome before cluster version 10."""

OTHER_USES = {
    "bad set of an iterator": lambda db: db.executemany(INSERT, iter(BAD_SECOND)),
    "short set": lambda db: db.executemany(INSERT, [(1, 1), (2,)]),
    "no sets": lambda db: db.executemany(INSERT, []).rowcount,
    "no sets, no placeholders": lambda db: db.executemany("; INSERT INTO entry VALUES (1, 1); -- one", []).rowcount > 0,
}


@pytest.mark.parametrize("name", [*CHANGED_USES, *OTHER_USES])
def test_parameters_have_the_effect_that_they_have_in_sqlite3(name):
    use = OTHER_USES.get(name) or CHANGED_USES[name][0]
    with closing(sqlite3.connect(":memory:")) as file:
        file.executescript(Ledger.schema[0])
        assert outcome_in_command(use) == repr(outcome(use, file))


@pytest.mark.parametrize("name", CHANGED_USES)
def test_earlier_cluster_version_keeps_its_differences_from_sqlite3(name):
    use, expected = CHANGED_USES[name]
    assert outcome_in_command(use, cluster_version=9) == repr(expected)


@pytest.mark.parametrize(("cluster_version", "expected"), [(9, ValueError), (10, [(1,), (2,)])])
def test_negative_size_fetches_all_rows(cluster_version, expected):
    """That is what `sqlite3` of Python 3.11 does."""
    found = outcome_in_command(lambda db: db.execute("VALUES (1), (2)").fetchmany(-1), cluster_version)
    assert found == repr((expected, []))


class Converting(Ledger):
    @command
    def store(self, size: int) -> None:
        self.db.execute("INSERT INTO entry (value) VALUES (:value)", {"value": "é" * (size // 2)})

    @command
    def store_each(self, sizes: list[int]) -> None:
        self.add(1)
        for size in sizes:
            with suppress(sqlite3.DataError):
                self.store(size)


@pytest.fixture
def converting(monkeypatch):
    monkeypatch.setattr(transaction, "MAX_PARAMETER_BYTES", 1000)
    return Converting()


def test_parameters_of_nested_commands_count_towards_one_limit(converting):
    """The command fails even if it catches the error, so it cannot convert half of a table unnoticed."""
    with pytest.raises(sqlite3.DataError, match=r"MAX_PARAMETER_BYTES.*several commands") as raised:
        converting.store_each([400, 400, 400])
    assert not is_local_error(raised.value)
    assert keys_of(converting) == []


def test_each_set_of_executemany_counts_towards_the_limit(converting):
    with pytest.raises(sqlite3.DataError, match="MAX_PARAMETER_BYTES"):
        converting.db.executemany("INSERT INTO entry (value) VALUES (?)", [(bytes(400),)] * 3)


def test_remedies_for_too_many_parameters_work(converting):
    for _ in range(3):
        converting.store(900)
    assert converting.db.execute("UPDATE entry SET value = value || value").rowcount == 3


def test_earlier_cluster_version_has_no_limit_on_parameters(converting):
    converting.clock.octopii_environment.cluster_version = 9
    converting.store_each([400, 400, 400])
    assert len(converting.keys()) == 4


def test_cursors_behave_as_those_of_sqlite3(db):
    """Each way to fetch advances the same cursor."""
    file = sqlite3.connect(":memory:")
    file.executescript(Ledger.schema[0])
    assert uses_of(db) == uses_of(file)
    file.close()


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        (None, None),
        (True, 1),
        (-(2**63), -(2**63)),
        (Size.LARGE, 3),
        (math.inf, math.inf),
        (Colour.RED, "red"),
        ("a\0b", "a\0b"),
        (bytearray(b"x"), b"x"),
        pytest.param(memoryview(b"x"), b"x", id="memoryview"),
    ],
    ids=repr,
)
def test_parameter_of_the_five_types_is_stored(db, given, stored):
    """A subclass counts as its base."""
    (found,) = db.execute("SELECT ?", (given,)).fetchone()
    assert (found, type(found)) == (stored, type(stored))


@pytest.mark.parametrize("value", [Decimal(1), datetime(2027, 1, 4), [1], 2**63, -(2**63) - 1, math.nan], ids=repr)
def test_other_parameter_is_refused(db, value):
    """SQLite would store something else, or compare it wrongly."""
    with pytest.raises(sqlite3.ProgrammingError, match=r"cannot be a parameter.*pass "):
        db.execute("SELECT ?", (value,))


def test_mapping_may_have_other_items(db):
    """A program can pass the attributes of a record."""
    values = {"a": 1, "b": 2, "c": 3, "größe": 4, "d": object()}
    assert db.execute("SELECT :a, @b, $c, :größe, ':d'", values).fetchone() == (1, 2, 3, 4, ":d")


@pytest.mark.parametrize("parameters", [5, {5}, (), (1, 2), "ab", {"b": 1}, None], ids=repr)
def test_wrong_parameters_raise_programming_error(db, parameters):
    """That is what `sqlite3` does."""
    with pytest.raises(sqlite3.ProgrammingError):
        db.execute("SELECT :a", parameters)


@pytest.mark.parametrize(
    "habit",
    [
        lambda db: db.commit(),
        lambda db: db.rollback(),
        lambda db: db.__enter__(),
        *(lambda db, text=text: db.execute(text) for text in ("BEGIN", "commit", "END", "ROLLBACK", "SAVEPOINT a")),
    ],
)
def test_control_of_the_transaction_names_the_remedy(db, habit):
    """A command is one transaction."""
    with pytest.raises(sqlite3.NotSupportedError, match="commits by returning, and rolls back by raising"):
        habit(db)


def test_row_factory_names_the_remedy(db):
    """On a cursor, it would otherwise have no effect."""
    for target in (db, db.execute("SELECT 1")):
        with pytest.raises(AttributeError, match="rows are tuples, so unpack them"):
            target.row_factory = sqlite3.Row


def test_remedy_of_row_factory_gives_dicts(db):
    cursor = db.execute("SELECT 1 AS a")
    with pytest.raises(AttributeError, match="for dicts") as raised:
        cursor.row_factory = sqlite3.Row
    expression = str(raised.value).partition("for dicts, use ")[2]
    assert eval(expression, {"cursor": cursor, "row": cursor.fetchone()}) == {"a": 1}


class Mistaken(Ledger):
    @command
    def set_factory(self) -> None:
        self.db.row_factory = sqlite3.Row

    @command
    def return_cursor(self) -> list[tuple[int]]:
        return self.db.execute("SELECT 1")

    @command
    def store_version(self) -> None:
        self.db.execute("INSERT INTO entry (value) VALUES (sqlite_version())")

    @query
    def version(self) -> str:
        return self.db.execute("SELECT sqlite_version()").fetchone()[0]


@pytest.mark.parametrize(
    ("method", "earlier", "remedy"),
    [
        ("set_factory", "for row in cursor]$", "cursor.description"),
        ("return_cursor", "another type is declared$", "fetchall"),
        ("store_version", "autocommit mode$", "read it in a @query"),
    ],
)
def test_new_remedy_waits_for_its_cluster_version(method, earlier, remedy):
    """A command may store the text of an error."""
    for cluster_version, text in ((9, earlier), (10, remedy)):
        ledger = Mistaken()
        ledger.clock.octopii_environment.cluster_version = cluster_version
        with pytest.raises((AttributeError, TypeError, sqlite3.Error), match=text):
            getattr(ledger, method)()


def test_query_can_read_what_differs_between_members():
    assert Mistaken().version().startswith("3.")


@pytest.mark.parametrize(
    ("statement", "remedy"),
    [
        ("CREATE TABLE x (a)", "append a script"),
        ("/* */ drop table entry", "append a script"),
        ("PRAGMA foreign_keys = ON", "leave out PRAGMA"),
        ("EXPLAIN QUERY PLAN SELECT 1", "octopii sql"),
        ("SELCT 1", "correct the statement"),
        ("", "correct the statement"),
    ],
)
def test_statement_that_is_not_about_rows_is_refused(db, statement, remedy):
    """The message names the remedy."""
    with pytest.raises(sqlite3.NotSupportedError, match=remedy):
        db.execute(statement)


def test_second_statement_in_one_text_is_refused(db):
    """Neither of them runs."""
    with pytest.raises(sqlite3.ProgrammingError, match="one statement"):
        db.execute("INSERT INTO entry VALUES (1, 1); COMMIT")
    assert db.execute("SELECT * FROM entry").fetchall() == []


def test_generator_of_executemany_sees_the_rows_before_it(db):
    """It may number them."""
    numbers = (db.execute("SELECT count(*) + 1 FROM entry").fetchone() for _ in range(3))
    assert db.executemany("INSERT INTO entry (value) VALUES (?)", numbers).rowcount == 3
    assert db.execute("SELECT value FROM entry").fetchall() == [(1,), (2,), (3,)]


def test_other_method_of_a_connection_names_those_that_exist(db):
    """Many programs begin with `cursor()`."""
    with pytest.raises(AttributeError, match=r"has no cursor: call its execute\(\)"):
        db.cursor()


@pytest.mark.parametrize("text", ["*id", "*reads", "*  ID"])
@pytest.mark.parametrize("column", ["snippet(words, 0, '', '', '', 1)", "highlight(words, 0, '', '')", "rank"])
def test_special_search_has_the_same_outcome_after_a_restart(column, text):
    """A command may store the text of the error."""

    def search(ledger):
        try:
            return ledger.db.execute(f"SELECT {column} FROM words(?)", (text,)).fetchall()
        except sqlite3.OperationalError as error:
            return str(error)

    cls = variant("CREATE VIRTUAL TABLE words USING fts5(body); INSERT INTO words VALUES ('a')")
    running = cls()
    for _ in range(3):
        running.db.execute("SELECT * FROM words(?)", ("a",))
    assert search(running) == search(migrate_state(cls(), running))


def test_executemany_refuses_a_select(db):
    """Its rows would be lost."""
    with pytest.raises(sqlite3.ProgrammingError, match="execute"):
        db.executemany("SELECT ?", [(1,), (2,)])


def test_result_above_the_limit_is_an_error(monkeypatch):
    """It is one in commands and queries alike, and no rows are dropped in silence."""
    monkeypatch.setattr(pages, "MAX_RESULT_BYTES", 1000)
    ledger = Ledger()
    for run in (ledger.select, ledger.db.execute):
        with pytest.raises(sqlite3.DataError, match="read it in parts"):
            run("SELECT zeroblob(2000)")


@pytest.mark.parametrize(
    ("statement", "value"),
    [
        ("SELECT ?", "\ud800"),
        ("SELECT ?", 10**30),
        ("SELECT ?", "x" * 9_000_000),
        ("SELECT zeroblob(?)", 10**12),
        ("SELECT CAST(? AS TEXT)", b"\xff"),
        ("SELECT * FROM words WHERE words MATCH ?", '"open'),
        ("SELECT * FROM words WHERE words MATCH ?", "nowhere:a"),
        ("SELECT * FROM words WHERE words MATCH ?", "*unknown"),
        ("SELECT sum(column1) FROM (VALUES (?), (1))", 2**63 - 1),
        ("SELECT abs(?)", -(2**63)),
        ("SELECT 1 LIMIT ?", "many"),
        ("SELECT json_extract(?, '$.a')", "{"),
        ("SELECT 'a' REGEXP ?", "("),
        ("SELECT 'a' LIKE ?", "%" * 60_000),
        ("SELECT datetime('now', ?)", "localtime"),
        ("INSERT INTO entry VALUES (?, 0)", 2**63 - 1),
        ("INSERT INTO entry VALUES (?, 0)", "text"),
    ],
    ids=lambda value: ascii(value)[:40],
)
def test_bad_input_fails_only_its_command(statement, value):
    """No node halts, and the earlier rows of the command are undone."""

    class Searching(variant("CREATE VIRTUAL TABLE words USING fts5(body); INSERT INTO words VALUES ('a')")):
        @command
        def run(self) -> None:
            self.add(1)
            self.db.execute(statement, (value,))

    ledger = Searching()
    with pytest.raises((sqlite3.Error, UnicodeEncodeError)) as raised:
        ledger.run()
    assert not is_local_error(raised.value)
    assert ledger.add(2) == 1
