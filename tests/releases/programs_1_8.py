"""Programs for what cluster version 9 stores. As in `programs.py`, leave them as they are."""

import argparse
import contextlib
import json
import sqlite3
from datetime import datetime

import pytest

from octopii import ApplyFailed, CommandError, Replicated, StateMachine, command, query, sql
from tests.releases.programs_1_2 import label, read_jobs

ORDERS = """
    CREATE TABLE customers (name TEXT PRIMARY KEY);
    CREATE TABLE orders (
        id INTEGER PRIMARY KEY,
        customer TEXT NOT NULL REFERENCES customers,
        seat TEXT NOT NULL UNIQUE,
        ticket INTEGER DEFAULT (random()),
        bought_at TEXT DEFAULT CURRENT_TIMESTAMP,
        is_counted INTEGER DEFAULT 0
    );
    CREATE INDEX orders_by_customer ON orders (customer);
    CREATE VIRTUAL TABLE wishes USING fts5(wish);
    INSERT INTO customers VALUES ('ann'), ('zoë');
"""

PRICES = """
    ALTER TABLE orders ADD price INTEGER DEFAULT 900;
    UPDATE orders SET price = 100 * id;
"""


def define_shop(program, *scripts):
    class Shop(sql.ReplicatedWithTables):
        schema = scripts

        sales: list[str]
        messages: list[str]

        @command
        def sell(self, customer: str, seat: str) -> int:
            """An unknown customer undoes the field, the job and the first row."""
            self.sales.append(f"{program} {seat}")
            label.enqueue(seat)
            self.db.execute("INSERT INTO wishes VALUES (?)", [f"{customer} likes {seat}"])
            return self.db.execute("INSERT INTO orders (customer, seat) VALUES (?, ?)", [customer, seat]).lastrowid

        @command
        def keep_error(self, statement: str) -> None:
            try:
                self.db.execute(statement)
            except sqlite3.Error as error:
                self.messages.append(f"{type(error).__name__}: {error}")
            else:
                raise CommandError("the statement has not failed")

        def compact(self) -> None:
            self.db.execute("UPDATE orders SET is_counted = 1 WHERE NOT is_counted")

        @query
        def show(self) -> dict[str, list[str]]:
            wishes = self.db.execute("SELECT wish FROM wishes('likes') ORDER BY rowid")
            return {"sales": list(self.sales), "messages": list(self.messages), "wishes": [row[0] for row in wishes]}

    return Shop


Shop = define_shop("first", ORDERS)
EditedShop = define_shop("second", ORDERS)
ShopWithPrices = define_shop("second", ORDERS, PRICES)


def sell_seats(client, turn):
    assert client.call(Shop.sell, "ann", f"A{turn}") == 2 * turn - 1
    with pytest.raises(ApplyFailed, match="FOREIGN KEY"):
        client.call(Shop.sell, "nobody", f"B{turn}")
    assert client.call(Shop.sell, "zoë", f"B{turn}") == 2 * turn


def read_shop(node):
    with contextlib.closing(sql.connect(node.address)) as db:
        orders = [repr(row) for row in db.execute("SELECT * FROM orders ORDER BY id")]
        scripts = [repr(row) for row in db.execute("SELECT number, rows_hash FROM octopii_schema ORDER BY number")]
    return {**node.call(Shop.show), "orders": orders, "scripts": scripts, **read_jobs(node)}


class Tables:
    """Commands, a compaction and an SQL client change rows. Commands also store the texts of SQL's errors."""

    create = Shop
    settings = {"program": "shop", "log_keep_entries": 1000}
    has_archive = True
    read = staticmethod(read_shop)

    @staticmethod
    def write(client, address, turn):
        sell_seats(client, turn)
        client.compact()
        client.call(Shop.keep_error, "UPDATE orders SET seat = 'the same'")
        client.call(Shop.keep_error, "SELECT highlight(wishes, 0, '', '') FROM wishes('*id')")
        with contextlib.closing(sql.connect(address, autocommit=True)) as db:
            db.execute("UPDATE orders SET customer = 'ann' WHERE seat = ?", [f"B{turn}"])
            with pytest.raises(sql.OperationalError, match="AS BLOB"):
                db.execute("UPDATE orders SET is_counted = 2 RETURNING CAST(x'ff' AS TEXT)")


class NewScript:
    """A deploy runs a further script on the rows of the first round."""

    create = create_with_other_code = ShopWithPrices
    create_first = Shop
    first_program = "first"
    settings = {"program": "second", "log_keep_entries": 1000}
    has_archive = True
    read = staticmethod(read_shop)

    @staticmethod
    def write(client, address, turn):
        sell_seats(client, turn)


class PrecopyWithTables:
    """The log has the statements of commands that only the program "first" has run; see `write_deploys.py`."""

    settings = {"rolling_deploys": True, "log_keep_entries": 1000}
    write = staticmethod(sell_seats)
    read = staticmethod(read_shop)

    @staticmethod
    def create(program):
        return Shop() if program == "first" else EditedShop()


class Defaults(Replicated):
    hours: int = 8


class Planner(Replicated):
    notes: list[str]

    @command
    def plan(self, line: str) -> None:
        self.notes.append(line)
        parser = argparse.ArgumentParser(prog="plan")
        parser.add_argument("--hours", type=int, default=Defaults().hours)
        self.notes.append(f"{parser.parse_args(line.split()).hours} hours")

    @command
    def begin(self, starts_at: datetime) -> None:
        """Only `keep_error` uses it."""

    @command
    def keep_error(self, start: str) -> None:
        try:
            Planner.begin.encode(datetime.fromisoformat(start))
        except TypeError as error:
            self.notes.append(str(error))

    @query
    def show(self) -> list[str]:
        return list(self.notes)


class LinesAndDates:
    """A line that halted version 8, an instance that a command creates, and the error for a date out of range."""

    create = Planner
    settings = {"program": "planner", "log_keep_entries": 1000}

    @staticmethod
    def write(client, address, turn):
        client.call(Planner.plan, "")
        with pytest.raises(ApplyFailed, match="SystemExit"):
            client.call(Planner.plan, "--hours two")
        client.call(Planner.keep_error, "0001-01-01T00:00:00+02:00")

    @staticmethod
    def read(node):
        return node.call(Planner.show)


class Visits(StateMachine):
    def __init__(self):
        self.times = []

    def apply(self, command):
        self.times.append([self.clock.index, self.clock.now()])
        return b""

    def query(self, request):
        return json.dumps(self.times).encode()

    def snapshot(self):
        return json.dumps({"times": self.times}).encode()

    def restore(self, data):
        self.__dict__ = json.loads(bytes(data))


class KeptClock:
    """A member that restores its snapshot needs the clock for the commands after it."""

    create = Visits

    @staticmethod
    def write(client, address, turn):
        client.propose(b"visit")

    @staticmethod
    def read(node):
        return json.loads(node.query(b"times"))


PROGRAMS = {"tables": Tables, "new-script": NewScript, "lines-and-dates": LinesAndDates, "kept-clock": KeptClock}
