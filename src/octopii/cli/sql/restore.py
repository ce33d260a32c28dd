"""Copies an SQLite file into a cluster, as one transaction."""

import os
import shlex
import sqlite3

from octopii.cli.sql.contents import SCHEMA_QUERY, Contents, SchemaEntry, drop_statements, open_file
from octopii.cli.sql.steps import send
from octopii.cli.terminal import progress_bar
from octopii.sql import Connection
from octopii.sql.dumps.steps import quote

_NAMES_SHOWN = 3


def restore(db: Connection, path: str, *, replaces: bool) -> None:
    """Give the cluster the contents of a file, or change nothing. Raises `sqlite3.Error` and `OSError`.

    The database has to be empty, unless it `replaces` everything in it.
    """
    if db.in_transaction:
        raise sqlite3.OperationalError(".restore is a transaction of its own: run COMMIT or ROLLBACK first")
    with open(path, "rb"):  # names the cause, where SQLite says "unable to open database file"
        if os.path.getsize(path) == 0:
            raise sqlite3.DatabaseError(f"{path} is empty, so it is no database")
    with open_file(path, path) as source:
        contents = Contents(source)
        ((foreign_keys,),) = db.execute("PRAGMA foreign_keys").fetchall()
        if foreign_keys:  # otherwise the pragma would count as the user's choice to delete without them
            db.execute("PRAGMA foreign_keys=OFF")  # rows arrive table by table
        try:
            db.execute("BEGIN IMMEDIATE")
            _clear(db, path, replaces=replaces)
            _copy(db, contents)
        finally:
            db.rollback()
            if foreign_keys:
                db.execute("PRAGMA foreign_keys=ON")


def _clear(db: Connection, path: str, *, replaces: bool) -> None:
    drops = list(drop_statements(schema := [SchemaEntry(*row) for row in db.execute(SCHEMA_QUERY)]))
    if _belongs_to_class(db, schema):
        raise sqlite3.NotSupportedError(
            ".restore cannot replace the tables of a class; load the rows of each with: "
            f".import {shlex.quote(path)} TABLE"
        )
    if drops and not replaces:
        names = sorted({quote(entry.table) for entry in schema})
        shown = ", ".join(names[:_NAMES_SHOWN]) + (", ..." if len(names) > _NAMES_SHOWN else "")
        raise sqlite3.OperationalError(
            f"the database has tables that would be lost ({shown}); to drop all of them, run: .restore --replace {path}"
        )
    send(db, [*drops, "PRAGMA user_version=0", "PRAGMA application_id=0"])


def _belongs_to_class(db: Connection, schema: list[SchemaEntry]) -> bool:
    """Only a class refuses writes to its list of scripts. Any database can have a copy of that table."""
    if not any(entry.type == "table" and entry.name == "octopii_schema" for entry in schema):
        return False
    try:
        db.execute("DELETE FROM octopii_schema WHERE 0")
    except sqlite3.NotSupportedError:
        return True
    return False


def _copy(db: Connection, contents: Contents) -> None:
    done, total = 0, contents.count_rows()
    with progress_bar("restoring rows") as report:

        def on_rows(count: int) -> None:
            nonlocal done
            done += count
            report(min(done, total), total)

        send(db, contents.steps(), on_rows)
        db.commit()
