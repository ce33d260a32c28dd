"""Decides whether a schema permits `PRAGMA case_sensitive_like`.

An index, a generated column or a check with LIKE would mean different things to different connections. The pragma also
replaces like() by a function that is not marked as deterministic, even if it is set to 0. SQLite then reports such an
index as corruption when it reads the schema again, which would halt every member. Only a new connection undoes that.
"""

from typing import Any, Final

import apsw

from octopii.sql.tokens import tokens, unquote

_CANDIDATES: Final = """
    SELECT CAST(type || ' ' || name AS BLOB), CAST(lower(sql) AS BLOB) FROM sqlite_schema
    WHERE type IN ('table', 'index') AND instr(lower(sql), 'like') ORDER BY name
"""


def check_schema(connection: apsw.Connection) -> str:
    """Return why the setting is refused, or an empty string. The text is a replicated result."""
    rows: Any = connection.execute(_CANDIDATES).fetchall()
    for name, definition in rows:
        if _uses_like(definition.decode(errors="replace")):
            return (
                f"PRAGMA case_sensitive_like is refused together with LIKE in the {name.decode(errors='replace')}: "
                "turn the pragma off, or use GLOB in that definition"
            )
    return ""


def _uses_like(definition: str) -> bool:
    """A table or a column may have the name "like"."""
    words = list(tokens(definition))
    for before, word, after in zip(words, words[1:], words[2:], strict=False):
        # Beyond ASCII, what looks like a keyword may be the end of a name.
        is_table = before in ("table", "on", "references") and definition.isascii()
        is_call = unquote(word) == "like" and after == "("
        is_operator = word == "like" and before not in ("(", ",")
        if (is_call or is_operator) and not is_table:
            return True
    return False
