"""Recognises the statements that concern the connection, and not the database."""

import re
from typing import Final

from octopii.sql.messages import Result, Value
from octopii.sql.tokens import last_name, tokens

CONTROL_WORDS: Final = frozenset({"begin", "commit", "end", "rollback", "pragma"})
"""The first words of these statements."""

SAVEPOINT_WORDS: Final = frozenset({"savepoint", "release", "rollback"})
"""The first words of the statements about savepoints. Members run these, and the connection follows them."""

# They are matched as `normalize` returns them.
TRANSACTION_CONTROL: Final = re.compile(
    r"(?:begin(?: deferred|( immediate| exclusive))?|commit|end|rollback)( transaction)?"
)
FOREIGN_KEYS: Final = re.compile(r"pragma foreign_keys(?: [=(] '?(?:(on|1|true|yes)|(off|0|false|no))'?(?: \))?)?")
BUSY_TIMEOUT: Final = re.compile(r"pragma busy_timeout(?: [=(] '?(?:- [0-9]+|([0-9]{1,10}))'?(?: \))?)?")
_PRAGMA: Final = re.compile(r"pragma (?:main \. )?(\w+)( = (?:[-+] )?[^ ;]+| \( (?:[-+] )?[^ ;]+ \))?")

# Settings for speed, with their values in a cluster.
_TUNING: Final[dict[str, Value]] = {
    "cache_size": -2000, "cache_spill": 1, "journal_mode": "wal", "journal_size_limit": -1, "locking_mode": "normal",
    "mmap_size": 0, "synchronous": 2, "temp_store": 0, "threads": 0, "wal_autocheckpoint": 1000, "analysis_limit": 0,
}  # fmt: skip
_SET_WITHOUT_ROW: Final = frozenset({"cache_size", "cache_spill", "synchronous", "temp_store"})


def normalize(sql: str) -> str:
    """Return the tokens of a statement in lower case, with one space between them."""
    return " ".join(tokens(sql)).lower().strip("; ")


def tuning_result(text: str) -> Result | None:
    """Return the result of a pragma that only tunes a file, and so does nothing here. None for other statements."""
    match = _PRAGMA.fullmatch(text)
    if match is None:
        return None
    name = match[1]
    if name == "wal_checkpoint":
        return Result([("busy", None), ("log", None), ("checkpointed", None)], [(0, 0, 0)])
    if name in ("optimize", "shrink_memory") or (match[2] and name in _SET_WITHOUT_ROW):
        return Result()
    return Result([(name, None)], [(_TUNING[name],)]) if name in _TUNING else None


def savepoint_name(sql: str) -> bytes:
    """Return the name in a valid SAVEPOINT, RELEASE or ROLLBACK TO, in a form that compares as in SQLite."""
    return last_name(sql).encode().lower()  # only the letters of ASCII
