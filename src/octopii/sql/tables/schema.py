"""Runs the scripts of a class's `schema`: each once, wholly, and alike on all members.

The table `octopii_schema` has the number and the text of each script that has run. The others run when a snapshot is
restored, when a pre-copy ends, or when a new cluster first uses its database. So a script has no place in the log, and
members run it at different times. That is why it may use neither the date nor random numbers.

For the same reason, no digest of commands covers the rows that a script changes. They differ if members restart with a
new script one by one, with neither a switch nor a pause. So the table also keeps a hash of these rows, which the
members compare as they compare a migrated field.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final

from xxhash import xxh3_64_intdigest

from octopii.environment.scripts import Moment
from octopii.sql.engine.database import Database
from octopii.sql.engine.vfs import HOST
from octopii.sql.messages import Failure, Row, Statement, Value
from octopii.sql.tables.writes import OpenWrites
from octopii.sql.tokens import first_word, split_statements, tokens, unquote

_CREATE_SCRIPTS: Final = (
    "CREATE TABLE IF NOT EXISTS octopii_schema "
    "(number INTEGER PRIMARY KEY, script TEXT NOT NULL, rows_hash INTEGER NOT NULL)"
)
_READ_SCRIPTS: Final = "SELECT script FROM octopii_schema ORDER BY number"
_ADD_SCRIPT: Final = "INSERT INTO octopii_schema VALUES (?, ?, ?)"
_READ_HASHES: Final = "SELECT rows_hash FROM octopii_schema"
_READ_SEQUENCES: Final = "SELECT name, seq FROM sqlite_sequence ORDER BY rowid"

_HASH_MASK: Final = (1 << 63) - 1
"""SQLite's integers have a sign."""

_FOREIGN_KEYS: Final = """
    SELECT DISTINCT child.name, reference."table", parent.name IS NOT NULL
    FROM sqlite_schema AS child
    JOIN pragma_foreign_key_list(child.name) AS reference
    LEFT JOIN sqlite_schema AS parent ON parent.type = 'table' AND parent.name = reference."table" COLLATE NOCASE
    WHERE child.type = 'table'
    ORDER BY 1, 2
"""
"""Lists each table with each one that it refers to, and whether that one exists."""

_FIRST_ORPHAN: Final = "SELECT parent FROM pragma_foreign_key_check(?) LIMIT 1"


class _ScriptError(Exception):
    """A script cannot run. The text says why."""


def count_applied(database: Database, owner: str, schema: Sequence[str]) -> int:
    """Return how many scripts of the class `owner` have run on a database. Raises `ValueError` if they were others."""
    writes = OpenWrites(database, time=0.0, seed=0)
    _run(writes, _CREATE_SCRIPTS)
    applied = [str(script) for (script,) in _run(writes, _READ_SCRIPTS)]
    _commit(database)
    _require_unchanged(owner, schema, applied)
    return len(applied)


def script_name(owner: str, number: int) -> str:
    """Return what messages call a script."""
    return f"{owner}.schema[{number}]"


def run_script(database: Database, owner: str, number: int, script: str, moment: Moment | None = None) -> None:
    """Run and record the next script. Raises `ValueError`, and `OSError` for a fault."""
    try:
        _run_script(database, number, script)
    except _ScriptError as error:
        raise ValueError(f"{script_name(owner, number)} fails: {error}") from None


def hash_of_scripts(database: Database) -> int:
    """Return a hash of the rows that all scripts so far have changed."""
    return sum(value for (value,) in read_rows(database, _READ_HASHES) if isinstance(value, int))


def hash_of_sequences(database: Database) -> int:
    """Return a hash of the counters of AUTOINCREMENT. SQLite does not report them as changed rows."""
    rows: list[Row] = []
    with suppress(_ScriptError):  # no table has that keyword
        rows = read_rows(database, _READ_SEQUENCES)
    return xxh3_64_intdigest(ascii(rows).encode())


def read_rows(database: Database, sql: str) -> list[Row]:
    """Run a query of our own, between two transactions."""
    try:
        return _run(OpenWrites(database, time=0.0, seed=0), sql)
    finally:
        database.roll_back()


def _require_unchanged(owner: str, schema: Sequence[str], applied: list[str]) -> None:
    """Raise `ValueError` unless the schema begins with the applied scripts. Comments and spaces may differ."""
    for number, script in enumerate(applied):
        if number == len(schema) or list(tokens(script)) != list(tokens(schema[number])):
            raise ValueError(
                f"{script_name(owner, number)} is missing, or is not the script that has run on this database; if this "
                "program is older than the data, start the later one; otherwise put the script back, and append the "
                f"change as a new one (in development, octopii dev --reset begins anew): {script!r:.300}"
            )


def _run_script(database: Database, number: int, script: str) -> None:
    words = [unquote(token).lower() for token in tokens(script)]
    pairs = set(pairwise(words))
    if "octopii_schema" in words:
        raise _ScriptError("the table octopii_schema belongs to Octopii: leave it out")
    if ("using", "fts3") in pairs or ("using", "fts4") in pairs:
        raise _ScriptError("FTS3 and FTS4 lose hits of very common words: use FTS5")

    # SQLite's way to change a column is to copy the table, drop the original, and rename the copy. With foreign keys,
    # DROP TABLE would first delete each row, and a cascade would take the rows of other tables with them.
    drops_table = ("drop", "table") in pairs
    HOST.has_read_time = False
    writes = OpenWrites(database, time=0.0, seed=0, foreign_keys=not drops_table)
    for text in split_statements(script):
        _run_statement_of_script(writes, text)
    if HOST.has_read_time or database.used_random:
        raise _ScriptError("a script has no clock and no random numbers: write a constant, or set them in a command")
    if drops_table:
        _check_foreign_keys(writes)
    assert database.row_changes is not None
    _run(writes, _ADD_SCRIPT, number, script, database.row_changes.total & _HASH_MASK)
    _commit(database)


def _run_statement_of_script(writes: OpenWrites, text: str) -> None:
    word = first_word(text)
    if word in ("begin", "commit", "end"):
        raise _ScriptError(f"leave out {word.upper()}, because each script is one transaction")
    try:
        _run(writes, text)
    except _ScriptError as error:
        raise _ScriptError(f"{error}; the statement is {' '.join(text.split())!r:.200}") from None


def _check_foreign_keys(writes: OpenWrites) -> None:
    """Check what SQLite has not enforced. Each table gets its own statement, and so its own limit of steps."""
    references = _run(writes, _FOREIGN_KEYS)
    for child, parent, exists in references:
        if not exists:
            raise _ScriptError(
                f"{child!r} would refer to {parent!r}, which is missing; to replace a table, create the copy under a "
                "new name, drop the original, and then rename the copy"
            )
    for child in dict.fromkeys(child for child, _, _ in references):
        for (parent,) in _run(writes, _FIRST_ORPHAN, child):
            raise _ScriptError(
                f"a row of {child!r} would refer to a missing row of {parent!r}; nothing cascades in a script that "
                "drops a table, so let the script delete or correct such rows"
            )


def _run(writes: OpenWrites, sql: str, *parameters: Value) -> list[Row]:
    result = writes.run(Statement(sql, [list(parameters)]))
    if isinstance(result, Failure):
        raise _ScriptError(result.message)
    return result.rows


def _commit(database: Database) -> None:
    failure = database.commit()
    if failure is not None:
        raise _ScriptError(failure.message)
