"""octopii sql: a shell for the replicated SQLite database, like `sqlite3`."""

import contextlib
import csv
import json
import os
import sqlite3
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TextIO

import typer
from rich.table import Table

from octopii.cli.backup import download_snapshot, new_file
from octopii.cli.common import Cluster, JsonOption, cluster_command, fail, table_console
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_REJECTED, exit_code_for
from octopii.client.client import BlockingClient
from octopii.errors import ConfigError, OctopiiError
from octopii.paths import resolve_path

if TYPE_CHECKING:
    from octopii.sql import Connection, Cursor

SQL_TIMEOUT = 60.0
"""Default timeout of a statement, or of one part of a backup, in seconds."""

HISTORY_FILE = "~/.octopii_sql_history"
HISTORY_LINES = 10_000

HELP = """\
.backup FILE      save the database as an SQLite file
.dump [TABLE]     print the database as SQL statements
.help             print this text
.mode MODE        print rows as a table, list, csv or json
.quit             leave; so does Ctrl-D
.read FILE        run the statements of a file
.schema [TABLE]   print the CREATE statements
.tables           print the names of tables and views
Everything else is SQL and ends with a semicolon. Without BEGIN, each statement is committed at once."""

_SQLITE_MAGIC = b"SQLite format 3\0"
_SCHEMA = """SELECT sql || ';' FROM sqlite_schema WHERE sql NOT NULL AND name NOT LIKE 'sqlite_%'
    AND (?1 IS NULL OR tbl_name = ?1 COLLATE NOCASE) ORDER BY rowid"""
_TABLES = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite_%' ORDER BY name"


@cluster_command(timeout=SQL_TIMEOUT)
def sql(
    cluster: Cluster,
    statements: Annotated[
        str | None, typer.Argument(metavar="[SQL]", help="Statements to run; without them, a shell.")
    ] = None,
    as_json: JsonOption = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print CSV with a line of column names.")] = False,
) -> None:
    """Run SQL on a cluster of SqliteStateMachine: one statement, a file, or a shell like sqlite3.

    The first error ends a file or a pipe, and drops what was not committed.

    \b
    Examples:
      octopii sql --cluster 127.0.0.1:5001 "SELECT * FROM job"
      octopii sql --cluster 127.0.0.1:5001 --csv ".read report.sql" > report.csv
      sqlite3 old.db .dump | octopii sql --cluster 127.0.0.1:5001
    """
    try:
        from octopii.sql import Error, connect
    except ModuleNotFoundError as error:
        raise ConfigError(str(error)) from None
    if as_json and as_csv:
        raise ConfigError("--json and --csv exclude each other")
    is_terminal = sys.stdin.isatty() and statements is None
    mode = "json" if as_json else "csv" if as_csv else "table" if sys.stdout.isatty() else "list"
    with cluster.connect() as client, contextlib.closing(connect(client, autocommit=True)) as db:
        shell = Shell(client, db, mode, cluster.timeout)
        try:
            if is_terminal:
                shell.interact()
            else:
                shell.run_lines(iter([statements]) if statements is not None else sys.stdin)
        except Error as error:
            fail(str(error), EXIT_REJECTED if error.__cause__ is None else exit_code_for(error.__cause__))
        except OSError as error:
            if isinstance(error, OctopiiError | BrokenPipeError):
                raise
            fail(str(error), EXIT_FAILED)


