"""Databases go into a cluster and out of it unchanged: as files, and as dumps of several programs."""

import contextlib
import io
import shutil
import sqlite3
import subprocess
from pathlib import Path

import apsw
import apsw.shell
import pytest

from octopii.cli.exit_codes import EXIT_FAILED, EXIT_REJECTED
from octopii.cli.sql import steps
from octopii.sql import Connection, connect
from tests.cli.processes import one_line
from tests.cli.screen import on_terminal
from tests.cli.sql.databases import PLAIN, SEARCHES, VALUES, VIRTUAL, Shell, create, describe

EVERYTHING = f"""{PLAIN}{VIRTUAL} INSERT INTO run VALUES (1, CAST(x'41ff' AS TEXT)), (1, 'after it');
    ANALYZE; PRAGMA user_version = 7; PRAGMA application_id = -8;"""

# The other programs keep no row ids that are not a column.
NUMBERED = """CREATE TABLE job (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, shown INT);
    INSERT INTO job VALUES (1, 'red' || char(13, 10) || 'fox', 1), (2, 'hidden fox', 0), (5, 'dog', 1), (6, '', 0);
    DELETE FROM job WHERE id = 6;
    CREATE TABLE 'alike_data'(id INTEGER PRIMARY KEY, block BLOB); INSERT INTO alike_data VALUES (1, x'01');
    CREATE TABLE 'indexed_data'(id INTEGER PRIMARY KEY, block BLOB); INSERT INTO indexed_data VALUES (1, x'01');
    CREATE INDEX alike ON indexed_data (block);"""


def test_a_file_and_its_dump_keep_everything(shell: Shell, tmp_path: Path) -> None:
    """Values, types, row ids, counters, settings and search results survive `.restore`, `.dump` and `.read`."""
    expected = describe(create(tmp_path / "old.db", EVERYTHING, VALUES), SEARCHES)
    assert shell.output("PRAGMA foreign_keys=ON;\n.restore old.db\nPRAGMA foreign_keys") == "1\n"
    assert shell.describe(SEARCHES) == expected
    dump = shell.output(".dump")
    assert dump.replace("\n", "").replace("\ufeff", "").isprintable()
    assert describe(create(tmp_path / "plain.db", dump), SEARCHES) == expected
    (tmp_path / "dump.sql").write_bytes(dump.encode())
    shell.output("DELETE FROM run; PRAGMA user_version = 1;\n.read dump.sql")
    assert shell.describe(SEARCHES) == expected


def test_a_dump_of_some_tables(shell: Shell, tmp_path: Path) -> None:
    """Names are patterns of LIKE. A table brings its triggers, and a pattern without a match gets a warning."""
    create(tmp_path / "old.db", PLAIN)
    dump = shell.output('.restore old.db\n.dump "order by" JO%')
    names = set(describe(create(tmp_path / "part.db", dump))["schema"])
    assert {name for name in names if not name.startswith("sqlite_")} == {"job", "noted", "order by"}
    assert b"no table or view matches jbo" in shell.run(".dump jbo").stderr
    assert "sqlitely\n" in shell.output(".tables")


def test_a_dump_deletes_no_rows_of_other_tables(shell: Shell) -> None:
    """It drops its tables while foreign keys are off, and turns them on again."""
    shell.output("CREATE TABLE a (id PRIMARY KEY); CREATE TABLE b (a REFERENCES a ON DELETE CASCADE)")
    dump = shell.output("INSERT INTO a VALUES (1); INSERT INTO b VALUES (1);\n.dump a")
    assert shell.output(f"PRAGMA foreign_keys=ON; {dump} SELECT * FROM b; PRAGMA foreign_keys") == "1\n1\n"


def dump_of_iterdump(path: Path) -> bytes:
    """Return the dump of Python's module."""
    with contextlib.closing(sqlite3.connect(path)) as db:
        dump = "\n".join(db.iterdump()).encode()
    if b"CREATE VIRTUAL TABLE" in dump and b"writable_schema" not in dump:
        pytest.skip("the dump of this Python has virtual tables in a form that SQLite cannot load")
    return dump


