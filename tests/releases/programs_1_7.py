"""Programs for what cluster version 8 stores. As in `programs.py`, leave them as they are."""

import contextlib
import gzip
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from octopii import ApplyFailed, Replicated, TypedStateMachine, command, query, sql


def define_calendar(base):
    class Calendar(base, transactional=True):
        starts: list[datetime]
        notes: list[str]

        @command
        def begin(self, month: int, zone: str) -> None:
            self.notes.append(zone)
            start = datetime(2027, month, 1, tzinfo=ZoneInfo(zone))
            self.starts.append(start if zone != "Asia/Tokyo" else start.astimezone(UTC))

        @command
        def attach(self, packed: bytes) -> None:
            self.notes.append("attachment")
            self.notes.append(gzip.decompress(packed).decode())

        @query
        def show(self) -> dict[str, list[str]]:
            return {"starts": [start.isoformat() for start in self.starts], "notes": list(self.notes)}

    return Calendar


Strict, Lenient = define_calendar(Replicated), define_calendar(TypedStateMachine)


class RefusalsAndInput:
    """A `Replicated` class with its default of `rolling_deploys`, its refusals, and input that halted version 7."""

    create = Strict
    settings = {"program": "calendar", "log_keep_entries": 1000}

    @staticmethod
    def write(client, address, turn):
        client.call(Strict.begin, turn, "Asia/Tokyo")
        client.call(Strict.begin, turn, "Etc/UTC")
        with pytest.raises(ApplyFailed, match="ZoneInfo"):
            client.call(Strict.begin, turn, "Europe/London")
        client.call(Strict.attach, gzip.compress(b"turn %d" % turn))
        with pytest.raises(ApplyFailed, match="BadGzipFile"):
            client.call(Strict.attach, b"not packed")

    @staticmethod
    def read(node):
        return node.call(Strict.show)


class ChangedBase:
    """A class that gives up `Replicated`. Its refusals end in the log, unless a member has missed the deploy."""

    create = create_with_other_code = Lenient
    create_first = Strict
    first_program = "strict"
    settings = {"rolling_deploys": True, "program": "lenient", "log_keep_entries": 1000}

    @staticmethod
    def write(client, address, turn):
        client.call(Lenient.begin, turn, "Asia/Tokyo")
        with contextlib.suppress(ApplyFailed):
            client.call(Lenient.begin, turn, "Europe/Berlin")

    @staticmethod
    def read(node):
        return node.call(Lenient.show)


SCHEMA = [
    "CREATE TABLE items (n INTEGER PRIMARY KEY)",
    "CREATE TABLE sums (total)",
    "CREATE TABLE customers (id INTEGER PRIMARY KEY)",
    "CREATE TABLE orders (customer REFERENCES customers ON DELETE CASCADE)",
    "INSERT INTO items VALUES " + ", ".join(f"({n})" for n in range(1, 201)),
]

ADD_SUM = "INSERT INTO sums SELECT sum(n) FROM (SELECT a.n FROM items a, items b, items c LIMIT ?)"


class WideBudget:
    """Writes that only the wide budget allows, writes far above it, and scans for a foreign key far above it."""

    create = sql.SqliteStateMachine

    @staticmethod
    def write(client, address, turn):
        with contextlib.closing(sql.connect(address, autocommit=True)) as db:
            if turn == 1:
                for statement in SCHEMA:
                    db.execute(statement)
            db.execute(ADD_SUM, [50_000 + turn])
            db.execute(ADD_SUM, [2_000_000 + turn])
            db.execute("PRAGMA foreign_keys = ON")
            db.execute("INSERT OR IGNORE INTO customers SELECT (a.n - 1) * 200 + b.n FROM items a, items b LIMIT 2000")
            db.execute("INSERT INTO orders SELECT id FROM customers")
            db.execute("DELETE FROM customers WHERE id > ?", [turn])

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            return {name: repr(db.execute(f"SELECT * FROM {name}").fetchall()) for name in ("sums", "orders")}


PROGRAMS = {"refusals-and-input": RefusalsAndInput, "changed-base": ChangedBase, "wide-budget": WideBudget}
