"""A search is refused before FTS5 ranks or highlights a row that has too many hits."""

import sqlite3

import apsw
import pytest

from octopii.sql.engine import search_limit
from octopii.sql.engine.database import Database
from octopii.sql.engine.watch import Watch
from octopii.sql.functions import Function
from octopii.sql.messages import Failure, Read, Result, Statement
from octopii.sql.pages import ResultFiles
from octopii.version import SEARCH_LIMIT_VERSION
from tests.sql.member import Member
from tests.sql.tables.ledger import variant

DIFFERENT = [f"w{number}x" for number in range(2000)]
ARTICLE = "the fox " * 400 + " ".join(DIFFERENT)
REPEATED = "the " * 2000
TEN_TIMES = "the " * 10
SEARCHES = {
    "rank": "SELECT rowid FROM t WHERE t MATCH ? ORDER BY rank",
    "bm25": "SELECT BM25(t, 2.0) FROM t(?)",
    "highlight": "SELECT highlight(t, 0, '[', ']') FROM main.\"T\"(?)",
    "snippet": "SELECT snippet (t, 0, '[', ']', '', 5) FROM t WHERE t = ?",
}


def with_article(options=""):
    insert = f"INSERT INTO t (rowid, a) VALUES (1, 'fox'), (2, '{ARTICLE}')"
    return Member(f"CREATE VIRTUAL TABLE t USING fts5(a{options})", insert)


def read(member, sql, text):
    return member.query(Read(Statement(sql, [[text]])))


def assert_refused(reply):
    assert isinstance(reply, Failure)
    assert (reply.code, "leave out repeated words" in reply.message) == (apsw.SQLITE_ERROR, True)


@pytest.fixture
def low_limit(monkeypatch):
    """Return a search that exceeds the limit, and is quick nevertheless."""
    monkeypatch.setattr(search_limit, "MAX_RANK_WORK", 10 * 10 * 400 - 1)
    return TEN_TIMES


@pytest.mark.parametrize("function", SEARCHES)
def test_a_word_that_is_repeated_2000_times_is_refused(function):
    """The read is known by then, and so takes the short way."""
    member = with_article()
    assert read(member, SEARCHES[function], "the").rows
    assert_refused(read(member, SEARCHES[function], REPEATED))


@pytest.mark.parametrize("function", SEARCHES)
@pytest.mark.parametrize("operator", [" ", " OR "])
def test_2000_different_words_are_ranked(function, operator):
    assert len(read(with_article(), SEARCHES[function], operator.join(DIFFERENT)).rows) == 1


def test_a_search_without_a_rank_has_no_limit():
    assert read(with_article(), "SELECT rowid FROM t(?)", REPEATED).rows == [(2,)]


def test_the_limit_is_hits_times_phrases(low_limit, monkeypatch):
    member = with_article()
    assert_refused(read(member, SEARCHES["rank"], low_limit))
    monkeypatch.setattr(search_limit, "MAX_RANK_WORK", 10 * 10 * 400)
    assert read(member, SEARCHES["rank"], low_limit).rows == [(2,)]


def test_a_snippet_allows_fewer_hits():
    member = with_article()
    assert read(member, SEARCHES["highlight"], "the " * 30).rows
    assert_refused(read(member, SEARCHES["snippet"], "the " * 30))


@pytest.mark.parametrize(
    "text", ["the The THE tHe thé thè thê thë ţhe ţhé", "t* th* the* t* th* the* t* th* the* the", b"the " * 10]
)
def test_other_spellings_of_a_word_count_too(low_limit, text):
    assert_refused(read(with_article(), SEARCHES["rank"], text))


@pytest.mark.parametrize(
    "options", [", detail=column", ", detail=none", ", columnsize=0", ", content='', columnsize=0"]
)
def test_each_kind_of_index_is_checked(low_limit, options):
    assert_refused(read(with_article(options), SEARCHES["bm25"], low_limit))


def test_a_text_in_the_statement_is_checked(low_limit):
    assert_refused(with_article().read(f"SELECT rank FROM t('{low_limit}')"))


def test_a_long_text_need_not_be_a_search():
    sql = "SELECT rowid FROM t('fox') WHERE a != ? ORDER BY rank"
    assert len(read(with_article(), sql, "No, this is not a search: it has commas, and a colon.").rows) == 2


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT rowid FROM t('fox') WHERE a != ? ORDER BY rank",
        "SELECT ?, rank FROM t WHERE t MATCH 'fox'",
        "SELECT rank FROM t WHERE t MATCH lower('fox') AND a != ?",
        "SELECT rank FROM (SELECT rank, a FROM t WHERE t = 'fox') AS found JOIN (SELECT ? AS other)",
        "INSERT INTO t (a) SELECT ? FROM t('fox') ORDER BY rank LIMIT 1",
    ],
)
def test_only_the_search_text_is_searched_for(low_limit, sql):
    """FTS5 would take minutes to parse a document of many different words, and nothing could stop it."""
    ledger = variant(f"CREATE VIRTUAL TABLE t USING fts5(a); INSERT INTO t VALUES ('{ARTICLE}')")()
    cursor = ledger.db.execute(sql, [low_limit])
    assert cursor.fetchall() or cursor.rowcount == 1