class Shell:
    """Runs statements and dot commands, and prints their rows."""

    def __init__(self, client: BlockingClient, db: "Connection", mode: str, timeout: float = SQL_TIMEOUT) -> None:
        self._client = client
        self._db = db
        self._mode = mode
        self._timeout = timeout

    def interact(self) -> None:
        """Read from the terminal until the end. Errors are printed."""
        print('Enter ".help" for help. Each statement ends with a semicolon.')
        with _history():
            text = ""
            while True:
                try:
                    text += input("   ...> " if text else "octopii> ") + "\n"
                except EOFError:
                    print()
                    return
                except KeyboardInterrupt:
                    print()
                    text = ""
                    continue
                if text.startswith(".") or sqlite3.complete_statement(text) or not text.strip():
                    try:
                        if not self.run(text.strip()):
                            return
                    except (sqlite3.Error, OSError, OctopiiError) as error:
                        print(f"Error: {error}", file=sys.stderr)
                    text = ""

    def run_lines(self, lines: Iterator[str] | TextIO) -> None:
        """Run a script, up to its first error."""
        from octopii.sql.tokens import first_word

        text = ""
        for line in lines:
            if line.startswith(".") and not first_word(text) and sqlite3.complete_statement(text + ";"):
                text = ""  # only empty lines and closed comments stand before this command
            text += line
            if (text.startswith(".") or sqlite3.complete_statement(text)) and text.strip():
                if not self.run(text.strip()):
                    return
                text = ""
        if text.strip():
            self.run(text.strip())

    def run(self, text: str) -> bool:
        """Run one dot command, or one or more statements. Returns False for `.quit`."""
        if text.startswith("."):
            name, _, argument = text.partition(" ")
            return self._run_command(name, argument.strip().strip("'\""))
        from octopii.sql.tokens import split_statements

        for statement in split_statements(text):
            self._print(self._db.execute(statement))
        return True

    def _run_command(self, name: str, argument: str) -> bool:
        if name in (".quit", ".exit"):
            return False
        if name == ".help":
            print(HELP)
        elif name == ".tables":
            for (table,) in self._db.execute(_TABLES):
                print(table)
        elif name == ".schema":
            for (statement,) in self._db.execute(_SCHEMA, (argument or None,)):
                print(statement)
        elif name == ".mode" and argument in ("table", "list", "csv", "json"):
            self._mode = argument
        elif name in (".read", ".backup") and not argument:
            raise sqlite3.ProgrammingError(f"{name} needs a file name")
        elif name == ".read":
            with open(resolve_path(argument), encoding="utf-8") as file:
                self.run_lines(file)
        elif name == ".backup":
            save_database(self._client, Path(resolve_path(argument)), self._timeout)
        elif name == ".dump":
            self._dump(argument)
        else:
            raise sqlite3.ProgrammingError(f"unknown command {name} {argument}".rstrip() + '; enter ".help" for help')
        return True

    def _dump(self, table: str) -> None:
        """Print the statements that SQLite's own shell prints for a copy of the database."""
        import apsw
        from apsw.shell import Shell as SqliteShell

        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "copy.db")
            save_database(self._client, path, self._timeout)
            copy = apsw.Connection(str(path))
            SqliteShell(stdout=sys.stdout, db=copy).process_command(  # type: ignore[no-untyped-call]
                f".dump {table}".rstrip()
            )
            copy.close()

    def _print(self, cursor: "Cursor") -> None:
        if cursor.description is None:
            return
        names = [column[0] for column in cursor.description]
        if self._mode == "json":
            for row in cursor:
                print(json.dumps(dict(zip(names, map(_json_value, row), strict=True)), ensure_ascii=False))
        elif self._mode == "csv":
            writer = csv.writer(sys.stdout, lineterminator="\n")
            writer.writerow(names)
            writer.writerows([_text(value) for value in row] for row in cursor)
        elif self._mode == "list":
            for row in cursor:
                print("|".join(map(_text, row)))
        else:
            table = Table(*names)
            for row in cursor:
                table.add_row(*map(_text, row))
            table_console().print(table)


def _text(value: Any) -> str:
    if value is None:
        return ""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def _json_value(value: Any) -> Any:
    return value.hex() if isinstance(value, bytes) else value


@contextlib.contextmanager
def _history() -> Iterator[None]:
    """Edit lines, and keep them for the next time."""
    try:
        import readline
    except ImportError:  # some builds of Python have none
        yield
        return
    path = os.path.expanduser(HISTORY_FILE)
    with contextlib.suppress(OSError):
        readline.read_history_file(path)
    readline.set_history_length(HISTORY_LINES)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            readline.write_history_file(path)


def save_database(client: BlockingClient, path: Path, timeout: float = SQL_TIMEOUT) -> None:
    """Save the present database as an SQLite file. Raises `ConfigError` if the file exists, and `OSError`."""
    with new_file(path) as file:
        file.truncate(download_snapshot(client, file, timeout, with_header=False).state_size)
        if file.read_at(len(_SQLITE_MAGIC), 0) not in (_SQLITE_MAGIC, b""):
            raise ConfigError("the state of this cluster is not an SQLite database; save it with octopii snapshot save")
