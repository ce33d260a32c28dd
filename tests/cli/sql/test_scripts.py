"""Scripts are read as people save them, and an error names its place."""

import io
from pathlib import Path

import pytest

from octopii.cli.exit_codes import EXIT_REJECTED, EXIT_USAGE
from octopii.cli.sql import runner, script
from octopii.cli.sql.script import Piece, ScriptParser, read_lines
from octopii.errors import ConfigError
from octopii.sql import Connection
from tests.cli.processes import one_line
from tests.cli.sql.databases import Shell


def parse(data: bytes) -> list[Piece]:
    """Return the pieces of a file."""
    return list(ScriptParser("a.sql").parse(read_lines(io.BytesIO(data), "a.sql")))


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends(end: str) -> None:
    """Each line end ends a comment and a dot command, and stays as it is within quotes."""
    text = f".mode csv{end}-- it's a comment{end}SELECT 'é😀{end}.b';{end}/*{end}.no */{end}.tables{end}SELECT 2"
    expected = [(".mode csv", 1), (f"SELECT 'é😀{end}.b';", 4), (".tables", 7), ("SELECT 2", 8)]
    for encoding in ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"):
        assert parse(f"\ufeff{text}".encode(encoding)) == expected
        assert parse(text.encode(encoding)) == expected


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("SELECT 1;\nSELECT 'é';".encode("cp1252"), "a.sql, line 2, column 9: the text is not UTF-8"),
        ("SELECT 1;\nSELECT '\ud800';".encode("utf-16", "surrogatepass"), "line 2, column 9"),
        ("SELECT 1;\nSELECT 2;".encode("utf-16")[:-1], "line 2, column 9: .* cut off; save the script as UTF-8"),
        (b"SELECT 'a\0';", "line 1, column 10: SQL cannot contain the character NUL"),
        (b"SQLite format 3\0\x10", "load it with .restore"),
        (b"SELECT 1;\nSELECT 'open\n" + b"SELECT 2;\n" * 20, "line 2: the line or statement has more than 100 "),
        (b"SELECT " + b"1" * 200, "line 1: the line or statement has more than 100 "),
    ],
)
def test_what_is_no_script_is_refused(data: bytes, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error has the place and the remedy."""
    monkeypatch.setattr(script, "MAX_PENDING_CHARACTERS", 100)
    with pytest.raises(ConfigError, match=message):
        parse(data)
    assert len(parse(b"SELECT 1; SELECT\n" + b"2; SELECT\n" * 50 + b"3")) == 52


def test_scripts_may_be_joined_with_their_byte_order_marks() -> None:
    """The second mark does not hide a dot command."""
    for encoding in ("utf-8-sig", "utf-16", "utf-32"):
        assert parse(".tables\n".encode(encoding) * 2) == [(".tables", 1), (".tables", 2)]


def test_errors_name_their_line(shell: Shell, tmp_path: Path) -> None:
    """That is the line of a syntax error, or else the first one of the statement; also among merged INSERTs."""
    shell.output("CREATE TABLE t (x UNIQUE)")
    inserts = "".join(f"INSERT INTO t VALUES({number});\r\n" for number in (1, 2, 1, 3, 4))
    for text, message in (
        ("-- é\nSELECT 'éééééééééé',\n2,\n3 4,\n5;", 'line 4: near "4": syntax error'),
        ("\n/* a\nb */ SELECT x\nFROM missing\n", "line 3: no such table: missing"),
        (f"BEGIN;\r\n{inserts}COMMIT;", "line 4: UNIQUE constraint failed: t.x"),
    ):
        (tmp_path / "a.sql").write_bytes(text.encode("utf-16"))
        ran = shell.run(".read a.sql")
        assert (ran.returncode, one_line(ran)) == (EXIT_REJECTED, f"octopii: a.sql, {message}")
    assert one_line(shell.run("nonsense")) == 'octopii: near "nonsense": syntax error'
    assert shell.run(data=b"SELECT '\xe9'").returncode == EXIT_USAGE
    (tmp_path / "a.sql").write_text(".read a.sql")
    assert "read itself" in one_line(shell.run(".read a.sql"))
    assert shell.output("SELECT count(*) FROM t") == "0\n"


def test_a_dump_that_is_cut_off_is_an_error(shell: Shell) -> None:
    """Nothing of it is loaded. A transaction that only reads needs no end."""
    shell.output("CREATE TABLE t (x)")
    for write in (b"INSERT INTO t VALUES (1);", b"WITH a AS (SELECT 1) INSERT INTO t SELECT * FROM a;"):
        assert "ends within a transaction" in one_line(shell.run(data=b"BEGIN;\n" + write))
    assert shell.output("BEGIN; WITH a AS (SELECT 1) SELECT count(*) FROM t;") == "0\n"


def test_inserts_are_merged_without_a_trace(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hundred need few calls, each of limited size. Those that read the database still see the ones before them."""
    sent, execute = [], Connection.execute
    monkeypatch.setattr(runner, "BATCH_BYTES", 1000)
    monkeypatch.setattr(Connection, "execute", lambda *words: sent.append(words[1]) or execute(*words))
    constants = "INSERT INTO t VALUES('a');" * 100
    counts = "INSERT INTO t VALUES((SELECT count(*) FROM t));" * 3
    text = f"CREATE TABLE t (x); BEGIN; {constants} SELECT changes(), last_insert_rowid(); {counts} COMMIT;"
    assert shell.output(f"{text} SELECT x FROM t WHERE rowid > 99") == "1|100\na\n100\n101\n102\n"
    assert [sql.count("'a'") for sql in sent if "'a'" in sql] == [38, 38, 23, 1]
