"""The tables `pragma_table_info` and `pragma_table_xinfo`, with the names of `column_names.py`.

A statement can sort, compare or store their names, so renumbering its result would be too late. They replace SQLite's
own tables only beside a view with a random name. Members do that at different times, so both kinds need the same rows
and the same plans.
"""

from typing import Any, Final

import apsw

from octopii.sql.engine.column_names import ColumnNames, Query
from octopii.sql.messages import Row, Value
from octopii.sql.tokens import quote

_COLUMNS: Final = ("cid", "name", "type", "notnull", "dflt_value", "pk")

PRAGMA_TABLES: Final = {"pragma_table_info": _COLUMNS, "pragma_table_xinfo": (*_COLUMNS, "hidden")}

# What SQLite's own tables tell the planner, with and without the name of a table.
_COST: Final = 20
_HIGHEST_COST: Final = 2**31 - 1


def replace_pragma_tables(connection: apsw.Connection, names: ColumnNames, query: Query) -> None:
    """Replace them on a connection that runs no statement."""
    for table in PRAGMA_TABLES:
        module: Any = _Table(table, names, query)
        connection.create_module(table, module, use_bestindex_object=True, eponymous_only=True, read_only=True)
    connection.authorizer = connection.authorizer  # SQLite then compiles its cached statements again


class _Table:
    """A module of apsw, and its only table. The hidden columns are the arguments of the pragma."""

    def __init__(self, table: str, names: ColumnNames, query: Query) -> None:
        self._pragma = table.removeprefix("pragma_")
        self._columns = PRAGMA_TABLES[table]
        self._names = names
        self._query = query

    def Connect(self, *_arguments: object) -> tuple[str, "_Table"]:  # noqa: N802  (apsw's name)
        return f"CREATE TABLE x({', '.join(map(quote, self._columns))}, arg HIDDEN, schema HIDDEN)", self

    def BestIndexObject(self, index: apsw.IndexInfo) -> bool:  # noqa: N802
        constraints = {}  # by the number of the argument
        for each in range(index.nConstraint):
            argument = index.get_aConstraint_iColumn(each) - len(self._columns)
            if argument >= 0 and index.get_aConstraint_op(each) == apsw.SQLITE_INDEX_CONSTRAINT_EQ:
                if not index.get_aConstraint_usable(each):
                    return False
                constraints[argument] = each
        if 0 not in constraints:
            index.estimatedCost = index.estimatedRows = _HIGHEST_COST
            return True
        index.estimatedCost = index.estimatedRows = _COST
        for argument, each in constraints.items():
            index.set_aConstraintUsage_argvIndex(each, argument + 1)
            index.set_aConstraintUsage_omit(each, True)
        return True

    def Open(self) -> "_Cursor":  # noqa: N802
        return _Cursor(self)

    def Disconnect(self) -> None:  # noqa: N802
        pass

    def read(self, table: Value = None, schema: Value = None) -> list[Row]:
        """Return the rows for these arguments, with the hidden columns."""
        if table is None:
            return []
        prefix = "" if schema is None else f"{_literal(schema)}."
        rows = self._query(f"PRAGMA {prefix}{self._pragma}({_literal(table)})", [])
        return [(*row, table, schema) for row in self._names.in_table_info(rows)]


def _literal(value: Value) -> str:
    """Quote an argument as SQLite does, because an error repeats it."""
    text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
    return apsw.format_sql_value(text.partition("\0")[0])


class _Cursor:
    def __init__(self, table: _Table) -> None:
        self._table = table
        self._rows: list[Row] = []
        self._position = 0

    def Filter(self, _number: int, _name: str | None, arguments: tuple[Value, ...]) -> None:  # noqa: N802
        self._rows = self._table.read(*arguments)
        self._position = 0

    def Eof(self) -> bool:  # noqa: N802
        return self._position == len(self._rows)

    def Next(self) -> None:  # noqa: N802
        self._position += 1

    def Rowid(self) -> int:  # noqa: N802
        return self._position + 1

    def Column(self, number: int) -> Value:  # noqa: N802
        return self._rows[self._position][number]

    def Close(self) -> None:  # noqa: N802
        pass