def dump_of_release_1_0(path: Path) -> bytes:
    """Return the dump of apsw's shell, which `.dump` of 1.0 printed."""
    with contextlib.closing(apsw.Connection(str(path))) as db:
        apsw.shell.Shell(stdout=(text := io.StringIO()), db=db).process_command(".dump")
    return text.getvalue().encode()


def dump_of_sqlite3(path: Path) -> bytes:
    """Return the dump of SQLite's shell. After VACUUM, it has shadow tables before their virtual tables."""
    if shutil.which("sqlite3") is None:
        pytest.skip("needs the program sqlite3")
    return subprocess.check_output(["sqlite3", path, "VACUUM", ".dump"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("dump", [dump_of_iterdump, dump_of_release_1_0, dump_of_sqlite3])
def test_dumps_of_other_programs(shell: Shell, tmp_path: Path, dump) -> None:
    """They write statistics and virtual tables in ways that a cluster refuses, and are loaded all the same."""
    path = create(tmp_path / "old.db", f"{NUMBERED}{VIRTUAL} ANALYZE;")
    shell.output(data=dump(path))
    found, expected = shell.describe(SEARCHES), describe(path, SEARCHES)
    assert found.pop("schema").keys() == expected.pop("schema").keys()
    assert found == expected


def test_a_dump_may_create_the_table_of_counters(shell: Shell) -> None:
    """Newer versions of `sqlite3` do so, also if the last table with AUTOINCREMENT was dropped."""
    shell.output(
        "BEGIN; PRAGMA writable_schema=ON; CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);"
        "DELETE FROM sqlite_sequence; PRAGMA writable_schema=OFF; COMMIT;"
    )
    assert shell.output("SELECT name FROM sqlite_schema") == "sqlite_sequence\n"


def test_a_dump_may_have_a_word_for_infinity(shell: Shell) -> None:
    """Some versions of `sqlite3` and `iterdump` write `Inf`, although SQLite does not read it."""
    shell.output("CREATE TABLE t (Inf, b, c); INSERT INTO t(Inf,b,c) VALUES(Inf,-Inf,'it''s Inf');")
    assert shell.output("SELECT * FROM t") == "inf|-inf|it's Inf\n"


def test_no_script_writes_the_schema_or_a_shadow_table(shell: Shell, tmp_path: Path) -> None:
    """`writable_schema` never reaches a node, and the bytes of a corrupt index stay in the shell."""
    script = "CREATE VIRTUAL TABLE t USING fts5 (x); INSERT INTO t VALUES ('fox');"
    dump = dump_of_iterdump(create(tmp_path / "old.db", f"{script} UPDATE t_data SET block = x'ffff' WHERE id > 10"))
    shell.output(data=dump)
    before = shell.describe("SELECT * FROM t ('fox')")
    assert before["searches"] == [("fox",)]
    for sql in (
        "UPDATE sqlite_schema SET rootpage = 1",
        "INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table','u','u',2,'CREATE TABLE u (x)')",
        "INSERT INTO t_data VALUES (99, x'ff')",
    ):
        assert "may not be modified" in one_line(shell.run(f"PRAGMA writable_schema=ON; {sql}"))
    assert shell.describe("SELECT * FROM t ('fox')") == before


def test_an_index_without_its_text_is_never_changed(shell: Shell, tmp_path: Path) -> None:
    """The stem of "agreed" has another stem. A cluster refuses to load such an index, and its dump keeps it."""
    script = "CREATE VIRTUAL TABLE t USING fts5 (x, content='', tokenize=porter); INSERT INTO t VALUES ('agreed');"
    create(tmp_path / "old.db", script)
    assert "table t stores no text" in one_line(shell.run(".restore old.db"))
    ran = shell.run(f"{script}\n.dump")
    assert b"only sqlite3 can load this dump" in ran.stderr
    copy = create(tmp_path / "copy.db", ran.stdout.decode())
    assert describe(copy, "SELECT rowid FROM t ('agreed')")["searches"] == [(1,)]


def test_restore_loses_no_table(shell: Shell, tmp_path: Path) -> None:
    """It needs `--replace` to drop tables, and a failure at its end leaves them as they were."""
    create(tmp_path / "new one.db", "CREATE TABLE new (x); INSERT INTO new VALUES (1)")
    create(tmp_path / "bad.db", f"CREATE TABLE a (x); CREATE TABLE b (x); INSERT INTO b (rowid) VALUES ({2**63 - 1})")
    (tmp_path / "text.db").write_text("CREATE TABLE a (x);" * 10)
    (tmp_path / "empty.db").touch()
    shell.output("CREATE VIRTUAL TABLE mine USING fts5 (x); CREATE VIEW v AS SELECT 1; PRAGMA user_version = 3")
    before = shell.describe()
    for command, code, text in (
        (".restore new one.db", EXIT_REJECTED, "would be lost (mine, "),
        (".restore --replace bad.db", EXIT_REJECTED, "table b: the row id"),
        (".restore --replace text.db", EXIT_REJECTED, "text.db: file is not a database"),
        (".restore --replace empty.db", EXIT_REJECTED, "empty.db is empty"),
        (".restore --replace missing.db", EXIT_FAILED, "No such file"),
        (".restore --replace", EXIT_REJECTED, "needs a file name"),
        ("BEGIN;\n.restore --replace new one.db", EXIT_REJECTED, "a transaction of its own"),
    ):
        ran = shell.run(command)
        assert (ran.returncode, text in one_line(ran)) == (code, True), ran
    assert shell.describe() == before
    shell.output(".restore --replace 'new one.db'")
    assert shell.describe() == describe(tmp_path / "new one.db")


def test_restore_sends_batches_and_shows_progress(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It reads what a running program has committed to its write-ahead log, in any encoding."""
    sizes, executemany = [], Connection.executemany
    monkeypatch.setattr(steps, "BATCH_BYTES", 1000)
    monkeypatch.setattr(Connection, "executemany", lambda *words: sizes.append(len(words[2])) or executemany(*words))
    monkeypatch.setenv("TERM", "xterm")
    with contextlib.closing(apsw.Connection(str(tmp_path / "old.db"))) as db:
        db.execute("PRAGMA encoding='UTF-16'; PRAGMA journal_mode=wal; CREATE TABLE t (x)").fetchall()
        db.executemany("INSERT INTO t VALUES (?)", [("é" * 91,)] * 25)
        screen = on_terminal("sql", "--cluster", shell.address, f".restore {tmp_path / 'old.db'}")
    assert sizes == [10, 10, 5]
    assert "25/25" in screen
    assert shell.output("SELECT count(*), x FROM t GROUP BY x") == f"25|{'é' * 91}\n"


@pytest.mark.integration
def test_a_database_above_the_size_of_a_command(shell: Shell, tmp_path: Path) -> None:
    """It has more rows than 1.0 allowed statements, and values near their limit. A late error loads nothing."""
    rows = """CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT); CREATE INDEX names ON t (name);
        WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 50000) INSERT INTO t SELECT i, hex(i * i) FROM n;"""
    foreign = dump_of_iterdump(create(tmp_path / "rows.db", rows))
    assert "line 50004: no such table" in one_line(shell.run(data=foreign.replace(b"COMMIT;", b"DROP TABLE u;")))
    assert shell.output(".tables") == ""
    shell.output(data=foreign)
    assert shell.describe() == describe(tmp_path / "rows.db")
    expected = describe(create(tmp_path / "old.db", rows, [b"\xff" * 8_000_000, "\r" * 5_000_000]))
    dump = shell.output(".restore --replace old.db\n.dump")
    assert shell.describe() == expected
    shell.output("DELETE FROM t; DELETE FROM value")
    shell.output(data=dump.encode())
    assert shell.describe() == expected


def test_a_backup_has_nothing_of_an_open_upload(shell: Shell, tmp_path: Path) -> None:
    """The file ends after its last page."""
    shell.output("CREATE TABLE t (x)")
    with contextlib.closing(connect(shell.address, transactions="locking")) as writer:
        writer.execute("INSERT INTO t VALUES (?)", (bytes(1 << 20),))
        writer.execute("INSERT INTO t VALUES (1)")
        assert shell.describe()["t"] == "[]"
    assert (tmp_path / "described.db").stat().st_size == 3 * 4096  # the schema, the map of pages, and the table
