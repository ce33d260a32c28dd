"""Values of one host or connection are refused where they would reach a result, and so are surplus parameters."""

import sqlite3
from contextlib import suppress

import pytest

from octopii import command, sql
from octopii.sql.messages import Failure, Result, Statement
from octopii.testing import ManualClock
from octopii.version import HOST_VALUES_VERSION, SURPLUS_PARAMETERS_VERSION
from tests.sql.member import Member

SCHEMA = ["CREATE TABLE plain (plain)", "CREATE VIRTUAL TABLE docs USING fts5(body, locale=1)"]

REFUSED = [
    *(
        Statement("SELECT datetime('now', ?)", [[modifier]])
        for modifier in ("localtime\0", "UTC\0 and more", b"localtime", b"LocalTime\0\xff", b"utc")
    ),
    Statement("SELECT date('now', :नाम)", [{"नाम": "localtime"}]),
    Statement("SELECT date('now', #zone)", [["localtime"]]),
    Statement("SELECT fts5_locale('de', 'a')"),
    Statement("SELECT hex(\"FTS5_locale\"('de', body)) FROM docs"),
    Statement("INSERT INTO plain VALUES (fts5_locale('de', 'a'))"),
    Statement("INSERT INTO docs VALUES (fts5_locale('de', 'a')) RETURNING body"),
    Statement("CREATE TABLE other (a DEFAULT (fts5_locale('de', 'a')))"),
    Statement("SELECT docs FROM docs"),
    Statement("SELECT docs AS reads FROM docs('*reads')"),
]


@pytest.mark.parametrize("statement", REFUSED, ids=repr)
def test_a_value_that_differs_is_refused(statement):
    assert "refused" in Member(*SCHEMA).execute(statement).message


def test_earlier_entries_replay_without_these_refusals():
    member = Member(*SCHEMA)
    member.environment.cluster_version = HOST_VALUES_VERSION - 1
    assert all(isinstance(member.execute(statement), Result) for statement in REFUSED)


def test_an_index_of_the_same_transaction_is_checked():
    assert "refused" in Member().execute(SCHEMA[1], "SELECT docs FROM docs").message


@pytest.mark.parametrize(
    "statement",
    [
        Statement("SELECT datetime('now', ?), ?", [["localtimes", b"utc\0"]]),
        "SELECT plain, 'fts5_locale(' FROM plain",
        "INSERT OR REPLACE INTO main.docs (body) VALUES (fts5_locale('de', 'a'))",
        "UPDATE docs SET body = fts5_locale('de', 'b')",
        "SELECT fts5_get_locale(docs, 0), highlight(docs, 0, '<', '>') FROM docs(fts5_locale('de', 'a'))",
        "SELECT * FROM docs WHERE body MATCH fts5_locale('de', 'a') AND docs = fts5_locale('de', 'a')",
        "CREATE TRIGGER copy AFTER INSERT ON plain BEGIN INSERT INTO docs VALUES (fts5_locale('de', new.plain)); END",
        "CREATE VIEW content AS SELECT fts5_locale('de', plain) FROM plain",
    ],
)
def test_a_use_that_cannot_differ_runs(statement):
    assert isinstance(Member(*SCHEMA).execute(statement), Result)


class Tags(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE tag (name)",)

    @command
    def add(self, text: str, names: list[str] | dict[str, str]) -> int:
        with suppress(sqlite3.ProgrammingError):
            self.db.execute(text, names)
        return self.db.execute("SELECT count(*) FROM tag").fetchone()[0]


def test_a_known_statement_is_refused_once_the_version_is_active():
    tags, text = Tags(), "INSERT INTO tag VALUES (fts5_locale('de', ?))"
    tags.use_clock(clock := ManualClock())
    clock.octopii_environment.cluster_version = HOST_VALUES_VERSION - 1
    tags.add(text, ["a"])
    clock.octopii_environment.cluster_version = HOST_VALUES_VERSION
    with pytest.raises(sqlite3.Error, match="refused"):
        tags.add(text, ["a"])


@pytest.mark.parametrize("ending", ["; -- a note", "; /* a note */ ;", "; -- a note;", ""])
@pytest.mark.parametrize("earlier", [None, ["a"], {"name": "a", "unused": "b"}])
def test_a_surplus_parameter_leaves_no_row(ending, earlier):
    tags, text = Tags(), f"INSERT INTO tag VALUES (:name){ending}"
    rows = 0 if earlier is None else tags.add(text, earlier)  # the statement is known after that
    assert tags.add(text, ["a", "b"]) == rows == (earlier is not None)


@pytest.mark.parametrize(
    ("version", "rows"), [(SURPLUS_PARAMETERS_VERSION - 1, ["a", "b"]), (SURPLUS_PARAMETERS_VERSION, ["a"])]
)
def test_only_the_sets_before_a_surplus_stay(version, rows):
    member = Member(*SCHEMA)
    member.environment.cluster_version = version
    assert isinstance(member.begin("INSERT INTO plain SELECT 1 WHERE 0"), Result)
    writer = member.state_machine._octopii_file.writer
    assert isinstance(writer.run(Statement("INSERT INTO plain VALUES (?); --", [["a"], ["b", "c"], ["d"]])), Failure)
    assert [name for (name,) in writer.run(Statement("SELECT * FROM plain")).rows] == rows
