"""Refuses two values of FTS5 that belong to one connection, where they would reach a result or a row.

`fts5_locale()` returns a blob that begins with 16 random bytes. They disappear if a full-text table takes the blob as a
document or a search. And the hidden column with the name of its table holds a counter of the connection's searches.
"""

from collections.abc import Callable, Collection
from itertools import groupby, pairwise

import apsw

from octopii.sql.tokens import tokens, unquote


def check_locales(sql: str, indexes: Collection[str]) -> str:
    """Return why a statement is refused, or an empty string. `indexes` are the tables of FTS5, in lower case."""
    words = [unquote(token).lower() if token[0] != "'" else token for token in tokens(sql)]
    if words[:2] == ["create", "view"]:  # a full-text table may take its content from it
        return ""
    for _, group in groupby(words, lambda word: word == ";"):  # a trigger has several statements
        statement = list(group)
        if not _writes_index(statement, indexes) and not _only_searches(statement, indexes):
            return (
                "fts5_locale() is refused here, because its bytes differ between members: pass it directly to MATCH, "
                "or to an INSERT or UPDATE of an FTS5 table without RETURNING"
            )
    return ""


def _writes_index(words: list[str], indexes: Collection[str]) -> bool:
    words = [word for word in words if word not in ("main", ".")]
    return "returning" not in words and any(
        (first == "into" and second in indexes) or (first in indexes and second in ("set", "as") and "set" in words)
        for first, second in pairwise(words)
    )


def _only_searches(words: list[str], indexes: Collection[str]) -> bool:
    words = ["", "", *words]  # so that each call has two words before it
    return all(
        before == "match" or (before in ("(", "=") and earlier in indexes)
        for earlier, before, word, after in zip(words, words[1:], words[2:], words[3:], strict=False)
        if (word, after) == ("fts5_locale", "(")
    )


def check_columns(cursor: apsw.Cursor, find_indexes: Callable[[], Collection[str]]) -> str:
    """The same for the result of a compiled statement."""
    for *_, table, column in cursor.description_full:
        if table and table == column and table.lower() in find_indexes():
            return (
                f"the hidden column {column} is refused as a result, because members differ in it: select the rowid, "
                "or columns with text"
            )
    return ""