@pytest.mark.parametrize(
    ("search", "parameters"),
    [
        ("t WHERE ? AND a MATCH trim(?, ' ') || ''", [1, TEN_TIMES]),
        ("t WHERE ?2 AND t == ?1", [TEN_TIMES, 1]),
        ("t WHERE ?2 AND t IN (?)", [0, 1, TEN_TIMES]),
        ("t WHERE :one AND :one AND match(:text, t)", [1, TEN_TIMES]),
        ("t AS found WHERE :one AND found.t IS (SELECT @text WHERE 1)", {"text": TEN_TIMES, "one": 1}),
    ],
)
def test_the_search_text_is_found_among_the_parameters(low_limit, search, parameters):
    assert_refused(with_article().query(Read(Statement(f"SELECT rank FROM {search}", [parameters]))))


def test_a_text_can_be_inserted_into_a_column_with_the_name_of_a_function(low_limit):
    member = Member("CREATE VIRTUAL TABLE t USING fts5(snippet)", f"INSERT INTO t VALUES ('{ARTICLE}')")
    reply = member.execute(Statement("INSERT INTO t (snippet) SELECT ?", [[low_limit]]))
    assert isinstance(reply, Result)


def test_a_transaction_is_refused_only_under_the_new_cluster_version(low_limit):
    member, statement = with_article(), Statement(SEARCHES["highlight"], [[low_limit]])
    member.environment.cluster_version = SEARCH_LIMIT_VERSION - 1
    assert member.execute(statement).rows
    assert_refused(read(member, SEARCHES["highlight"], low_limit))
    member.environment.cluster_version = SEARCH_LIMIT_VERSION
    assert_refused(member.execute(statement))


def test_a_class_gets_an_error_that_a_command_can_catch(low_limit):
    ledger = variant(f"CREATE VIRTUAL TABLE t USING fts5(a); INSERT INTO t VALUES ('{ARTICLE}')")()
    search = f"SELECT rank FROM t('{low_limit}')"
    with pytest.raises(sqlite3.OperationalError, match="MAX_RANK_WORK"):
        ledger.select(search)
    assert ledger.attempt(search, []) == "OperationalError"
    assert ledger.keys() == [100]


def test_a_row_that_the_statement_skips_cannot_fail_it():
    """The index still has a row that its content table has lost."""
    member = Member(
        "CREATE TABLE c (a)",
        "INSERT INTO c VALUES ('the'), ('the')",
        "CREATE VIRTUAL TABLE t USING fts5(a, content=c, columnsize=0)",
        "INSERT INTO t (t) VALUES ('rebuild')",
        "DELETE FROM c WHERE rowid = 2",
    )
    assert read(member, "SELECT rowid FROM t(?) WHERE rowid = 1 ORDER BY rank", "the " * 10).rows == [(1,)]


def test_a_statement_that_has_run_before_is_checked_again(low_limit):
    """Or only a member that has restarted would refuse it."""
    ledger = variant(f"CREATE VIRTUAL TABLE t USING fts5(a); INSERT INTO t VALUES ('{ARTICLE}')")()
    ledger.db.execute("SELECT rank FROM t(?)", ["fox"])
    with pytest.raises(sqlite3.OperationalError, match="MAX_RANK_WORK"):
        ledger.db.execute("SELECT rank FROM t(?)", [low_limit])


def test_a_search_with_many_rows_below_the_limit_stops_at_the_next_row(tmp_path):
    """It takes too few steps for the progress handler."""
    path, seen = str(tmp_path / "db"), []
    file = apsw.Connection(path)
    file.execute("CREATE VIRTUAL TABLE t USING fts5(a); INSERT INTO t VALUES ('the'), ('the'), ('the')")
    file.close()
    watch = Watch(ResultFiles(str(tmp_path)), None)
    deadline = Function("deadline", lambda rank: seen.append(rank) or watch.stop("late"), arguments=1)
    database = Database(path, read_only=True, is_replicated=False, functions=[deadline])
    database.begin(time=0, seed=0, counts_steps=False)
    database.watch = watch
    reply = database.run(Statement("SELECT max(deadline(rank)) FROM t(?)", [["the " * 20]]))
    database.close()
    assert (reply.code, len(seen)) == (apsw.SQLITE_INTERRUPT, 1)
