"""A short transaction from eight processes: as a command of a class with tables, as locking SQL, and on PostgreSQL."""

import contextlib
import multiprocessing
import time
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from bench import delays, measure, octopii_cluster, table_bank
from bench.django_requests import PROCESSES
from bench.measure import Contestant, Effort, Row
from bench.peers import postgresql
from octopii import sql

SECONDS = 3.0
"""Length of one measurement."""

_URL = "postgresql://{USER}:{PASSWORD}@{HOST}:{PORT}/{NAME}?sslmode=disable"


class _Callers:
    """Processes that each keep one connection to a database."""

    def __init__(self, connect: Callable[[str], table_bank.Ways], address: str) -> None:
        self._transfers = 0
        self._pipes: list[Connection] = []
        self._processes = []
        context = multiprocessing.get_context("spawn")  # only a new program loads the library of the delays
        for _ in range(PROCESSES):
            ours, theirs = context.Pipe()
            process = context.Process(target=table_bank.serve, args=(theirs, connect, address), daemon=True)
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self._processes.append(process)

    def rate(self, way: str, seconds: float) -> float:
        """Return the transfers per second of all processes together."""
        began = time.monotonic()
        for pipe in self._pipes:
            pipe.send((way, began + seconds))
        transfers = sum(pipe.recv() for pipe in self._pipes)
        self._transfers += transfers
        return transfers / (time.monotonic() - began)

    def check(self, db: Any) -> None:
        """Assert that the database has lost no write."""
        found = tuple(db.execute(table_bank.TOTALS).fetchone())
        expected = (0, self._transfers)
        assert found == expected, f"the balances and the number of entries are {found} instead of {expected}"

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()


@contextlib.contextmanager
def _on_octopii(seconds: float, name: str, settings: dict[str, str]) -> Iterator[dict[str, Contestant]]:
    with (
        octopii_cluster.serving("--state-machine=bench.table_bank:Bank", **settings) as (address, _),
        contextlib.closing(_Callers(table_bank.octopii_ways, address)) as callers,
    ):
        yield {
            f"{name}, a command": partial(callers.rate, "command", seconds),
            f"{name}, a locking SQL transaction": partial(callers.rate, "locking", seconds),
        }
        with contextlib.closing(sql.connect(address)) as db:
            callers.check(db)


@contextlib.contextmanager
def _on_postgresql(seconds: float) -> Iterator[dict[str, Contestant]]:
    with postgresql.running() as (name, settings):
        url = _URL.format_map(settings)
        with table_bank.connect_to_postgresql(url) as db:
            db.execute(table_bank.SCHEMA.format(serial="BIGSERIAL", accounts=table_bank.ACCOUNTS))
            db.execute(table_bank.STORED_FUNCTION)
            with contextlib.closing(_Callers(table_bank.postgresql_ways, url)) as callers:
                yield {
                    f"{name}, statements": partial(callers.rate, "statements", seconds),
                    f"{name}, a stored function": partial(callers.rate, "function", seconds),
                }
                callers.check(db)


def rows(effort: Effort) -> Iterator[Row]:
    """One row without delays, and one with them."""
    seconds = SECONDS * effort.share
    with contextlib.ExitStack() as stack:
        conditions = stack.enter_context(delays.preloaded())
        contestants: dict[str, Contestant] = {}
        for name, settings in octopii_cluster.variants(effort).items():
            contestants |= stack.enter_context(_on_octopii(seconds, name, settings))
        note = delays.note()
        if effort.peers and postgresql.is_available():
            contestants |= stack.enter_context(_on_postgresql(seconds))
        elif effort.peers:
            note = f"{postgresql.MISSING} {note}".strip()
        for suffix in conditions:
            figures = measure.take_turns(contestants, rounds=effort.rounds)
            title = f"Two reads and three writes, {PROCESSES} processes{suffix}"
            yield Row(title=title, unit="transactions/s", figures=figures, note=note)
