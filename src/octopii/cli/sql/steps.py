"""Sends statements and rows to a cluster."""

import sqlite3
from collections.abc import Callable, Iterable

from octopii.sql import Connection
from octopii.sql.dumps.steps import Step, batches, quote

BATCH_BYTES = 128 << 10
"""Size of the rows that go into one call: enough that the round trip does not count, and soon applied."""


def error_at(place: str, error: sqlite3.Error) -> sqlite3.Error:
    """Return an error that begins with its place. It has the same cause, which decides the exit code."""
    placed = type(error)(f"{place}: {error}")
    placed.__cause__ = error.__cause__
    return placed


def send(db: Connection, steps: Iterable[Step], on_rows: Callable[[int], None] = lambda _count: None) -> None:
    """Run steps on a cluster, and report the number of rows of each call. Raises `sqlite3.Error`."""
    for step in steps:
        try:
            if isinstance(step, str):
                db.execute(step)
                continue
            for placeholders, batch in batches(step.rows, BATCH_BYTES):
                db.executemany(f"{step.insert}({placeholders})", batch)
                on_rows(len(batch))
        except sqlite3.Error as error:
            what = f"{step:.60}" if isinstance(step, str) else f"table {quote(step.table)}"
            raise error_at(what, error)  # noqa: B904  (it keeps the cause)
