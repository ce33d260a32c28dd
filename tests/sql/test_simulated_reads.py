"""Background reads in simulated clusters: commands, snapshots and faults come between their beginning and their end."""

import random
from collections.abc import Callable, Hashable
from typing import Any

import pytest

from octopii.sim import PROFILES
from octopii.sim.checks.history import Query
from octopii.sim.checks.models import Model
from octopii.sim.traffic.workload import Workload
from octopii.sim.world import node
from octopii.sql import SqliteStateMachine
from octopii.sql.engine import database
from octopii.sql.messages import Execute, Read, Result, Statement, encode

NUMBERS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300)"
COUNT = f"{NUMBERS} SELECT (SELECT count(*) FROM sqlite_schema) AS tables FROM (SELECT max(i) FROM n)"


class TableCount(Model):
    """Each command adds a table, and each query counts them."""

    def initial(self) -> Hashable:
        """Return no tables."""
        return 0

    def apply(self, state: Any, request: bytes) -> tuple[Hashable, Any]:
        """Return the number of tables."""
        state += not isinstance(request, Query)
        return state, encode(Result([("tables", None)], [(state,)]))


class SlowCounts(Workload):
    """Changes the schema under reads that are too slow for the apply thread."""

    model = TableCount()
    query_share = 0.8

    def command(self, rng: random.Random) -> bytes:
        """Add a table."""
        return encode(Execute([Statement(f"CREATE TABLE t{rng.getrandbits(63)} (x)"), Statement(COUNT)]))

    def query(self, rng: random.Random) -> bytes:
        """Count the tables."""
        return encode(Read(Statement(COUNT)))


@pytest.mark.parametrize(
    "profile",
    [pytest.param(each, marks=pytest.mark.integration if each == "chaos" else pytest.mark.heavy) for each in PROFILES],
)
def test_background_reads_are_linearizable(
    simulation: Callable[..., object], monkeypatch: pytest.MonkeyPatch, profile: str
) -> None:
    """The simulator runs them beside the apply thread, as a node does."""
    monkeypatch.setattr(database, "STEPS_PER_CHECK", 1000)
    runs, run = [], node.run_background_work
    monkeypatch.setattr(node, "run_background_work", lambda job, **how: runs.append(job.token) or run(job, **how))
    simulation(SqliteStateMachine, workload=SlowCounts, profile=profile, seeds=1, seconds=4.0)
    assert runs
