"""Runs the scripts of a class's `schema`: each once, wholly, and alike on all members.

The table `octopii_schema` has the number and the text of each script that has run. The others run when a snapshot is
restored, or when a new cluster first uses its database. So a script has no place in the log, and members run it at
different times. That is why it may use neither the date nor random numbers.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from octopii.sql.engine.trial import Trial
from octopii.sql.engine.vfs import HOST
from octopii.sql.messages import Failure, Result, Statement, Transaction
from octopii.sql.tokens import first_word, main_verb, split_statements, tokens, unquote

_CREATE_SCRIPTS: Final = "CREATE TABLE IF NOT EXISTS octopii_schema (number INTEGER PRIMARY KEY, script TEXT NOT NULL)"
_READ_SCRIPTS: Final = "SELECT script FROM octopii_schema ORDER BY number"
_ADD_SCRIPT: Final = "INSERT INTO octopii_schema VALUES (?, ?)"

_OLD_FULL_TEXT: Final = frozenset({("using", "fts3"), ("using", "fts4")})


class _ScriptError(Exception):
    """A script cannot run. The text says why."""


def apply_schema(trial: Trial, owner: str, schema: Sequence[str]) -> None:
    """Run the scripts that the database of the class `owner` lacks. Raises `ValueError`, and `OSError` for a fault."""
    found = _commit(trial, [Statement(_CREATE_SCRIPTS), Statement(_READ_SCRIPTS)], foreign_keys=False)
    applied = [str(script) for (script,) in found.rows]
    _require_unchanged(owner, schema, applied)
    for number in range(len(applied), len(schema)):
        try:
            _run_script(trial, number, schema[number])
        except _ScriptError as error:
            raise ValueError(f"{owner}.schema[{number}] fails: {error}") from None


def _require_unchanged(owner: str, schema: Sequence[str], applied: list[str]) -> None:
    """Raise `ValueError` unless the schema begins with the applied scripts. Comments and spaces may differ."""
    for number, script in enumerate(applied):
        if number == len(schema) or list(tokens(script)) != list(tokens(schema[number])):
            raise ValueError(
                f"{owner}.schema[{number}] is missing, or is not the script that has run on this database; if this "
                "program is older than the data, start the later one; otherwise put the script back, and append the "
                f"change as a new one (in development, octopii dev --reset begins anew): {script!r:.300}"
            )


def _run_script(trial: Trial, number: int, script: str) -> None:
    names = [unquote(token).lower() for token in tokens(script)]
    if not _OLD_FULL_TEXT.isdisjoint(pairwise(names)):
        raise _ScriptError("FTS3 and FTS4 lose hits of very common words: use FTS5")

    # SQLite's way to change a column is to copy the table, drop the original, and rename the copy. With foreign keys,
    # DROP TABLE would first delete each row, and a cascade would take the rows of other tables with them.
    texts = list(split_statements(script))
    drops_table = any(map(_drops_table, texts))
    if drops_table and "delete" in map(main_verb, texts):
        raise _ScriptError(
            "a script that drops a table runs without foreign keys, so its DELETE would not cascade: move the DELETE "
            "into a script of its own"
        )
    statements = [*map(Statement, texts), Statement(_ADD_SCRIPT, [[number, script]])]
    _commit(trial, statements, foreign_keys=not drops_table)


def _drops_table(sql: str) -> bool:
    return first_word(sql) == "drop" and list(tokens(sql.lower()))[1:2] == ["table"]


def _commit(trial: Trial, statements: list[Statement], *, foreign_keys: bool) -> Result:
    """Run statements as one transaction, and return the last result."""
    HOST.has_read_time = False
    result = trial.execute(Transaction(0.0, 0, statements, [], foreign_keys, turn=0))
    if isinstance(result, Failure):
        raise _ScriptError(result.message)
    assert isinstance(result, Result)
    if HOST.has_read_time or trial.database.used_random:
        raise _ScriptError("a script has no clock and no random numbers: write a constant, or set them in a command")
    if (failure := trial.commit(0.0)) is not None:
        raise _ScriptError(failure.message)
    return result
