"""Programs for what cluster version 7 stores. As in `programs.py`, leave them as they are."""

import contextlib
from decimal import Decimal

import msgspec
import pytest

from octopii import TypedStateMachine, command, query, sql, task


class Price(msgspec.Struct, frozen=True, omit_defaults=True):
    cents: int
    currency: str = "EUR"
    tax: Decimal = Decimal(0)


@task(name="bundles.announce")
def announce(prices: dict[frozenset[str], int]) -> None:
    """No worker runs it."""


class Catalogue(TypedStateMachine, transactional=True):
    prices: list[Price]

    @command
    def offer(self, cents: int, currency: str) -> Price:
        """The currency is a copy of its default. The tax equals its default, but has other digits."""
        self.prices.append(Price(cents, currency, Decimal("0.00")))
        announce.enqueue({frozenset({"tea", "cup", "pot", "tray"}): cents})
        return Price(cents, self.prices[0].currency)

    @query
    def show(self) -> list[str]:
        return [repr(price) for price in self.prices]


class CanonicalValues:
    """Values whose encoding differed between members, up to version 6."""

    create = Catalogue

    @staticmethod
    def write(client, address, turn):
        client.call(Catalogue.offer, turn, "EUR")

    @staticmethod
    def read(node):
        return {"prices": node.call(Catalogue.show), "jobs": len(node.jobs.list())}


SCHEMA = [
    "CREATE TABLE sums (total)",
    "CREATE VIRTUAL TABLE areas USING rtree(id, low, high)",
    "INSERT INTO areas VALUES (1, 0, 1), (2, 0, 1)",
    "CREATE TABLE taxis (id INTEGER PRIMARY KEY, place)",
    "INSERT INTO taxis VALUES (1, 0), (2, 0)",
    "CREATE TRIGGER moved AFTER UPDATE ON taxis BEGIN UPDATE areas SET high = new.place WHERE id = new.id; END",
]

ADD_SUM = """
    INSERT INTO sums WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?)
    SELECT sum(n) FROM numbers
"""


class GuardedSql:
    """Writes far below and far above their budget, and one that halted all members up to version 6."""

    create = sql.SqliteStateMachine

    @staticmethod
    def write(client, address, turn):
        with contextlib.closing(sql.connect(address, autocommit=True)) as db:
            if turn == 1:
                for statement in SCHEMA:
                    db.execute(statement)
            db.execute(ADD_SUM, [turn])
            db.execute(ADD_SUM, [20_000 + turn])
            with pytest.raises(sql.OperationalError, match="locked"):
                db.execute("UPDATE taxis SET place = 5 WHERE id = (SELECT id FROM areas WHERE low <= 0 LIMIT 1)")

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            return {name: repr(db.execute(f"SELECT * FROM {name}").fetchall()) for name in ("sums", "areas", "taxis")}


PROGRAMS = {"canonical-values": CanonicalValues, "guarded-sql": GuardedSql}
