"""`octopii sql` with a real cluster."""

import io
import os
import sqlite3
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from octopii import BlockingClient
from octopii.cli.app import app
from octopii.cli.exit_codes import EXIT_REJECTED
from octopii.cli.sql import shell as prompt
from octopii.sql import SqliteStateMachine, connect
from octopii.testing.cluster import LocalCluster
from tests.cli.sql.databases import Shell
from tests.support.processes import OCTOPII

DUMP = """PRAGMA foreign_keys=OFF;
BEGIN TRANSACTION;
CREATE TABLE job (id INTEGER PRIMARY KEY, name TEXT);
CREATE TABLE run (job INTEGER REFERENCES job(id), note TEXT);
INSERT INTO run VALUES(2,'semicolon; and
newline');
INSERT INTO job VALUES(1,'a');
INSERT INTO job VALUES(2,NULL);
COMMIT;
"""


def test_the_shell_for_sql(octopii_cluster: Callable[..., LocalCluster], tmp_path: Path) -> None:
    """A dump of sqlite3 goes in; rows, the schema, a dump and an SQLite file come out. An error ends a script."""
    address = octopii_cluster(SqliteStateMachine, nodes=1).addresses[1]

    def run(*arguments: str, text: str = "") -> tuple[int, str, str]:
        ran = CliRunner().invoke(app, ["sql", "--cluster", address, *arguments], input=text)
        return ran.exit_code, ran.stdout, ran.stderr

    assert run(text=DUMP) == (0, "", "")
    copy = tmp_path / "copy.db"
    script = f"SELECT * FROM job;\n.mode csv\nSELECT id, name\nFROM job;\n.tables\n.schema job\n.backup {copy}\n.dump\n"
    code, out, error = run(text=script)
    assert (code, error) == (0, "")
    assert out.startswith(
        "1|a\n2|\nid,name\n1,a\n2,\njob\nrun\nCREATE TABLE job (id INTEGER PRIMARY KEY, name TEXT);\n"
    )
    assert "INSERT INTO job VALUES(1,'a');" in out
    with closing(sqlite3.connect(copy)) as backup:
        assert backup.execute("SELECT note FROM run").fetchall() == [("semicolon; and\nnewline",)]
    assert copy.stat().st_mode & 0o777 == 0o600
    assert run("--json", "SELECT * FROM job WHERE id = 1")[1] == '{"id": 1, "name": "a"}\n'
    assert run(text="BEGIN; DELETE FROM run;\nnonsense;\nCOMMIT;") == (
        EXIT_REJECTED,
        "",
        'octopii: line 2: near "nonsense": syntax error\n',
    )
    assert run("SELECT count(*) FROM run")[1] == "1\n"
    assert run(text="\n-- a comment\n.tables\n") == (0, "job\nrun\n", "")
    dump = run(".dump")[1]
    assert run("DROP TABLE run; DROP TABLE job") == run(text=dump) == (0, "", "")
    assert run("SELECT note FROM run")[1] == "semicolon; and\nnewline\n"


def test_the_shell_in_a_terminal(octopii_cluster: Callable[..., LocalCluster], tmp_path: Path) -> None:
    """Errors do not end the shell, and its lines are kept for the next time."""
    address = octopii_cluster(SqliteStateMachine, nodes=1).addresses[1]
    keyboard, terminal = os.openpty()
    command = [str(OCTOPII), "sql", "--cluster", address]
    environment = {**os.environ, "HOME": str(tmp_path), "TERM": "dumb"}
    with subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment) as shell:
        os.close(terminal)
        try:
            screen = b""
            for number, line in enumerate(("nonsense;", f".backup {tmp_path}", "SELECT 111", "* 111;", ".quit")):
                while screen.count(b"> ") <= number:
                    screen += os.read(keyboard, 4096)
                os.write(keyboard, f"{line}\n".encode())
            assert shell.wait() == 0
        finally:
            os.close(keyboard)
    assert all(text in screen for text in (b"syntax error", b"already exists", b"12321")), screen
    assert "nonsense;" in (tmp_path / ".octopii_sql_history").read_text()


def type_lines(shell: Shell, monkeypatch: pytest.MonkeyPatch, home: Path, *lines: str) -> None:
    """Type into the prompt, and end with Ctrl-D."""
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(lines)))
    with (
        BlockingClient(shell.address) as client,
        closing(connect(client, transactions="locking", autocommit=True)) as db,
    ):
        prompt.Shell(client, db, "list", None).interact()


def test_ctrl_c_ends_only_the_statement(shell: Shell, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def interrupt(*_arguments: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(prompt, "print_rows", interrupt)
    type_lines(shell, monkeypatch, tmp_path, "SELECT 1; CREATE TABLE skipped (x);", "CREATE TABLE later (x);")
    monkeypatch.undo()
    assert shell.output(".tables") == "later\n"


@pytest.mark.parametrize(("last", "warns"), [("", True), (".quit", True), ("COMMIT;", False)])
def test_leaving_says_that_changes_are_dropped(shell, monkeypatch, tmp_path, capsys, last, warns):
    type_lines(shell, monkeypatch, tmp_path, "BEGIN;", "CREATE TABLE job (x);", last)
    assert ("its changes are dropped" in capsys.readouterr().err) == warns
