"""A class with tables whose commands can fail at each step, and ways to vary and inspect it."""

import sqlite3
from dataclasses import dataclass

from octopii import CommandError, command, query, sql, task
from octopii.state_machine import SnapshotChunks
from octopii.testing import enqueued_jobs


@task(name="tables.notify")
def notify(key: int) -> None:
    """Stand for any job."""


@dataclass
class Note:
    tags: list[str]


class Ledger(sql.ReplicatedWithTables):
    schema = (
        """CREATE TABLE entry (id INTEGER PRIMARY KEY, value);
        CREATE TABLE later (parent REFERENCES entry DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE child (parent REFERENCES entry ON DELETE CASCADE);""",
    )

    count: int = 0
    notes: dict[int, Note]

    @command
    def add(self, key: int, then: str = "") -> int:
        self.count += 1
        self.notes[key] = Note([then])
        notify.enqueue(key)
        self.db.execute("INSERT INTO entry VALUES (?, random())", (key,))
        if then == "raise":
            raise CommandError("on purpose")
        if then == "bad field":
            self.notes[key].tags.append([])
        if then == "bad result":
            return object()
        if then == "deferred key":
            self.db.execute("INSERT INTO later VALUES (999)")
        return len(self.keys())

    @command
    def add_each(self, keys: list[int]) -> None:
        """Add the positive keys, and try the negative ones in vain."""
        for key in keys:
            try:
                self.add(abs(key), "raise" if key < 0 else "")
            except (CommandError, sqlite3.IntegrityError):
                continue

    @command
    def attempt(self, statement: str, parameters: list[int]) -> str:
        """Add the key 100, run a statement, and return the name of the exception that it has raised."""
        self.add(100)
        try:
            self.db.execute(statement, parameters)
        except (sqlite3.Error, OSError) as error:
            return type(error).__name__
        return ""

    @query
    def keys(self) -> list[int]:
        return [key for (key,) in self.db.execute("SELECT id FROM entry ORDER BY id")]

    @query
    def select(self, statement: str) -> str:
        return repr(self.db.execute(statement).fetchall())


def variant(*scripts, earlier=Ledger.schema, **attributes):
    """Return a later version of the class."""
    return type(Ledger)("Ledger", (Ledger,), {"schema": (*earlier, *scripts), "__module__": __name__, **attributes})


def filled(*keys):
    ledger = Ledger()
    for key in keys:
        ledger.add(key)
    return ledger


def keys_of(ledger):
    """Return the keys that a plain object has, after checking that its fields, rows and jobs agree on them."""
    keys = ledger.keys()
    assert sorted(ledger.notes) == keys
    assert ledger.count == len(keys) == len(enqueued_jobs(ledger))
    return keys


def saved(state_machine):
    return memoryview(b"".join(SnapshotChunks(state_machine.snapshot())))
