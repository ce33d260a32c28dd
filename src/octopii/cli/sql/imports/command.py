"""The options and the two passes of `.import`, and what it tells the user."""

import contextlib
import os
import shlex
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from octopii.base.paths import resolve_path
from octopii.base.text import open_text
from octopii.cli.sql.contents import open_file
from octopii.cli.sql.imports.batches import BatchSender
from octopii.cli.sql.imports.checked_rows import CheckedRows, Position, RowCursor, Source
from octopii.cli.sql.imports.columns import Table
from octopii.cli.sql.imports.csv_file import read_csv
from octopii.cli.sql.imports.records import Record, Records
from octopii.cli.sql.imports.sqlite_file import is_sqlite_file, read_table
from octopii.cli.sql.imports.start import Start, StartFinder, count_of_rows, describe_progress
from octopii.cli.terminal import one_line, progress_bar
from octopii.client.client import BlockingClient
from octopii.errors import ConfigError, Conflict, OctopiiError
from octopii.sql import Connection
from octopii.sql.dumps.steps import quote

PROGRESS_SECONDS = 10.0
"""Seconds between two lines of progress, where there is no terminal for a bar."""

SETTLE_SECONDS = 3.0
"""Timeout of each call with which a run that has failed asks about its last batch. The next run can ask too."""

_USAGE: Final = "write .import [--csv] [--from LINE] FILE TABLE"
_OTHER_RUN: Final = "another run is loading the same file; let it finish, and repeat this command only if it fails"


class _Options(NamedTuple):
    file: str
    table: str
    first_line: int | None
    skipped_lines: int | None
    """Users of `sqlite3` write `--skip 1` for a header. Here, that only confirms where the header is."""


def run_import(client: BlockingClient, db: Connection, part: str | None, argument: str) -> None:
    """Run `.import` with the rest of its line. Raises `sqlite3.Error`, `OctopiiError` and `OSError`."""
    options = _parse(argument)
    if db.in_transaction:
        raise sqlite3.OperationalError(".import commits in batches of its own: run COMMIT or ROLLBACK first")
    table = Table(db, options.table)
    path = resolve_path(options.file)
    with contextlib.ExitStack() as stack:
        with _open_source(path, options.file, table) as source, _progress("checking rows", None) as report:
            if options.skipped_lines not in (None, source.header_line):
                raise ConfigError(
                    f".import finds the header by itself, and loads all rows below it, which is not what --skip "
                    f"{options.skipped_lines} says; leave that out, or use --from LINE to begin at a later row"
                )
            rows = stack.enter_context(contextlib.closing(CheckedRows(options.file, source)))
            rows.fill(report)

        records = Records(client, db._channel, table.name)
        fresh = _new_record(part, path, options.first_line, rows)
        finder = StartFinder(records=records, rows=rows, fresh=fresh, count_rows=partial(_count, db, table))
        try:
            start = finder.find() if rows.count else None
            if source.counter:  # first, so that no other writer takes the number of a row that is still to come
                table.raise_counter(db, source.counter)
            count = 0 if start is None else _load(db, records, table, rows, start)
        except Conflict:
            raise sqlite3.OperationalError(_OTHER_RUN) from None
    below = f", below the header in line {source.header_line}" if source.header_line > 1 else ""
    _tell(f"imported {count_of_rows(count)} into {quote(table.name)}{below}")


def _parse(argument: str) -> _Options:
    lexer = shlex.shlex(argument, posix=True)
    lexer.whitespace_split = True
    lexer.commenters = lexer.escape = ""  # both occur in paths
    try:
        words = iter(list(lexer))
    except ValueError as error:
        raise ConfigError(f".import {argument}: {error}") from None

    names = []
    first_line = skipped_lines = None
    for word in words:
        if word == "--from":
            first_line = _line_number(word, next(words, ""))
        elif word in ("--skip", "-skip"):
            skipped_lines = _line_number(word, next(words, ""))
        elif word in ("--csv", "-csv"):
            continue  # `sqlite3` needs it; here, whatever is no database is CSV
        elif word.startswith("-"):
            raise ConfigError(f".import has no option {word}; {_USAGE}")
        else:
            names.append(word)
    if len(names) != 2 or not all(names):
        raise ConfigError(f"{_USAGE}, with quotes around a name that has spaces")
    return _Options(names[0], names[1], first_line, skipped_lines)


