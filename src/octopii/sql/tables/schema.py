"""Runs the scripts of a class's `schema`: each once, wholly, and alike on all members.

The table `octopii_schema` has the number and the text of each script that has run. The others run when a snapshot is
restored, when a pre-copy ends, or when a new cluster first uses its database. So a script has no place in the log, and
members run it at different times. That is why its date and its random numbers come from a `Moment`, which they share.
Without one, it may use neither.

For the same reason, no digest of commands covers the rows that a script changes. They differ if members restart with a
new script one by one, with neither a switch nor a pause. So the table also keeps a hash of these rows, which the
members compare as they compare a migrated field.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from xxhash import xxh3_64_intdigest

from octopii.environment.scripts import Moment, ScriptError
from octopii.sql.engine.database import MAX_VALUE_BYTES, Database
from octopii.sql.messages import Failure, Row, Statement, Value
from octopii.sql.tables.script_run import ScriptTransaction
from octopii.sql.tables.writes import OpenWrites
from octopii.sql.tokens import tokens

_CREATE_SCRIPTS: Final = (
    "CREATE TABLE IF NOT EXISTS octopii_schema "
    "(number INTEGER PRIMARY KEY, script TEXT NOT NULL, rows_hash INTEGER NOT NULL)"
)
_READ_NUMBERS: Final = "SELECT number FROM octopii_schema ORDER BY number"
_READ_SCRIPT: Final = "SELECT script FROM octopii_schema WHERE number = ?"
_ADD_SCRIPT: Final = "INSERT INTO octopii_schema VALUES (?, ?, ?)"
_READ_HASHES: Final = "SELECT rows_hash FROM octopii_schema"
_READ_SEQUENCES: Final = "SELECT name, seq FROM sqlite_sequence ORDER BY rowid"

_HASH_MASK: Final = (1 << 63) - 1
"""SQLite's integers have a sign."""


def count_applied(database: Database, owner: str, schema: Sequence[str]) -> int:
    """Return how many scripts of the class `owner` have run on a database. Raises `ScriptError` for other ones."""
    writes = OpenWrites(database, time=0.0, seed=0)
    _run(writes, _CREATE_SCRIPTS)
    # Together, the scripts may exceed the limit of one result.
    applied = [str(_run(writes, _READ_SCRIPT, number)[0][0]) for (number,) in _run(writes, _READ_NUMBERS)]
    _commit(database)
    _require_unchanged(owner, schema, applied)
    return len(applied)


def script_name(owner: str, number: int) -> str:
    """Return what messages call a script."""
    return f"{owner}.schema[{number}]"


def run_script(database: Database, owner: str, number: int, script: str, moment: Moment | None = None) -> None:
    """Run and record the next script. Raises `ScriptError`, and `OSError` for a fault."""
    transaction = ScriptTransaction(database, moment)
    is_version_10 = moment is not None and moment.follows_version_10
    try:
        _require_storable(script)
        with database.running_script(transaction.check_action, checks_host_values=is_version_10):
            transaction.run(script)
            assert database.row_changes is not None
            rows_hash = database.row_changes.total
            if moment is not None and transaction.has_used_moment:  # SQLite reports no rows of CREATE TABLE ... AS
                rows_hash += xxh3_64_intdigest(ascii(moment.time).encode())
            transaction.query(_ADD_SCRIPT, number, script, rows_hash & _HASH_MASK)
            _commit(database)
    except ScriptError as error:
        raise ScriptError(f"{script_name(owner, number)} fails: {error}") from None


def _require_storable(script: str) -> None:
    if len(script.encode(errors="replace")) > MAX_VALUE_BYTES:
        raise ScriptError(
            f"it has more than {MAX_VALUE_BYTES:,} bytes (MAX_VALUE_BYTES): keep only the statements that create the "
            "tables, and load the rows with .import in octopii sql"
        )


def hash_of_scripts(database: Database) -> int:
    """Return a hash of the rows that all scripts so far have changed."""
    return sum(value for (value,) in read_rows(database, _READ_HASHES) if isinstance(value, int))


def hash_of_sequences(database: Database) -> int:
    """Return a hash of the counters of AUTOINCREMENT. SQLite does not report them as changed rows."""
    rows: list[Row] = []
    with suppress(ScriptError):  # no table has that keyword
        rows = read_rows(database, _READ_SEQUENCES)
    return xxh3_64_intdigest(ascii(rows).encode())


def read_rows(database: Database, sql: str) -> list[Row]:
    """Run a query of our own, between two transactions. Raises `ScriptError`."""
    try:
        return _run(OpenWrites(database, time=0.0, seed=0), sql)
    finally:
        database.roll_back()


def _require_unchanged(owner: str, schema: Sequence[str], applied: list[str]) -> None:
    """Raise `ScriptError` unless the schema begins with the applied scripts."""
    for number, script in enumerate(applied):
        if number == len(schema) or _essence(script) != _essence(schema[number]):
            raise ScriptError(
                f"{script_name(owner, number)} is missing, or is not the script that has run on this database; if this "
                "program is older than the data, start the later one; otherwise put the script back, and append the "
                f"change as a new one (in development, octopii dev --reset begins anew): {script!r:.300}"
            )


def _essence(script: str) -> list[str]:
    """Return a script without what may differ: comments, spaces, and the last semicolon."""
    words = list(tokens(script))
    while words and words[-1] == ";":
        words.pop()
    return words


def _run(writes: OpenWrites, sql: str, *parameters: Value) -> list[Row]:
    result = writes.run(Statement(sql, [list(parameters)]))
    if isinstance(result, Failure):
        raise ScriptError(result.message)
    return result.rows


def _commit(database: Database) -> None:
    failure = database.commit()
    if failure is not None:
        raise ScriptError(failure.message)
