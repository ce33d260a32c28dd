"""Runs the scripts of a class on an empty database, to find their *defects*: what they lose, and what they break.

Only scripts change the schema, so an empty database ends with the same one as a full one. It tells at once what would
otherwise show after a copy of millions of rows. Hundreds of scripts still take seconds, so the one run that checks a
class also finds its defects.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final, TypeAlias

import apsw

from octopii.sql.database_file import DatabaseFile
from octopii.sql.engine.calls import FunctionCalls, Functions
from octopii.sql.engine.database import Database
from octopii.sql.tables.losses import Loss, Losses
from octopii.sql.tables.schema import count_applied, run_script
from octopii.sql.tokens import quote, tokens
from octopii.version import CLUSTER_VERSION

_VIEWS: Final = "SELECT lower(name) FROM sqlite_schema WHERE type = 'view'"
_TRIGGERS: Final = "SELECT lower(tbl_name), sql FROM sqlite_schema WHERE type = 'trigger'"
_CHILDREN: Final = "SELECT lower(t.name) FROM sqlite_schema t, pragma_foreign_key_list(t.name) WHERE t.type = 'table'"
_COLUMNS: Final = "SELECT name FROM pragma_table_info(?)"

_Errors: TypeAlias = dict[tuple[str, str], str]


class Rehearsal:
    """The scripts of the class `owner`, and what earlier calls have found out about them."""

    def __init__(self, owner: str, schema: Sequence[str], functions: Functions) -> None:
        self.owner: Final = owner
        self.schema: Final = schema
        self.functions: Final = functions
        self._losses: list[Loss] = []
        self._broken: dict[int, _Errors] = {0: {}}  # by the number of scripts that have run

    def run(self, directory: str) -> None:
        """Run all scripts. Raises `ScriptError`, and `OSError` for a fault."""
        with self._open_empty(directory) as (writer, connection):
            losses = Losses(connection, self.owner)
            for number, script in enumerate(self.schema):
                losses.before_script(number, script)
                run_script(writer, self.owner, number, script)
                losses.after_script(script)
            self._losses = losses.describe()
            self._broken[len(self.schema)] = _find_broken(connection)

    def find_defects(self, first: int, directory: str) -> list[str]:
        """Describe the defects of the scripts from number `first` on, taken together. Raises like `run`."""
        if len(self.schema) not in self._broken:
            self.run(directory)
        lost = [loss.text for loss in self._losses if loss.number >= first]
        broken = [
            f"after the scripts of {self.owner}.schema, {verb} fails on {table} ({error}): let a script correct or "
            + ("drop this view" if verb == "SELECT" else "drop the trigger or the foreign key that it concerns")
            for (verb, table), error in self._broken[len(self.schema)].items()
            if (verb, table) not in self._find_broken_before(first, directory)
        ]
        return [*lost, *broken]

    def _find_broken_before(self, first: int, directory: str) -> _Errors:
        """Run the earlier scripts once more. The result is kept, because a standby asks again while commands wait."""
        if first not in self._broken:
            with self._open_empty(directory) as (writer, connection):
                for number in range(first):
                    run_script(writer, self.owner, number, self.schema[number])
                self._broken[first] = _find_broken(connection)
        return self._broken[first]

    @contextmanager
    def _open_empty(self, directory: str) -> Iterator[tuple[Database, apsw.Connection]]:
        """Yield the connection that runs scripts, and one that only compiles statements.

        That one lacks the refusals of the engine, because a view may be meant for plain reads.
        """
        file = DatabaseFile(directory, self.functions)
        try:
            file.follow_cluster_version(CLUSTER_VERSION)
            count_applied(file.writer, self.owner, self.schema)
            with closing(apsw.Connection(file.path)) as connection:
                connection.pragma("foreign_keys", 1)
                FunctionCalls(file.writer.functions or (), file.writer, is_replicated=True).install(connection)
                yield file.writer, connection
        finally:
            file.retire()


def _find_broken(connection: apsw.Connection) -> _Errors:
    """Return SQLite's error for each verb and table that need a broken view, trigger or foreign key."""
    errors = {}
    for verb, table in dict.fromkeys(_find_uses(connection)):
        try:  # a plain EXPLAIN would return each blob as a text, which may be no UTF-8
            connection.execute(f"EXPLAIN QUERY PLAN {_statement(connection, verb, table)}", can_cache=False).fetchall()
        except apsw.SQLError as error:
            errors[verb, table] = str(error)
    return errors


def _find_uses(connection: apsw.Connection) -> Iterator[tuple[str, str]]:
    """Yield a verb and a table for each view, trigger and foreign key. SQLite checks these only when it needs them."""
    for (view,) in connection.execute(_VIEWS).fetchall():
        yield "SELECT", str(view)
    for table, sql in connection.execute(_TRIGGERS).fetchall():
        event = next(word for word in map(str.upper, tokens(str(sql))) if word in ("INSERT", "UPDATE", "DELETE"))
        yield event, str(table)
    for (child,) in connection.execute(_CHILDREN).fetchall():
        yield "INSERT", str(child)


def _statement(connection: apsw.Connection, verb: str, table: str) -> str:
    match verb:
        case "SELECT":
            return f"SELECT * FROM {quote(table)}"
        case "INSERT":
            return f"INSERT INTO {quote(table)} DEFAULT VALUES"
        case "DELETE":
            return f"DELETE FROM {quote(table)}"
    columns = [quote(str(name)) for (name,) in connection.execute(_COLUMNS, (table,))]
    return f"UPDATE {quote(table)} SET {', '.join(f'{each} = {each}' for each in columns)}"
