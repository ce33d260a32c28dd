"""The rows that one command changes, including the commands that it calls."""

import sqlite3
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import apsw

from octopii.machine_api.outbox import is_in_effect
from octopii.sql.messages import Failure, Result, Statement, encode
from octopii.sql.tables.database import Tables, replicated_error
from octopii.sql.tables.writes import OpenWrites
from octopii.version import PARAMETER_LIMIT_VERSION

MAX_PARAMETER_BYTES = 1 << 30
"""Maximum bytes of the parameters of all statements of a command, which `OpenWrites` keeps in memory until its end.

They are counted as MessagePack, so all members count alike.
"""

_SAVEPOINT: Final = Statement("SAVEPOINT nested")
_ROLL_BACK_TO_SAVEPOINT: Final = Statement("ROLLBACK TO nested")
_RELEASE_SAVEPOINT: Final = Statement("RELEASE nested")


class CommandTransaction:
    """Begins with the first statement, so a command without SQL leaves the database alone."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._writes: OpenWrites | None = None
        self._nested_commands = 0  # those that are running
        self._savepoints = 0  # one for each of these, the outermost first, once a statement has run within it
        self._parameter_bytes = 0  # also those of failed statements and nested commands, which are kept too
        self._ending_error: sqlite3.Error | None = None  # of a statement that has rolled back the whole transaction
        self._fault: BaseException | None = None  # of this host, within a statement

    def run_command(self, function: Callable[[Any], Any], argument: Any, commit_fields: Callable[..., None]) -> Any:
        """Run the outermost command. `commit_fields` checks its fields, calls its argument, and commits the fields."""
        try:
            result = function(argument)
            self._require_intact()
            if self._writes is not None:
                commit_fields(partial(self._tables.commit, self._writes))
        except BaseException as error:
            if self._writes is not None:
                self._tables.roll_back()
            # The command may have caught the fault, and raised an error that would count as its result.
            if self._fault is not None and self._fault is not error:
                raise self._fault  # noqa: B904  (the fault keeps its own cause)
            raise
        return result

    def run_nested(self, function: Callable[[Any], Any], argument: Any) -> Any:
        """Run a command that another one has called. If it raises, only its own rows are rolled back."""
        self._nested_commands += 1
        try:
            result = function(argument)
        except BaseException:
            self._end_nested(_ROLL_BACK_TO_SAVEPOINT, _RELEASE_SAVEPOINT)
            raise
        self._end_nested(_RELEASE_SAVEPOINT)
        return result

    def _end_nested(self, *statements: Statement) -> None:
        has_savepoint = self._savepoints == self._nested_commands
        self._nested_commands -= 1
        if not has_savepoint:
            return
        self._savepoints -= 1
        if self._fault is None and self._ending_error is None:  # otherwise the whole command fails anyway
            for statement in statements:
                self._run_own(statement)

    def execute(self, statement: Statement) -> Result:
        """Run a statement of the running command. Raises its error."""
        self._require_intact()
        for parameters in statement.parameters:
            self._parameter_bytes += len(encode(parameters))
            if self._parameter_bytes > MAX_PARAMETER_BYTES and is_in_effect(PARAMETER_LIMIT_VERSION):
                self._ending_error = _too_many_parameters()
                raise self._ending_error
        while self._savepoints < self._nested_commands:
            self._run_own(_SAVEPOINT)
            self._savepoints += 1
        return self._run(statement)

    def _run_own(self, statement: Statement) -> None:
        """Run a statement about a savepoint. If that fails, nested commands could no longer be undone."""
        try:
            self._run(statement)
        except sqlite3.Error as error:
            self._ending_error = error
            raise

    def _run(self, statement: Statement) -> Result:
        try:
            if self._writes is None:
                self._writes = self._tables.begin_command()
            result = self._writes.run(statement)
        except BaseException as error:
            self._fault = error
            raise
        if not isinstance(result, Failure):
            return result
        failure = replicated_error(result)
        if result.ends_transaction:
            self._ending_error = failure
        raise failure

    def _require_intact(self) -> None:
        """Fail a command that goes on after its earlier statements were rolled back, or may have been."""
        if self._fault is not None:
            raise self._fault
        if self._ending_error is not None:
            raise self._ending_error


def _too_many_parameters() -> sqlite3.Error:
    text = (
        f"the parameters of this command's statements exceed {MAX_PARAMETER_BYTES:,} bytes (MAX_PARAMETER_BYTES): "
        "split the work into several commands, or let SQL compute the values, as in UPDATE ... SET or INSERT ... SELECT"
    )
    return replicated_error(Failure(apsw.SQLITE_TOOBIG, text))
