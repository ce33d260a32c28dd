"""Programs for what cluster version 6 stores. As in `programs.py`, leave them as they are."""

import contextlib
import dataclasses
import enum
import hashlib
from typing import Generic, TypeVar

import pytest
from pydantic import BaseModel

from octopii import CommandError, TypedStateMachine, command, query, sql

T = TypeVar("T")

CRATES_PER_TURN = 300
"""They fill several small blocks of a snapshot, but less than one block of cluster version 5."""


class DepotError(CommandError):
    pass


class TooFew(DepotError):
    """Only its base class is listed in `errors`."""

    def __init__(self, left: int) -> None:
        super().__init__(f"only {left} left")
        self.left = left


class Status(enum.Enum):
    NEW = "new"


class Delivery(BaseModel, use_enum_values=True):
    status: Status = Status.NEW


class Page(BaseModel, Generic[T]):
    items: list[T]


@dataclasses.dataclass
class Crate:
    number: int
    label: str


class Shelf(TypedStateMachine, transactional=True):
    crates: list[Crate]

    @command
    def stock(self, turn: int) -> None:
        self.crates.extend(Crate(number, f"turn {turn} " * 15) for number in range(CRATES_PER_TURN))


class Depot(Shelf):
    errors = (DepotError,)

    deliveries: list[Delivery]
    pages: list[Page[int]]
    weights: set[float]
    turns_by_weight: dict[float, list[int]]

    @command
    def deliver(self, turn: int) -> Page[int]:
        """Cluster version 5 refuses each of these lines."""
        Shelf.stock(self, turn)
        self.deliveries.append(Delivery())
        self.pages.append(Page(items=[turn]))
        return Page(items=[turn])

    @command
    def weigh(self, turn: int) -> set[float]:
        self.turns_by_weight[float("nan")] = [turn]
        self.weights = {*self.weights, float(turn), float("nan"), float(-turn)}
        return self.weights

    @command
    def take_too_many(self) -> None:
        raise TooFew(len(self.crates))

    @query
    def show(self) -> dict[str, str]:
        crates = repr([(crate.number, crate.label) for crate in self.crates])
        return {
            "crates": f"{len(self.crates)}, {hashlib.sha256(crates.encode()).hexdigest()}",
            "deliveries": repr([delivery.status for delivery in self.deliveries]),
            "pages": repr([list(page.items) for page in self.pages]),
            "weights": repr(sorted(map(repr, self.weights))),
            "turns by weight": repr([(weight, list(turns)) for weight, turns in self.turns_by_weight.items()]),
        }


class RecordsAndErrors:
    """Small blocks of records, NaN, commands that version 5 refuses, and a stored error of an unlisted class."""

    create = Depot
    settings = {"idempotency_ttl": 86_400}

    @staticmethod
    def crates_at_first_rejection(caller):
        """Only the first call runs the command. The others get the stored error."""
        with pytest.raises(TooFew) as raised:
            caller.call(Depot.take_too_many.options(idempotency_key="too many"))
        return raised.value.left

    @classmethod
    def write(cls, client, address, turn):
        client.call(Depot.deliver, turn)
        client.call(Depot.weigh, turn)
        assert cls.crates_at_first_rejection(client) == CRATES_PER_TURN

    @classmethod
    def read(cls, node):
        return {**node.call(Depot.show), "crates at the first rejection": cls.crates_at_first_rejection(node)}


SCHEMA = [
    "CREATE TABLE authors (id INTEGER PRIMARY KEY)",
    "CREATE TABLE books (author REFERENCES authors)",
    "CREATE VIRTUAL TABLE titles USING fts4(title)",
    "CREATE VIRTUAL TABLE texts USING fts5(text, content='', contentless_delete=1)",
    "CREATE TABLE steps (n)",
    "CREATE VIEW all_steps AS SELECT * FROM steps",
]

QUERIES = [
    "SELECT * FROM authors",
    "SELECT * FROM books",
    "SELECT * FROM all_steps",
    "SELECT rowid, title FROM titles WHERE title MATCH 'title'",
    "SELECT rowid FROM texts('text')",
    "SELECT v FROM texts_config WHERE k = 'pgsz'",
]


class PragmasAndSearch:
    """SQL whose results or digests depended on what a connection had run before, up to version 5."""

    create = sql.SqliteStateMachine

    @classmethod
    def write(cls, client, address, turn):
        with contextlib.closing(sql.connect(address, autocommit=True)) as db:
            if turn == 1:
                for statement in SCHEMA:
                    db.execute(statement)
            cls.write_with_pragmas(db, turn)
            cls.write_with_flags(db, turn)
            cls.write_full_text(db, turn)

    @staticmethod
    def write_with_pragmas(db, turn):
        db.execute("PRAGMA foreign_keys = ON")
        db.execute("BEGIN")
        db.execute("PRAGMA defer_foreign_keys = ON")
        db.execute("INSERT INTO books VALUES (?)", [turn])
        db.execute("INSERT INTO authors VALUES (?)", [turn])
        db.execute("COMMIT")
        with pytest.raises(sql.IntegrityError):
            db.execute("INSERT INTO books VALUES (?)", [-turn])

    @staticmethod
    def write_with_flags(db, turn):
        db.executescript(f"""
            BEGIN;
            CREATE TRIGGER down AFTER INSERT ON steps WHEN new.n BEGIN INSERT INTO steps VALUES (new.n - 1); END;
            PRAGMA recursive_triggers = ON; INSERT INTO steps VALUES ({turn} + 2);
            CREATE TABLE copy AS SELECT * FROM steps; DROP TABLE steps;
            PRAGMA legacy_alter_table = ON; ALTER TABLE copy RENAME TO steps;
            COMMIT;
            PRAGMA query_only = ON;
        """)
        with pytest.raises(sql.OperationalError, match="readonly"):
            db.execute("DELETE FROM steps")
        db.execute("PRAGMA query_only = OFF")

    @staticmethod
    def write_full_text(db, turn):
        """Nothing is deleted from `texts`, because the outcome of that depends on the version of SQLite."""
        db.execute("DELETE FROM titles")
        db.execute("INSERT INTO texts (texts, rank) VALUES ('pgsz', ?)", [100 * turn])
        for row in turn, 10 + turn:
            db.execute("INSERT INTO titles (rowid, title) VALUES (?, ?)", [row, f"title {row}"])
            db.execute("INSERT INTO texts (rowid, text) VALUES (?, ?)", [row, f"text {row}"])
        db.execute("DELETE FROM titles WHERE rowid = ?", [turn])
        db.execute("INSERT INTO titles (titles) VALUES ('automerge=2')")

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            return {text: repr(db.execute(text).fetchall()) for text in QUERIES}


PROGRAMS = {"records-and-errors": RecordsAndErrors, "pragmas-and-search": PragmasAndSearch}
