"""Programs for what cluster version 10 stores. As in `programs.py`, leave them as they are."""

import contextlib
import dataclasses
import enum
import math
import sqlite3
from datetime import time
from zoneinfo import ZoneInfo

import pytest
from pydantic import NonNegativeInt

from octopii import (
    ApplyFailed,
    CommandError,
    Replicated,
    ResultNotKept,
    TypedStateMachine,
    command,
    migrates,
    query,
    sql,
)
from tests.releases.programs_1_5 import CRATES_PER_TURN, Depot, RecordsAndErrors

TICKETS = """
    CREATE TABLE tickets (id INTEGER PRIMARY KEY AUTOINCREMENT, seat TEXT NOT NULL, code BLOB DEFAULT (randomblob(4)));
"""

BUILT_AHEAD = """
    ALTER TABLE tickets ADD price INTEGER DEFAULT 900;
    CREATE INDEX tickets_by_seat ON tickets (lower(seat));
"""

RUN_AT_SWITCH = """
    CREATE TABLE new_tickets (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        seat TEXT NOT NULL,
        code BLOB DEFAULT (randomblob(4)),
        price INTEGER DEFAULT 900,
        copied_at TEXT,
        lot INTEGER
    );
    INSERT INTO new_tickets SELECT *, CURRENT_TIMESTAMP, random() FROM tickets;
    DROP TABLE tickets;
    ALTER TABLE new_tickets RENAME TO tickets;
    CREATE INDEX tickets_by_seat ON tickets (lower(seat));
"""


def define_cinema(*scripts):
    class Cinema(sql.ReplicatedWithTables):
        schema = scripts

        draws: list[int]

        @command
        def sell(self, seat: str) -> int:
            """The second row leaves the counter above the highest id."""
            self.draws.append(self.rng.getrandbits(32))
            ticket = self.db.execute("INSERT INTO tickets (seat) VALUES (?)", [seat]).lastrowid
            self.db.execute("INSERT INTO tickets (seat) VALUES ('returned')")
            self.db.execute("DELETE FROM tickets WHERE id > ?", [ticket])
            return ticket

        @query
        def show(self) -> dict[str, list[str]]:
            rows = self.db.execute("SELECT * FROM tickets ORDER BY id")
            by_index = self.db.execute("SELECT seat FROM tickets WHERE lower(seat) > '' ORDER BY lower(seat)")
            return {
                "draws": [str(draw) for draw in self.draws],
                "tickets": [repr(row) for row in rows],
                "seats": [seat for (seat,) in by_index],
            }

    return Cinema


Cinema = define_cinema(TICKETS)
CinemaWithScripts = define_cinema(TICKETS, BUILT_AHEAD, RUN_AT_SWITCH)


class PrecopiedScripts:
    """The standbys run one new script ahead of the switch, and another one at it; see `write_deploys.py`."""

    settings = {"rolling_deploys": True, "log_keep_entries": 1000}

    @staticmethod
    def create(program):
        return Cinema() if program == "first" else CinemaWithScripts()

    @staticmethod
    def write(client, turn):
        assert client.call(Cinema.sell, f"A{turn}") == 2 * turn - 1

    @staticmethod
    def read(node):
        return node.call(Cinema.show)


