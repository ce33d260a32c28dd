"""The work that a write may do in the log without a trial, from `SQL_GUARDS_VERSION` on.

Nothing can interrupt a command, so a mistaken statement would stop all members at once. A write that exceeds its budget
is therefore undone. Its client then tries it on one member, where it has a timeout.

Only a write whose work can be out of proportion to its table has a budget. That is decided by its words and by the
names in the schema, because SQLite's authorizer does not see a cached statement. A false match only costs a trial.

The steps of a statement depend on the version of SQLite, so ordinary writes should stay far below their budget. From
`WIDE_BUDGET_VERSION` on, it is narrow only if a value can grow with each step, or if the steps prove to be costly.
"""

from collections.abc import Callable, Set
from functools import cached_property

from octopii.sql.engine.calls import STEPS_PER_CALL
from octopii.sql.engine.connection_state import JSON_AGGREGATES, ConnectionState
from octopii.sql.messages import Statement
from octopii.sql.tokens import first_word, unquote, words

# These decide what an entry does, so a change needs a new cluster version.
MAX_CHECKS = 10
"""Maximum checks of the steps, each after `STEPS_PER_CHECK`: a few milliseconds."""

MAX_WIDE_CHECKS = 200
"""The same from `WIDE_BUDGET_VERSION` on, if no value can grow: a scan of a few hundred thousand rows."""

MAX_WIDE_CALL_STEPS = 40_000 * STEPS_PER_CALL
MAX_WIDE_ROW_BYTES = 64 << 20
"""Calls of functions in Python, and bytes of rows that are not large, after which the budget is no longer wide.

Each takes only a few steps. Half of each limit is more than a statement can spend between two checks.
"""

MAX_RECURSIVE_CHECKS = 3
"""Maximum checks of a recursive query. The bytes of its paths grow with the square of its steps."""

MAX_WRITTEN_BYTES = 32 << 20
"""Maximum bytes of large rows, of which each takes only a few steps."""

MAX_PARAMETER_SETS = 200
"""Maximum rows of an `executemany`. An exact count of their steps would have to compile the statement for each."""

REPLAY_ADVICE = (
    "if the package apsw has changed, first go back to the earlier apsw, and upgrade it only after a clean stop: the "
    "log has SQL writes that may have a budget of steps, which each version counts differently, so --accept-replay can "
    "lose such writes or apply them twice"
)


class OverBudget(Exception):
    """A statement needs a trial. Its transaction has to be rolled back."""


class Budget:
    """What one run of a statement has spent. `scans_child` is `Database._scans_child`, which takes milliseconds.

    `is_wide` turns on all rules of `WIDE_BUDGET_VERSION`, also that for foreign keys.
    """

    def __init__(
        self,
        statement: Statement,
        state: ConnectionState,
        scans_child: Callable[[Statement], bool],
        *,
        is_exact: bool,
        is_wide: bool,
    ) -> None:
        self._statement = statement
        self._state = state
        self._scans_child = scans_child
        self._is_exact = is_exact
        self._is_wide = is_wide
        self._checks = 0
        self._call_steps = 0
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

    @cached_property
    def _applies_to_foreign_key(self) -> bool:
        # The steps of a longer `executemany` cannot be counted. Its plan alone is no reason for a trial, because the
        # child table may be empty, or the scan may run only while a deferred key is violated.
        is_countable = len(self._statement.parameters) <= MAX_PARAMETER_SETS
        return self._is_wide and is_countable and self._scans_child(self._statement)

    @cached_property
    def _may_grow(self) -> bool:
        # Members differ in what they have compiled. But only an exact count undoes a write, and its new connection has
        # compiled nothing else. A connection that has the statement cached has compiled it too, so a first run is never
        # more lenient than that count. The words spare most writes the second run.
        return self._state.has_compiled_growth and (
            "with" in self._words or self._mentions(self._state.indirect_tables)
        )

    def _mentions(self, names: Set[str]) -> bool:
        return not names.isdisjoint(map(unquote, self._words))

    def check_start(self, *, has_recursive_triggers: bool) -> None:
        """Raise `OverBudget` if the statement must not even begin."""
        # These two can exhaust the memory before the first check.
        builds_json = "_group_" in self._statement.sql.lower() and self._mentions(JSON_AGGREGATES)
        may_recurse = has_recursive_triggers and self._mentions(self._state.indirect_tables)
        has_many_rows = len(self._statement.parameters) > MAX_PARAMETER_SETS
        # A full-text table compiles its view within a statement's steps, and only once for each connection.
        if (builds_json or may_recurse or self._state.has_indexed_view or has_many_rows) and self._applies:
            raise OverBudget

    def on_steps(self, call_steps: int, row_bytes: int) -> bool:
        """The statement has taken `STEPS_PER_CHECK` more steps. Return whether it has to stop.

        `call_steps` are those of its calls since the last check, and `row_bytes` is `RowChanges.small_row_bytes`.
        """
        if self.is_compiling:
            return False
        self._checks += 1
        self._call_steps += call_steps
        margin = 1 if self._is_exact else 2  # so that what passes here also passes on a member that counts exactly

        is_costly = margin * self._call_steps > MAX_WIDE_CALL_STEPS or margin * row_bytes > MAX_WIDE_ROW_BYTES
        if self._is_wide and not is_costly and not self._may_grow:
            limit = MAX_WIDE_CHECKS
        else:
            limit = MAX_RECURSIVE_CHECKS if {"with", "union"} <= self._words else MAX_CHECKS
        self.is_spent |= margin * self._checks > limit and (self._applies or self._applies_to_foreign_key)
        return self.is_spent

    def on_large_row(self, size: int) -> bool:
        """The statement writes a large row. Return whether it has to stop."""
        self._written_bytes += size
        self.is_spent |= self._written_bytes > MAX_WRITTEN_BYTES and self._applies
        return self.is_spent
