"""The rows of a database file, in a form that does not depend on where they lie in it."""

from contextlib import closing

import apsw
import msgspec

from octopii.sql.tokens import quote

_TABLES = """SELECT name, wr FROM pragma_table_list
    WHERE schema = 'main' AND type IN ('table', 'shadow') AND name != 'sqlite_schema' ORDER BY name"""

# A virtual column is not stored, and may need a function that this connection lacks.
_STORED_COLUMNS = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden != 2"


def dump(path: str) -> bytes:
    """Return the committed rows of all tables, with their row ids."""
    with closing(apsw.Connection(path)) as connection:
        tables = connection.execute(_TABLES).fetchall()
        return msgspec.msgpack.encode({name: _rows(connection, str(name), has_ids=not wr) for name, wr in tables})


def _rows(connection: apsw.Connection, table: str, *, has_ids: bool) -> list[bytes]:
    columns = [quote(name) for (name,) in connection.execute(_STORED_COLUMNS, (table,))]
    if has_ids:
        columns.append("_rowid_")
    # A text need not be valid UTF-8, so it becomes a blob. The appended letter tells it from a real blob.
    values = ", ".join(
        f"CASE typeof({each}) WHEN 'text' THEN CAST({each} || 't' AS BLOB) "
        f"WHEN 'blob' THEN CAST({each} || 'b' AS BLOB) ELSE {each} END"
        for each in columns
    )
    return sorted(map(msgspec.msgpack.encode, connection.execute(f"SELECT {values} FROM {quote(table)}")))