class Notebook(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE numbers (n); CREATE TABLE many (n); CREATE INDEX many_by_n ON many (n % 7);",)

    messages: list[str]

    @command
    def keep_error(self, statement: str, sets: list[list[float]]) -> None:
        try:
            self.db.executemany(statement, sets)
        except sqlite3.Error as error:
            self.messages.append(f"{type(error).__name__}: {error}")
        else:
            raise CommandError("the statement has not failed")

    @command
    def keep_percentile(self) -> None:
        self.db.execute("INSERT INTO numbers SELECT percentile(n / 3.0, 37) FROM numbers")

    @query
    def show(self) -> dict[str, list[str]]:
        numbers = self.db.execute("SELECT n FROM numbers ORDER BY rowid")
        return {"messages": list(self.messages), "numbers": [repr(n) for (n,) in numbers]}


FILL_MANY = """
    WITH RECURSIVE counter (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM counter WHERE n < 100100)
    INSERT INTO many SELECT n FROM counter
"""


class SqlRules:
    """Statements whose effect or error differs from that under version 9, and the statistics of a sample."""

    create = Notebook
    settings = {"program": "notebook", "log_keep_entries": 1000}
    has_archive = True

    @staticmethod
    def write(client, address, turn):
        client.call(Notebook.keep_error, "INSERT INTO numbers VALUES (?)", [[turn], [10 * turn], [math.nan]])
        client.call(Notebook.keep_error, "INSERT INTO numbers VALUES (?); -- one value", [[1, 2]])
        client.call(Notebook.keep_error, "INSERT INTO numbers VALUES (sqlite_version())", [[]])
        client.call(Notebook.keep_percentile)
        if turn == 1:
            with contextlib.closing(sql.connect(address, autocommit=True, timeout=60)) as db:
                db.execute(FILL_MANY)
                db.execute("ANALYZE many")
                db.execute("DELETE FROM many WHERE n > 3")

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            statistics = [stat for (stat,) in db.execute("SELECT stat FROM sqlite_stat1 WHERE tbl = 'many'")]
        return {**node.call(Notebook.show), "statistics": statistics}


def define_club(*new_fields):
    member_class = dataclasses.make_dataclass("Member", [("name", str), ("credit", NonNegativeInt), *new_fields])

    class Club(TypedStateMachine, transactional=True):
        members: dict[str, member_class]
        notes: list[str]

        @command
        def save(self, member: member_class) -> None:
            self.members[member.name] = member

        @command
        def charge(self, name: str, amount: int) -> None:
            self.members[name].credit -= amount

        @command
        def open(self) -> time:
            self.notes.append("opened")
            return time(9, tzinfo=ZoneInfo("Europe/Berlin"))

        @command
        def export(self) -> bytes:
            self.notes.append(f"exported {self.rng.getrandbits(32)}")
            return bytes(65 << 20)

        @query
        def get(self, name: str) -> member_class:
            return self.members[name]

        @query
        def show(self) -> list[str]:
            return [*map(repr, self.members.values()), *self.notes]

    return Club, member_class


Club, Member = define_club(("is_blocked", bool, False))
OldClub, OldMember = define_club()


class ValueRules:
    """Commands that only version 10 undoes, secret random numbers, and a result that is too large to be kept."""

    create = Club
    settings = {"program": "club", "log_keep_entries": 1000, "idempotency_ttl": 365 * 86_400}
    has_archive = True

    @staticmethod
    def export_once(client, turn):
        with pytest.raises(ResultNotKept) as raised:
            client.call(Club.export.options(idempotency_key=f"export {turn}"))
        assert not raised.value.was_rejected

    @classmethod
    def write(cls, client, address, turn):
        name = f"member {turn}"
        client.call(Club.save, Member(name, 10, is_blocked=True))
        client.call(OldClub.save, OldMember(f"guest {turn}", 5))
        with pytest.raises(CommandError, match="is_blocked"):
            client.call(OldClub.save, OldMember(name, 20))
        client.call(Club.charge, name, turn)
        with pytest.raises(ApplyFailed, match="credit"):
            client.call(Club.charge, name, 50)
        with pytest.raises(ApplyFailed, match="without its zone"):
            client.call(Club.open)
        cls.export_once(client, turn)

    @staticmethod
    def read(node):
        return node.call(Club.show)


class Status(enum.Enum):
    OPEN = 1
    PAID = 2


class Invoices(Replicated):
    states: dict[int, Status]

    @command
    def add(self, number: int, status: Status) -> None:
        self.states[number] = status


def add_migration(base):
    class Invoices(base):
        snapshot_version = 2

        paid_before: list[int]

        @migrates(from_version=1, enums=[Status])
        def find_paid(self, state: dict) -> dict:
            paid = [number for number, status in state["states"].items() if status is Status.PAID]
            return state | {"paid_before": paid}

        @query
        def show(self) -> dict[str, list[int]]:
            return {"numbers": list(self.states), "paid before": list(self.paid_before)}

    return Invoices


MigratedInvoices = add_migration(Invoices)


class ChosenEnums:
    """A deploy whose migration gets the members of an enum."""

    create = create_with_other_code = MigratedInvoices
    create_first = Invoices
    first_program = "first"
    settings = {"program": "second", "log_keep_entries": 1000}

    @staticmethod
    def write(client, address, turn):
        client.call(Invoices.add, 2 * turn, Status.PAID)
        client.call(Invoices.add, 2 * turn + 1, Status.OPEN)

    @staticmethod
    def read(node):
        return node.call(MigratedInvoices.show)


class StrictRecords(RecordsAndErrors):
    """Writes the sample of its base class, whose command `deliver` version 10 refuses: it would lose an enum."""

    @classmethod
    def write(cls, client, address, turn):
        client.call(Depot.stock, turn)
        with pytest.raises(ApplyFailed, match="plain value"):
            client.call(Depot.deliver, turn)
        client.call(Depot.weigh, turn)
        assert cls.crates_at_first_rejection(client) == CRATES_PER_TURN


PROGRAMS = {
    "sql-rules": SqlRules,
    "value-rules": ValueRules,
    "chosen-enums": ChosenEnums,
    "records-and-errors": StrictRecords,
}
