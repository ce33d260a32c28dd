"""Runs the scripts of a class on an empty database, to find their *defects*: what they lose, and what they break.

Only scripts change the schema, so an empty database ends with the same one as a full one. It tells in milliseconds what
would otherwise show after a copy of millions of rows.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Final

import apsw

from octopii.sql.database_file import DatabaseFile
from octopii.sql.engine.calls import FunctionCalls, Functions
from octopii.sql.tables.losses import Losses
from octopii.sql.tables.schema import count_applied, run_script, script_name
from octopii.sql.tokens import quote, tokens
from octopii.version import CLUSTER_VERSION

_VIEWS: Final = "SELECT lower(name) FROM sqlite_schema WHERE type = 'view'"
_TRIGGERS: Final = "SELECT lower(tbl_name), sql FROM sqlite_schema WHERE type = 'trigger'"
_CHILDREN: Final = "SELECT lower(t.name) FROM sqlite_schema t, pragma_foreign_key_list(t.name) WHERE t.type = 'table'"
_COLUMNS: Final = "SELECT name FROM pragma_table_info(?)"


class Rehearsal:
    """The scripts of the class `owner`, and what earlier calls have found out about them."""

    def __init__(self, owner: str, schema: Sequence[str], functions: Functions) -> None:
        self.owner: Final = owner
        self.schema: Final = schema
        self.functions: Final = functions
        self._defects: dict[int, list[str]] = {}  # by `first`; a standby asks again while commands wait

    def find_defects(self, first: int, directory: str) -> list[str]:
        """Describe the defects of the scripts from number `first` on, taken together. Raises `ValueError`."""
        if first not in self._defects:
            file = DatabaseFile(directory, self.functions)
            try:
                self._defects[first] = self._rehearse(file, first)
            finally:
                file.retire()
        return self._defects[first]

    def _rehearse(self, file: DatabaseFile, first: int) -> list[str]:
        owner, schema = self.owner, self.schema
        file.follow_cluster_version(CLUSTER_VERSION)
        count_applied(file.writer, owner, schema)
        for number in range(first):
            run_script(file.writer, owner, number, schema[number])

        # It only compiles statements, and without the refusals of the engine: a view may be meant for plain reads.
        with closing(apsw.Connection(file.path)) as connection:
            connection.pragma("foreign_keys", 1)
            FunctionCalls(file.writer.functions or (), file.writer, is_replicated=True).install(connection)
            broken_before = _find_broken(connection)
            losses = Losses(connection)
            for number in range(first, len(schema)):
                losses.before_script(script_name(owner, number), schema[number])
                run_script(file.writer, owner, number, schema[number])
                losses.after_script(schema[number])

            broken = [
                f"after the scripts of {owner}.schema, {verb} fails on {table} ({error}): let a script correct or drop "
                + ("this view" if verb == "SELECT" else "the trigger or the foreign key that it concerns")
                for (verb, table), error in _find_broken(connection).items()
                if (verb, table) not in broken_before
            ]
            return [*losses.describe(), *broken]


def _find_broken(connection: apsw.Connection) -> dict[tuple[str, str], str]:
    """Return SQLite's error for each verb and table that need a broken view, trigger or foreign key."""
    errors = {}
    for verb, table in dict.fromkeys(_find_uses(connection)):
        try:
            connection.execute(f"EXPLAIN {_statement(connection, verb, table)}", can_cache=False).fetchall()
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