def _line_number(option: str, text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise ConfigError(f"{option} needs the number of a line; {_USAGE}")
    return int(text)


@contextlib.contextmanager
def _open_source(path: str, name: str, table: Table) -> Iterator[Source]:
    if is_sqlite_file(path):
        with open_file(path, name) as database:
            yield read_table(database, name, table)
    else:
        with open(path, "rb") as file, open_text(file) as text:
            yield read_csv(text, name, table)


def _new_record(part: str | None, path: str, chosen_line: int | None, rows: CheckedRows) -> Record:
    cursor = RowCursor(rows)
    cursor.skip_rows(1)
    printable = os.fsencode(os.path.abspath(path)).decode(errors="replace")
    return Record(
        part=part, path=printable, first_row=cursor.position.digest, chosen_line=chosen_line, skipped=0, done=Position()
    )


def _count(db: Connection, table: Table, limit: int) -> int:
    ((count,),) = db.execute(f"SELECT count(*) FROM (SELECT 1 FROM {quote(table.name)} LIMIT ?)", (limit,)).fetchall()
    return int(count)


def _load(db: Connection, records: Records, table: Table, rows: CheckedRows, start: Start) -> int:
    """Send the rows, and return their number. Any error says which of them are in."""
    if start.note:
        _tell(start.note)
    sender = BatchSender(db, records, table.name, rows, start)
    try:
        with _progress("importing rows", rows.count) as report:
            sender.send_all(report)
    except Conflict:
        raise  # the record now belongs to the other run
    except KeyboardInterrupt:
        _tell(_what_is_in(_settle(db, records, start.name, sender.record), rows))
        raise
    except (sqlite3.Error, OctopiiError) as error:
        state = _what_is_in(_settle(db, records, start.name, sender.record), rows)
        cause = error if isinstance(error, OctopiiError) else error.__cause__  # it decides the exit code
        raise sqlite3.OperationalError(f"{error}; {state}") from cause
    with contextlib.suppress(OctopiiError):  # all rows are in, and the next import tries again
        records.delete_oldest()
    return rows.count - start.record.done.rows


def _settle(db: Connection, records: Records, name: str, known: Record) -> Record:
    """Return the record of a run that has stopped; without a pending batch, if the cluster answers."""
    timeout, db._channel.timeout = db._channel.timeout, SETTLE_SECONDS
    try:
        with contextlib.suppress(sqlite3.Error, OctopiiError):
            stored = records.read().get(name)  # the run may have stopped within a write of it
            if stored is not None and stored.run == known.run:
                return records.settle(name, stored)
    finally:
        db._channel.timeout = timeout
    return known


def _what_is_in(record: Record, rows: CheckedRows) -> str:
    if not record.has_rows:
        return f"no row of {rows.name} was loaded"
    progress = describe_progress(record, rows.source.unit)
    return f"{rows.name} is loaded {progress}; to continue, repeat this .import, which doubles no row"


@contextlib.contextmanager
def _progress(what: str, total: int | None) -> Iterator[Callable[[int], None]]:
    """Yield a function that takes the number of rows. It moves a bar on a terminal, or else prints a line."""
    due = time.monotonic() + PROGRESS_SECONDS

    def print_line(done: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + PROGRESS_SECONDS
            _tell(f"{what}: {done:,}" if total is None else f"{what}: {done:,} of {total:,}")

    if not sys.stderr.isatty():
        yield print_line
        return
    with progress_bar(what) as move_bar:
        yield lambda done: move_bar(done, total)


def _tell(text: str) -> None:
    """Print on standard error, because standard output may be the rows of a script's queries."""
    print(one_line(text), file=sys.stderr)
