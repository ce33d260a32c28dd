"""A workload for the simulator that adds to counters in a table, and its model."""

import random
from collections.abc import Hashable, Sequence
from typing import Any

from octopii.sim.checks.history import Query
from octopii.sim.checks.models import Model
from octopii.sim.traffic.workload import Workload
from octopii.sql.engine.trial import digest
from octopii.sql.messages import (
    Commit,
    Committed,
    Execute,
    Expected,
    Read,
    Result,
    Statement,
    Transaction,
    Tried,
    Try,
    decode_command,
    decode_query,
    encode,
)

COUNTERS = 4

CREATE = Statement("CREATE TABLE IF NOT EXISTS counter (id INTEGER PRIMARY KEY, n INTEGER, luck, at) WITHOUT ROWID")
ADD = """INSERT INTO counter (n, id) VALUES (?, ?)
    ON CONFLICT DO UPDATE SET n = n + excluded.n, luck = random(), at = CURRENT_TIMESTAMP"""
CREATED, ADDED = Expected(digest(Result())), Expected(digest(Result(row_count=1)))
TIME = 1e9


class CounterTableModel(Model):
    """What the counters in the table return. Each is a part of the state."""

    def partition_key(self, request: bytes) -> Hashable:
        """Return the id of the counter."""
        return int(_values(request)[1])

    def initial(self) -> Hashable:
        """Return a counter before its first change."""
        return 0

    def apply(self, state: Any, request: bytes) -> tuple[Hashable, Any]:
        """Add to the counter."""
        value: int = state + _values(request)[0]
        result = Result([("n", "INTEGER")], [(value,)], 1)
        if isinstance(request, Query):
            return state, encode(Tried(result, digest(result), TIME, only_reads=False))
        return value, encode(result if isinstance(decode_command(request), Execute) else Committed([0, 0]))


def _values(request: bytes) -> Any:
    message: Any = decode_query(request) if isinstance(request, Query) else decode_command(request)
    return (message if isinstance(message, Execute) else message.transaction).statements[-1].parameters[0]


def _statements(rng: random.Random, ending: str = " RETURNING n") -> list[Statement]:
    return [CREATE, Statement(ADD + ending, [[rng.choice((1, 2, 5)), rng.randrange(COUNTERS)]])]


class CounterTable(Workload):
    """Adds to counters in a table. A lost or repeated transaction is visible in every later result."""

    model = CounterTableModel()

    def command(self, rng: random.Random) -> bytes:
        """Add to one counter, in a transaction that creates the table if needed."""
        if rng.random() < 0.3:
            return encode(Commit(Transaction(TIME, rng.getrandbits(63), _statements(rng, ""), [CREATED, ADDED])))
        return encode(Execute(_statements(rng)))

    def query(self, rng: random.Random) -> bytes:
        """Try the same, in a transaction that is never committed."""
        return encode(Try(Transaction(TIME, rng.getrandbits(63), _statements(rng), [CREATED])))

    def check_states(self, states: Sequence[Any]) -> None:
        """All members have the same rows, with the same random numbers and times."""
        rows = {state.query(encode(Read(Statement("SELECT * FROM counter")))) for state in states}
        assert len(rows) == 1, rows
