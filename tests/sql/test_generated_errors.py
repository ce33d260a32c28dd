"""Generated programs that catch any error and go on, on connections of every mode.

What a call has reported as done is stored once, what it has reported as not done is absent, and what has an unknown
outcome is stored at most once.
"""

import asyncio
import itertools
import random
from collections import Counter

import pytest

from octopii import sql
from octopii.sql.client import sender
from tests.sql.careless_programs import Belief, Program, call_blocking, run_on_tasks, run_on_threads
from tests.sql.faulty_calls import Fault, faults  # noqa: F401
from tests.sql.locking_connections import cluster, connect, rows  # noqa: F401

# ruff: noqa: F811  (the fixtures)

pytestmark = pytest.mark.filterwarnings("ignore:commit.. has succeeded")

MODES = {
    "optimistic": {"transactions": "optimistic"},
    "locking": {"transactions": "locking"},
    "serializable": {"transactions": "locking", "autocommit": False},
    "optimistic with BEGIN": {"transactions": "optimistic", "autocommit": True},
    "locking with BEGIN": {"transactions": "locking", "autocommit": True},
    "sqlite3": {"transactions": "sqlite3"},
    "sqlite3 always open": {"transactions": "sqlite3", "autocommit": False},
    "sqlite3 with BEGIN": {"transactions": "sqlite3", "autocommit": True},
}
ASYNC_MODES = [mode for mode in MODES if "sqlite3" not in mode]

SEEDS = [0, pytest.param(1, marks=pytest.mark.slow), *(pytest.param(n, marks=pytest.mark.heavy) for n in range(2, 20))]
TRANSACTIONS = 24


class Run:
    """The faults, the other writer and the beliefs of one test."""

    def __init__(self, connect, faults, monkeypatch, seed):
        self.rng = random.Random(seed)
        self._connect = connect
        self._faults = faults
        self._numbers = itertools.count(1)
        self._beliefs = {}
        self._other = connect(autocommit=True, busy_timeout=0)
        connect(autocommit=True).execute("INSERT INTO t VALUES (0, 0)")
        if self.rng.random() < 0.3:
            monkeypatch.setattr(sender, "PART_STATEMENTS", 2)  # so that transactions are uploaded

    def programs(self, db, callers):
        """Return the programs that share a connection, and let faults begin."""
        self._db = db
        # The number of calls depends on timing, so they must not draw from the generator of the programs.
        fault_rng = random.Random(self.rng.random())
        self._choose = lambda: fault_rng.choice(list(Fault)) if fault_rng.random() < 0.2 else None
        self._faults.choose = self._choose
        programs = (Program(db, self.rng, self._numbers, self._beliefs, is_shared=callers > 1) for _ in range(callers))
        return [program.transactions(TRANSACTIONS // callers) for program in programs]

    def maybe_disturb(self):
        """Change the row that the programs read, unless their connection holds the turn."""
        if self.rng.random() < 0.15 and not self._db._channel.has_turn:
            self._faults.fail_all(None)
            # The turn may still be on its way back, and waiting here would stop the event loop that returns it.
            call_blocking(self._other, "execute", "UPDATE t SET n = n - 1 WHERE id = 0")
            self._faults.choose = self._choose

    def check(self):
        """Compare the table with what the programs believe."""
        self._faults.fail_all(None)
        stored = Counter(n for _, n in rows(self._connect))
        wrong = {n: (belief, stored[n]) for n, belief in self._beliefs.items() if stored[n] not in belief.value}
        assert wrong == {}
        assert self._faults.count > 0
        assert {Belief.DONE, Belief.NOT_DONE} <= set(self._beliefs.values())


@pytest.fixture
def start(connect, faults, monkeypatch):
    """Returns the `Run` of a seed."""
    return lambda *seed: Run(connect, faults, monkeypatch, repr(seed))


def cases(modes):
    """Several callers cannot share a connection that needs BEGIN: the second BEGIN would fail."""
    return [(mode, callers) for mode in modes for callers in (1, 3) if callers == 1 or "BEGIN" not in mode]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("mode", "callers"), cases(MODES))
def test_a_blocking_connection_reports_what_it_has_stored(connect, start, mode, callers, seed):
    """Its threads are known to be independent, as they are once their calls have overlapped."""
    run, db = start(mode, callers, seed), connect(check_same_thread=False, **MODES[mode])
    db._runner.state.callers.is_concurrent = callers > 1
    run_on_threads(db, run.programs(db, callers), run.rng, run.maybe_disturb)
    db.close()
    run.check()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("mode", "callers"), cases(ASYNC_MODES))
def test_an_async_connection_reports_what_it_has_stored(cluster, start, mode, callers, seed):
    """Tasks are told apart even if their calls never overlap."""
    run = start("async", mode, callers, seed)

    async def main():
        db = sql.connect_async(cluster.addresses[1], **MODES[mode])
        await run_on_tasks(db, run.programs(db, callers), run.rng, run.maybe_disturb)
        await db.close()

    asyncio.run(main())
    run.check()
