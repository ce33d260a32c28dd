"""`ScriptTransaction`: runs the statements of one script, in a transaction that its caller commits."""

import sqlite3
from contextlib import closing
from typing import Final

import apsw

from octopii.environment.scripts import Moment, ScriptError
from octopii.sql.dumps.virtual_tables import shadow_table_owner
from octopii.sql.engine.database import Database
from octopii.sql.engine.vfs import HOST
from octopii.sql.flags import LIKE_FLAG, encode_flags, split_flags
from octopii.sql.messages import Failure, Row, Statement, Value
from octopii.sql.tables.counters import KeptCounters
from octopii.sql.tables.script_keys import alters_keys, find_broken_key
from octopii.sql.tables.script_text import ScriptText, dropped_or_renamed, drops_table, translate
from octopii.sql.tokens import main_verb, quote, tokens, unquote

# The actions of SQLite's authorizer that have a table as their first or second name.
_CHANGES_ROWS: Final = frozenset({
    apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE,
    apsw.SQLITE_DROP_TABLE, apsw.SQLITE_DROP_VTABLE,
})  # fmt: skip
_TABLE_IS_FIRST: Final = _CHANGES_ROWS | {apsw.SQLITE_READ, apsw.SQLITE_CREATE_TABLE}
_TABLE_IS_SECOND: Final = frozenset({
    apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_CREATE_INDEX, apsw.SQLITE_DROP_INDEX, apsw.SQLITE_CREATE_TRIGGER,
})  # fmt: skip

_TABLE_NAMES: Final = "SELECT name FROM sqlite_schema WHERE type = 'table'"

_NO_MOMENT: Final = (
    "reads the date or random numbers, perhaps through a default or a trigger, but a script has no clock and no random "
    "numbers on an empty database, where it meets only the rows that scripts insert: write a constant for those, leave "
    "them out, or change them in a command. During an upgrade from 1.8, it has none either, so finish that first, and "
    "let one command run"
)


