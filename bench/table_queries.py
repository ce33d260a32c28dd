"""Plain and concurrent queries of a class with tables: three processes of `octopii serve`, and a client in this one."""

import asyncio
from collections.abc import Iterator
from functools import partial

import uvloop

from bench import measure, octopii_cluster
from bench.measure import Effort, Row
from octopii import Client, query, sql
from octopii.typed import Method

ROWS = 10_000
SHARED_NOTE = "Plain queries that a client begins together share a request. Each concurrent query has its own."


class Items(sql.ReplicatedWithTables):
    """Has the same lookup twice."""

    schema = (
        f"""CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT);
        WITH n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS})
        INSERT INTO item SELECT i, 'item ' || i FROM n""",
    )

    @query
    def name(self, key: int) -> str:
        """Look up a row on the apply thread."""
        name: str = self.db.execute("SELECT name FROM item WHERE id = ?", (key,)).fetchone()[0]
        return name

    @query(concurrent=True)
    def name_concurrently(self, key: int) -> str:
        """Look up a row beside the commands."""
        name: str = self.db.execute("SELECT name FROM item WHERE id = ?", (key,)).fetchone()[0]
        return name


def _lookups(address: str, method: Method[[int], str], count: int, callers: int) -> float:
    async def work() -> None:
        keys = iter(range(count))

        async def repeat() -> None:
            for key in keys:
                await client.call(method, key % ROWS)

        async with Client(address) as client:
            await asyncio.gather(*(repeat() for _ in range(callers)))

    return measure.rate(count, lambda: uvloop.run(work()))


def rows(effort: Effort) -> Iterator[Row]:
    """Lookups by key, one at a time and many at once."""
    count = effort.count(30) * 100
    methods = {"plain": Items.name, "concurrent": Items.name_concurrently}
    with octopii_cluster.serving("--state-machine=bench.table_queries:Items") as (address, _):
        for callers, title, note in ((1, "one at a time", ""), (64, "64 in flight", SHARED_NOTE)):
            contestants = {name: partial(_lookups, address, each, count, callers) for name, each in methods.items()}
            figures = measure.take_turns(contestants, rounds=effort.rounds)
            yield Row(title=f"tables: lookups by key, {title}", unit="queries/s", figures=figures, note=note)
