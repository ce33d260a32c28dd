"""The manual's recipes for search texts, scripts, backfills and erased words do what they say."""

import contextlib
from unittest.mock import Mock

import pytest

from octopii import CallTimeout, sql
from octopii.cli.backup import download_snapshot, new_file
from octopii.cli.sql.backup import save_database
from octopii.testing import migrate_state
from tests.manual.documents import blocks


def recipe(page, language, words, without="\0", file=__file__):
    (text,) = [text for text in blocks(f"docs/{page}.md", language) if words in text]
    text = "\n".join(line for line in text.splitlines() if without not in line)
    exec(text, names := {"__name__": __name__, "__file__": file})
    return names


@pytest.fixture
def articles():
    articles = recipe("tables", "python", "def search_text")["Articles"]()
    articles.db.executemany("INSERT INTO search VALUES (?)", [("the fox " * 2000,), ('a well-known "dog"',)])
    return articles


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("well-known", [2]),
        ('"dog', [2]),
        ("dog\0known", [2]),
        ("\0", []),
        ("", []),
        ("*id", []),
        ("fox OR dog", []),
        pytest.param("the " * 2000 + "fox", [1], id="repeated"),
        pytest.param("the " * 2000 + "dog", [], id="a word after the repeated one"),
        pytest.param(" ".join("the" + "!" * number for number in range(2000)), [1], id="spellings"),
    ],
)
def test_a_caller_can_search_for_any_text(articles, text, found):
    assert articles.find(text) == found


def test_scripts_in_files_replace_a_table(tmp_path):
    """The second file is saved as Windows does it."""
    earlier = recipe("tables", "python", "def test_a_sale")["Shop"]()
    earlier.db.execute("INSERT INTO orders (customer, seat) VALUES ('Ann', 'A1')")
    (replacement,) = blocks("docs/tables.md", "sql")
    folder = tmp_path / "migrations"
    folder.mkdir()
    (folder / "001_orders.sql").write_text(earlier.schema[0], encoding="utf-8")
    (folder / "002_any_case.sql").write_text(replacement, encoding="utf-8-sig", newline="\r\n")

    later = recipe("tables", "python", "MIGRATIONS", file=tmp_path / "shop.py")["Shop"]
    shop = migrate_state(later(), earlier)
    found = shop.db.execute("SELECT seat FROM orders INDEXED BY orders_by_customer WHERE customer = 'ann'")
    assert found.fetchall() == [("A1",)]


def test_a_backfill_resumes_and_covers_the_rows_that_are_written_meanwhile():
    """The first batch is applied, but its caller gets a timeout."""
    names = recipe("tables", "python", "def backfill")

    class Shop(sql.ReplicatedWithTables):
        schema = names["Shop"].schema[:1]

    earlier = Shop()
    earlier.db.executemany("INSERT INTO orders VALUES (?, 'A1')", [(3 * number + 1,) for number in range(2500)])
    shop, filled = migrate_state(names["Shop"](), earlier), []

    def call(method):
        result = getattr(shop, method.__name__)()
        filled.append(shop.db.execute("SELECT count(*) FROM orders WHERE section = 'A'").fetchone()[0])
        shop.buy("B2")
        if len(filled) == 1:
            raise CallTimeout("late")
        return result

    with pytest.raises(CallTimeout):
        names["backfill"](Mock(call=call))
    names["backfill"](Mock(call=call))
    assert filled == [1000, 2000, 2500]
    sections = shop.db.execute("SELECT section, count(*) FROM orders GROUP BY 1").fetchall()
    assert sections == [("A", 2500), ("B", 3)]


# FTS5 stores only the end of a word that begins like the previous one, so it is the end that has to be unique.
WORDS = [f"customer{number:05}x{number:05}" for number in range(3000)]
ERASED = WORDS[::15]


@contextlib.contextmanager
def filled_index(octopii_cluster, script, commits):
    """Yield a client and a connection to an index from which the `ERASED` words were deleted."""

    class Memos(sql.ReplicatedWithTables):
        schema = (script,)

    client = octopii_cluster(Memos, nodes=1).client
    with contextlib.closing(sql.connect(client, autocommit=True)) as db:
        insert = "INSERT INTO search (rowid, body) SELECT key + ?, 'rent ' || value FROM json_each(?)"
        size = len(WORDS) // commits
        for start in range(0, len(WORDS), size):
            db.execute(insert, (start, str(WORDS[start : start + size]).replace("'", '"')))
        db.execute("DELETE FROM search WHERE rowid % 15 = 0")
        yield client, db


def saved_words(client, directory):
    """Return the erased words that are in a snapshot or in an SQLite backup."""
    directory.mkdir()
    with new_file(directory / "snapshot") as file:
        download_snapshot(client, file, with_header=True)
    save_database(client, directory / "copy.db", None)
    data = (directory / "snapshot").read_bytes() + (directory / "copy.db").read_bytes()
    return [word for word in ERASED if word[-6:].encode() in data]


@pytest.mark.slow
def test_a_new_index_keeps_no_deleted_word(octopii_cluster, tmp_path):
    (script,) = blocks("docs/data.md", "sql")
    with filled_index(octopii_cluster, script, 3) as (client, db):
        assert saved_words(client, tmp_path / "after") == []
        assert db.execute("SELECT count(*) FROM search('rent')").fetchone() == (len(WORDS) - len(ERASED),)


@pytest.mark.slow
@pytest.mark.parametrize("commits", [1, 3])
@pytest.mark.parametrize("options", ["", ", content='', contentless_delete=1"])
def test_an_existing_index_is_purged(octopii_cluster, tmp_path, options, commits):
    """With tiny pages, the merge takes several steps."""
    script = f"""CREATE VIRTUAL TABLE search USING fts5(body{options});
        INSERT INTO search (search, rank) VALUES ('pgsz', 200)"""
    with filled_index(octopii_cluster, script, commits) as (client, db):
        assert saved_words(client, tmp_path / "before")
        names = recipe("data", "py", "def purge", "secure-delete") if options else recipe("data", "py", "def purge")
        names["purge"](db)
        assert saved_words(client, tmp_path / "after") == []
        assert db.execute("SELECT count(*) FROM search('rent')").fetchone() == (len(WORDS) - len(ERASED),)