class ScriptTransaction:
    """Its methods raise `ScriptError` without the name of the script, and `OSError` for a fault.

    Use it within `Database.running_script(check_action)`.
    """

    def __init__(self, database: Database, moment: Moment | None) -> None:
        self._database = database
        self._moment = moment
        self._time = 0.0 if moment is None else moment.time
        self._seed = 0 if moment is None else moment.seed
        self._running = ""  # the statement of the script; empty during our own
        self._own_flags = ""
        self._changed: set[str] = set()  # the tables whose rows or keys may have changed, in lower case
        self._dropped: set[str] = set()
        self._lost_an_index: set[str] = set()
        self._read: set[str] = set()  # by the running statement
        self.has_used_moment: bool = False

    def run(self, script: str) -> None:
        """Begin the transaction, and run the script."""
        text = ScriptText.parse(script)
        if reason := text.frame_error():
            raise ScriptError(reason)
        # SQLite's way to change a column is to copy the table, drop the original, and rename the copy. With foreign
        # keys, DROP TABLE would first delete each row, and a cascade would take the rows of other tables with them.
        # And a dump may fill a table before the one that it refers to, even if it does not turn them off.
        tables_of_dump = text.tables_of_dump()
        is_unchecked = text.turns_keys_off or bool(tables_of_dump) or drops_table(script)
        counters = KeptCounters(self.query) if self._keeps_counters(script) else None

        self._begin(text, foreign_keys=not is_unchecked)
        earlier_tables = self._list_tables()
        try:
            with closing(translate(text.statements, tables_of_dump)) as statements:
                for statement in statements:
                    self._run_statement(statement, counters)
        except sqlite3.Error as error:
            raise ScriptError(str(error)) from None

        if is_unchecked:
            # SQLite does not report the new name of a renamed table.
            changed = self._changed | (self._list_tables() - earlier_tables)
            if reason := find_broken_key(self.query, changed, self._lost_an_index):
                raise ScriptError(reason)

    def _keeps_counters(self, script: str) -> bool:
        if self._moment is None or not self._moment.follows_version_10:
            return False
        return all(unquote(token).lower() != "sqlite_sequence" for token in tokens(script))

    def _begin(self, text: ScriptText, *, foreign_keys: bool) -> None:
        # This flag cannot change within a transaction, so our own statements need it too.
        if text.statements and LIKE_FLAG in split_flags(text.statements[0].sql)[0]:
            self._own_flags = encode_flags({LIKE_FLAG})
        # With an exact count of steps from the start, the engine never asks to run a long script a second time.
        self._database.begin(
            time=self._time,
            seed=self._seed,
            counts_steps=True,
            foreign_keys=foreign_keys,
            as_in_1_0=False,
            is_of_class=True,
        )

    def _list_tables(self) -> set[str]:
        return {str(name).lower() for (name,) in self.query(_TABLE_NAMES)}

    def _run_statement(self, statement: Statement, counters: KeptCounters | None) -> None:
        text = statement.text
        if counters is not None:
            counters.before(text)

        HOST.has_read_time = False
        self._running = text
        self._read.clear()
        changes_before = self._database.counters.total_changes
        self._database.resume(self._time)  # an SQL function may have used another database
        result = self._database.run(statement)
        if isinstance(result, Failure) and not result.ends_transaction and self._renames_copy(text):
            # SQLite refuses to rename any table while a view or a trigger uses a missing one, although its manual has
            # the steps in this order. In the legacy mode it leaves them alone, and they then use the copy.
            flags = split_flags(statement.sql)[0] | {"legacy_alter_table"}
            result = self._database.run(Statement(encode_flags(flags) + text))
        self._running = ""
        if isinstance(result, Failure):
            raise ScriptError(f"{result.message}; the statement is {_excerpt(text)}; {_remedy(text)}")
        has_used_moment = HOST.has_read_time or self._database.used_random
        if self._moment is not None:
            self.has_used_moment |= has_used_moment
        elif has_used_moment and not self._had_no_rows(text, changes_before):
            raise ScriptError(f"the statement {_excerpt(text)} {_NO_MOMENT}")

        if counters is not None:
            counters.after(text)

    def _had_no_rows(self, statement: str, changes_before: int) -> bool:
        """Whether a write has read only empty tables, and changed nothing. Then no time could have mattered.

        SQLite computes a default such as CURRENT_TIMESTAMP before it looks for the first row to copy.
        """
        if main_verb(statement) not in ("insert", "replace", "update", "delete") or self._database.used_random:
            return False
        if self._database.counters.total_changes != changes_before:
            return False
        tables = [str(name) for (name,) in self.query(_TABLE_NAMES) if str(name).lower() in self._read]
        return bool(tables) and not any(self.query(f"SELECT 1 FROM {quote(name)} LIMIT 1") for name in tables)

    def _renames_copy(self, statement: str) -> bool:
        return dropped_or_renamed(statement)[1].lower() in self._dropped

    def query(self, sql: str, *parameters: Value) -> list[Row]:
        """Run a statement of our own."""
        result = self._database.run(Statement(self._own_flags + sql, [list(parameters)]))
        if isinstance(result, Failure):
            raise ScriptError(result.message)
        return result.rows

    def check_action(self, action: int, one: str, two: str) -> str:
        """Note or refuse what SQLite compiles. That includes the triggers which a statement may fire."""
        if not self._running:
            return ""
        if action == apsw.SQLITE_CREATE_VTABLE and two.lower() in ("fts3", "fts4"):
            return "FTS3 and FTS4 lose hits of very common words: use FTS5"
        table = (one if action in _TABLE_IS_FIRST else two if action in _TABLE_IS_SECOND else "").lower()
        if table == "octopii_schema":  # members may differ in its comments, so a script must not even read it
            return "the table octopii_schema belongs to Octopii: leave it out"

        if action in _CHANGES_ROWS or (action == apsw.SQLITE_ALTER_TABLE and alters_keys(self._running)):
            self._changed.add(table)
        if action == apsw.SQLITE_READ:
            self._read.add(table)
        elif action == apsw.SQLITE_DROP_TABLE:
            self._dropped.add(table)
        elif action == apsw.SQLITE_DROP_INDEX:
            self._lost_an_index.add(table)
        return ""


def _excerpt(statement: str) -> str:
    return f"{' '.join(statement.split())!r:.200}"


def _remedy(statement: str) -> str:
    if shadow_table_owner(statement):
        return "if an old Python has written this dump of a virtual table, make a new one with sqlite3's .dump"
    return "correct the script, or the rows that it fails on"
