"""Statements that only read. They have a connection of their own, which sees only what is committed."""

import apsw

from octopii.sql.database import Database, TooManySteps
from octopii.sql.messages import Failure, NeedsWrite, Result, Statement


class Reader:
    """Runs the statements of `Read` on a database file that exists."""

    def __init__(self, path: str) -> None:
        self._database = Database(path, read_only=True)

    def read(self, statement: Statement, *, time: float, seed: int) -> Result | Failure | NeedsWrite:
        """Run a statement at `time` (UTC seconds), with random numbers from `seed`."""
        database = self._database
        for counts_steps in (False, True):
            database.begin(time=time, seed=seed, counts_steps=counts_steps)
            try:
                result = database.run(statement)
            except TooManySteps:
                continue
            finally:
                database.roll_back()
            is_write = isinstance(result, Failure) and result.code & 0xFF == apsw.SQLITE_READONLY
            return NeedsWrite() if is_write else result
        raise AssertionError("steps that are counted have a limit")

    def on_schema_change(self) -> None:
        """Read the schema again before the next statement."""
        self._database.is_schema_stale = True

    def close(self) -> None:
        """Close the file."""
        self._database.close()
