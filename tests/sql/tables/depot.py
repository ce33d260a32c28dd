"""The class that runs under faults. It imports no other test module, so that it can be edited into releases.

Each parcel is in a field, in a row, in a full-text index and in a job. Its record has the release that has stored it,
a random number and a date, so a command that has run a second time shows.
"""

import sqlite3
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar

from octopii import CommandError, command, migrates, query, sql, task

RELEASE = 0
SNAPSHOT_VERSION = 1

SHELVES = 5
"""So few that most parcels try a shelf that is taken."""

STOCKTAKING_SECONDS = 0.2
"""A compaction is due this long after a parcel was stored."""

FAILURES = ("raise", "orphan", "bad field", "roll back")
"""The ways in which `store` can fail after it has written. A command that calls it can only catch the first."""

TABLES = """
    CREATE TABLE parcel (
        id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, release INTEGER, luck INTEGER, stored_at TEXT,
        shelf INTEGER UNIQUE, stocktaking INTEGER
    );
    CREATE TABLE label (name TEXT REFERENCES parcel (name) DEFERRABLE INITIALLY DEFERRED);
    CREATE INDEX label_by_name ON label (name);
    CREATE VIRTUAL TABLE search USING fts5(name);
    CREATE TRIGGER index_parcel AFTER INSERT ON parcel BEGIN
        INSERT INTO search (rowid, name) VALUES (new.id, new.name);
    END;
    CREATE TABLE stocktaking (id INTEGER PRIMARY KEY, parcels INTEGER, luck INTEGER, at DEFAULT CURRENT_TIMESTAMP);
    CREATE TABLE visit (name TEXT PRIMARY KEY, parcels INTEGER, luck INTEGER);
    CREATE TABLE ballast (data BLOB);
    INSERT INTO visit VALUES ('opening', 0, 0);
"""

NEW_COLUMN = "ALTER TABLE parcel ADD weight INTEGER DEFAULT 1; CREATE INDEX parcel_by_release ON parcel (release);"

VISIT = "INSERT INTO visit SELECT ?, count(*), random() FROM parcel RETURNING *"
"""What SQL clients write."""

Parcel = tuple[int, str, int, int, str]
"""Id, name, release, a random number and the date."""


@task(name="depot.announce")
def announce(name: str) -> str:
    return name


@dataclass
class Contents:
    """All fields, and the rows of all tables."""

    stored: int
    parcels: dict[str, Parcel]
    labels: dict[str, list[str]]
    shelves: dict[int, str]
    due: dict[str, float]
    stocktakings: list[tuple[int, int]]
    rows: dict[str, list[list[int | str | None]]]


class Depot(sql.ReplicatedWithTables):
    snapshot_version = SNAPSHOT_VERSION
    schema = (TABLES, NEW_COLUMN)[:SNAPSHOT_VERSION]
    release: ClassVar[int] = RELEASE

    stored: int = 0
    parcels: dict[str, Parcel]
    labels: dict[str, list[str]]  # unlike the other values, a new list is checked only at the end of its command
    shelves: dict[int, str]
    due: dict[str, float]
    stocktakings: list[tuple[int, int]]

    @command
    def store(self, name: str, failure: str = "") -> list[Parcel]:
        announce.options(key=name).enqueue(name)
        self.db.execute("INSERT INTO label VALUES (?)", (name,))  # its parent follows
        parcel = self.db.execute(
            """INSERT INTO parcel (name, release, luck, stored_at)
            VALUES (?, ?, random(), strftime('%F %H:%M:%f', 'now')) RETURNING id, name, release, luck, stored_at""",
            (name, self.release),
        ).fetchone()
        self.stored += 1
        self.parcels[name] = parcel
        self.labels[name] = [name]
        self.due[name] = self.clock.monotonic() + STOCKTAKING_SECONDS
        self._shelve(name)
        self._fail(name, failure)
        assert self.find(name) == [name]
        return [parcel]

    def _shelve(self, name: str) -> None:
        (shelf,) = self.db.execute("SELECT abs(random() % ?) + changes() - 1", (SHELVES,)).fetchone()
        with suppress(sqlite3.IntegrityError):
            self.db.execute("UPDATE parcel SET shelf = ? WHERE name LIKE ?", (shelf, name.upper()))
            self.shelves[shelf] = name

    def _fail(self, name: str, failure: str) -> None:
        if failure == "raise":
            raise CommandError(f"{name} is damaged")
        if failure == "orphan":
            self.db.execute("INSERT INTO label VALUES ('nobody')")
        if failure == "bad field":
            self.labels[name].append([])
        if failure == "roll back":
            with suppress(sqlite3.IntegrityError):
                self.db.execute("INSERT OR ROLLBACK INTO parcel (name) VALUES (?)", (name,))

    @command
    def store_each(self, failures: dict[str, str]) -> list[Parcel]:
        """Leave out the damaged parcels."""
        stored = []
        for name, failure in failures.items():
            with suppress(CommandError):
                stored += self.store(name, failure)
        return stored

    @command
    def clear_shelves(self, shelves: list[int]) -> list[Parcel]:
        self.db.executemany("UPDATE parcel SET shelf = NULL WHERE shelf = ?", [(each,) for each in shelves])
        for shelf in shelves:
            self.shelves.pop(shelf, None)
        return []

    def compact(self) -> None:
        """Count the parcels that are new since the last time. Now and then, fail after that."""
        number = len(self.stocktakings) + 1
        new = self.db.execute("UPDATE parcel SET stocktaking = ? WHERE stocktaking IS NULL", (number,)).rowcount
        if not new:
            return
        insert = "INSERT INTO stocktaking (parcels, luck) VALUES (?, random()) RETURNING luck"
        (luck,) = self.db.execute(insert, (new,)).fetchone()
        self.stocktakings.append((new, luck))
        self.due.clear()
        announce.options(key=f"stocktaking {number}").enqueue(f"stocktaking {number}")
        if luck % 5 == 0:
            raise CommandError("miscounted")

    def next_wakeup(self) -> float | None:
        """This raises unless the fields and the rows belong to the same moment."""
        oldest = self.db.execute("SELECT name FROM parcel WHERE stocktaking IS NULL ORDER BY id LIMIT 1").fetchone()
        return None if oldest is None else self.due[oldest[0]]

    @query(concurrent=True)
    def find(self, name: str) -> list[str]:
        return [found for (found,) in self.db.execute("SELECT name FROM search(?)", (f'"{name}"',))]

    @query
    def count(self) -> tuple[int, int]:
        return self.stored, self.db.execute("SELECT count(*) FROM parcel WHERE name LIKE upper(name)").fetchone()[0]

    @query
    def contents(self) -> Contents:
        tables = ("parcel", "label", "search", "stocktaking", "visit")
        rows = {each: list(map(list, self.db.execute(f"SELECT * FROM {each} ORDER BY rowid"))) for each in tables}
        labels = {name: list(each) for name, each in self.labels.items()}
        return Contents(
            self.stored, dict(self.parcels), labels, dict(self.shelves), dict(self.due), list(self.stocktakings), rows
        )

    if SNAPSHOT_VERSION > 1:

        @migrates(from_version=1)
        def keep(self, state: dict) -> dict:
            return state
