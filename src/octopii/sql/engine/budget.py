"""The work that a write may do in the log without a trial, from `SQL_GUARDS_VERSION` on.

Nothing can interrupt a command, so a mistaken statement would stop all members at once. A write that exceeds its budget
is therefore undone. Its client then tries it on one member, where it has a timeout.

Only a write whose work can be out of proportion to its table has a budget. That is decided by its words and by the
names in the schema, because SQLite's authorizer does not see a cached statement. A false match only costs a trial.
"""

from collections.abc import Set
from functools import cached_property

from octopii.sql.engine.connection_state import ConnectionState
from octopii.sql.messages import Statement
from octopii.sql.tokens import first_word, unquote, words

# These decide what an entry does, so a change needs a new cluster version.
MAX_CHECKS = 10
"""Maximum checks of the steps, each after `STEPS_PER_CHECK`: a few milliseconds."""

MAX_RECURSIVE_CHECKS = 3
"""The same for a recursive query. The bytes of its paths grow with the square of its steps."""

MAX_WRITTEN_BYTES = 32 << 20
"""Maximum bytes of large rows, of which each takes only a few steps."""

MAX_PARAMETER_SETS = 200
"""Maximum rows of an `executemany`. An exact count of their steps would have to compile the statement for each."""

_JSON_AGGREGATES = frozenset({"json_group_array", "json_group_object", "jsonb_group_array", "jsonb_group_object"})


class OverBudget(Exception):
    """A statement needs a trial. Its transaction has to be rolled back."""


class Budget:
    """What one run of a statement has spent."""

    def __init__(self, statement: Statement, state: ConnectionState, *, is_exact: bool) -> None:
        self._statement = statement
        self._state = state
        self._is_exact = is_exact
        self._checks = 0
        self._written_bytes = 0
        self.is_compiling: bool = False
        """The planner reports steps too, but not on a member that has the statement cached."""
        self.is_spent: bool = False

    @cached_property
    def _words(self) -> set[str]:
        """Reading these takes longer than a cheap write, so it is put off until a limit is near."""
        return set(words(self._statement.text.lower()))

    @cached_property
    def _applies(self) -> bool:
        if "select" in self._words:
            return True
        if first_word(self._statement.text) not in ("insert", "replace", "update", "delete", "with"):
            return False
        return {"update", "from"} <= self._words or self._mentions(self._state.indirect_tables)

    def _mentions(self, names: Set[str]) -> bool:
        return not names.isdisjoint(map(unquote, self._words))

    def check_start(self, *, has_recursive_triggers: bool) -> None:
        """Raise `OverBudget` if the statement must not even begin."""
        # These two can exhaust the memory before the first check. SQLite limits a growing JSON value only from 3.55 on.
        builds_json = "_group_" in self._statement.sql.lower() and self._mentions(_JSON_AGGREGATES)
        may_recurse = has_recursive_triggers and self._mentions(self._state.indirect_tables)
        # A full-text table compiles its view within a statement's steps, and only once for each connection.
        is_uncountable = self._state.has_indexed_view or len(self._statement.parameters) > MAX_PARAMETER_SETS
        if (builds_json or may_recurse or is_uncountable) and self._applies:
            raise OverBudget

    def on_steps(self) -> bool:
        """The statement has taken `STEPS_PER_CHECK` more steps. Return whether it has to stop."""
        if self.is_compiling:
            return False
        self._checks += 1
        limit = MAX_RECURSIVE_CHECKS if {"with", "union"} <= self._words else MAX_CHECKS
        if not self._is_exact:
            limit //= 2  # so that what passes here also passes on a member that counts exactly
        self.is_spent |= self._checks > limit and self._applies
        return self.is_spent

    def on_large_row(self, size: int) -> bool:
        """The statement writes a large row. Return whether it has to stop."""
        self._written_bytes += size
        self.is_spent |= self._written_bytes > MAX_WRITTEN_BYTES and self._applies
        return self.is_spent
