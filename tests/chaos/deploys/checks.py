"""The state of the shop, and how it must agree with what the callers were told.

The first word of a write's name says what it makes: an "order" and its job, a "sale" row and its job, a "statement"
row alone, or a "job" alone.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields
from itertools import pairwise
from typing import Any, NamedTuple

from octopii import Client, sql
from tests.chaos.deploys.shop import Orders

REFUSED, UNKNOWN = "refused or rejected", "outcome unknown"

Record = tuple[int, str, int, int]
"""An order or a row: position, name, release, and a lock's token or a random number."""

Outcome = Record | int | str
"""The acknowledged record or id of a job, or else `REFUSED` or `UNKNOWN`."""


class Job(NamedTuple):
    """A job, and the name of the write that has made it."""

    id: int
    name: str
    state: str
    result: Any


@dataclass
class State:
    """All that a cluster stores for the shop."""

    orders: list[Record]
    rows: list[Record]
    jobs: list[Job]
    keys: dict[str, bytes]


async def read_state(client: Client, consistency: str = "linearizable") -> State:
    """Read the state of a cluster to which nobody writes. A stale read shows the orders and rows of one node."""
    async with sql.connect_async(client, autocommit=True, consistency=consistency) as db:
        rows = await (await db.execute("SELECT * FROM sale ORDER BY position")).fetchall()
    jobs = await asyncio.gather(*(client.jobs.get(job.id).info() for job in await client.jobs.list()))
    return State(
        orders=await client.call(Orders.listed.options(consistency=consistency)),
        rows=rows,
        jobs=[Job(job.id, job.key, job.state, job.result) for job in jobs],
        keys={key: item.value for key, item in (await client.kv.get_prefix("")).items()},
    )


def contradictions(state: State, outcomes: Mapping[str, Outcome]) -> list[str]:
    """Return where a state contradicts the outcomes of the writes, or itself."""
    records = [*state.orders, *state.rows]
    stored = {record[1]: record for record in records} | {job.name: job.id for job in state.jobs if _is_job(job.name)}
    found = [f"{name} was applied {times} times" for name, times in _repeated(record[1] for record in records)]
    found += [f"{name} has {times} jobs" for name, times in _repeated(job.name for job in state.jobs)]
    found += [f"{name} was never sent" for name in stored.keys() - outcomes.keys()]
    for name, outcome in outcomes.items():
        if outcome != UNKNOWN and stored.get(name, REFUSED) != outcome:
            found.append(f"{name} was answered with {outcome}, but the state has {stored.get(name)}")
    with_jobs, jobs = {name for name in stored if not name.startswith("statement")}, {job.name for job in state.jobs}
    found += [f"{name} lacks its job" for name in with_jobs - jobs]
    found += [f"{name} has a job, but was not applied" for name in jobs - with_jobs]
    for job in state.jobs:
        if job.state == "succeeded" and job.result != f"receipt for {job.name}":
            found.append(f"the job of {job.name} has the result {job.result!r}")
    for earlier, later in pairwise(order for order in state.orders if order[3]):
        if later[3] < earlier[3]:
            found.append(f"{later} follows {earlier}, whose lock has a higher token")
    return found


def differences(state: State, other: State) -> list[str]:
    """Return how the parts of a state differ from those of the state that it should equal."""
    found = []
    for part in (each.name for each in fields(State)):
        mine, wanted = (getattr(each, part) for each in (state, other))
        if mine != wanted:
            mine, wanted = (set(each.items() if part == "keys" else each) for each in (mine, wanted))
            found.append(f"its {part} lack {sorted(wanted - mine)[:3]}, and have {sorted(mine - wanted)[:3]} besides")
    return found


def _is_job(name: str) -> bool:
    return name.startswith("job")


def _repeated(names: Iterable[str]) -> list[tuple[str, int]]:
    return [(name, times) for name, times in Counter(names).items() if times > 1]
