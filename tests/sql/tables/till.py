"""A class with concurrent queries."""

import threading
from contextlib import suppress
from functools import cached_property

from octopii import CommandError, command, query, sql
from tests.sql.long_queries import ENDLESS, numbers


class Gate:
    """Lets a test hold a query between two statements."""

    reached = threading.Semaphore(0)
    is_open = threading.Event()


class Refused(CommandError):
    pass


class Base(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE sale (cents INTEGER, at REAL, receipt BLOB)",)

    def _count(self) -> int:
        return self.db.execute("SELECT count(*) FROM sale").fetchone()[0]

    @query(concurrent=True)
    def count(self) -> int:
        return self._count()


class Till(Base):
    errors = (Refused,)
    RATES = {"tax": 2}

    sales: int = 0

    @command
    def sell(self, cents: int, receipt_bytes: int = 0) -> int:
        self.sales += 1
        self.db.execute("INSERT INTO sale VALUES (?, ?, zeroblob(?))", (cents, self.clock.now(), receipt_bytes))
        return self.count()

    def _count(self) -> int:
        return super()._count()

    @property
    def _tax(self) -> int:
        return type(self).RATES["tax"]

    @cached_property
    def _name(self) -> str:
        return type(self).__name__

    @query
    def plain_count(self) -> int:
        return self._count()

    @query(concurrent=True)
    def helpers(self) -> tuple[int, int, int, int, str]:
        return super().count(), Base.count(self), self.plain_count(), self._tax, self._name

    @query(concurrent=True)
    def value(self, text: str) -> int | float | None:
        if not text:
            raise Refused("no statement")
        return self.db.execute(text).fetchone()[0]

    @query(concurrent=True)
    def misbehave(self, how: str) -> int:
        if how == "assign":
            self.sales = 5
        if how == "command":
            self.sell(1)
        if how == "constant":
            self.RATES["tax"] = 3
        return getattr(self, "sales", -1)

    @query(concurrent=True)
    def now(self) -> float:
        return self.clock.now()

    @query(concurrent=True)
    def times(self) -> tuple[float, float, float | None]:
        return self.clock.now(), *self.db.execute("SELECT unixepoch('subsec'), max(at) FROM sale").fetchone()

    @query(concurrent=True)
    def count_twice(self) -> list[int]:
        first = self._count()
        Gate.reached.release()
        assert Gate.is_open.wait(60)
        return [first, self._count()]

    @query(concurrent=True)
    def slow_count(self, rows: int) -> int:
        return self.db.execute(f"SELECT count(*) FROM sale, {numbers(rows)}").fetchone()[0]

    @query(concurrent=True)
    def never_return(self, where: str) -> int:
        Gate.reached.release()
        if where == "statement":
            self.db.execute(ENDLESS)
        with suppress(BaseException):
            while True:
                pass
        while True:
            pass

    @query(concurrent=True)
    def thread(self) -> str:
        return f"{threading.current_thread().name} {threading.get_ident()}"
