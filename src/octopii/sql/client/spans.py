"""What a span may say of an SQL statement: its text without literals and comments, and a summary."""

import functools
import re
from collections.abc import Iterator
from itertools import chain, pairwise
from typing import Final

from octopii.sql.tokens import token_matches, unquote

MAX_TRACED_CHARACTERS = 4096
"""Characters at the beginning of a statement that a span shows. It bounds the time to read them, too."""

MAX_SUMMARY_CHARACTERS = 255
"""The limit that OpenTelemetry has for `db.query.summary`."""

MAX_REMEMBERED_STATEMENTS = 512
"""Statements whose description is kept. Most programs repeat a few hundred."""

_VERBS: Final = re.compile(
    "alter|analyze|attach|begin|commit|create|delete|detach|drop|end|explain|insert|pragma|reindex|release|replace"
    "|rollback|savepoint|select|update|vacuum|values|with"
)
_BEFORE_TABLE: Final = frozenset({"from", "into", "update", "table"})
_AROUND_TABLE: Final = frozenset({"if", "not", "exists", "or", "abort", "fail", "ignore", "replace", "rollback", "."})
_BEFORE_NAME: Final = frozenset({".", "join", "as", "index", "references"})
_CLAUSES: Final = frozenset({"into", "set", "values", "select", "from", "where", "returning", "on", "order"})
_AFTER_DEFAULT: Final = frozenset({"values", "null", "current_date", "current_time", "current_timestamp"})
_NUMBER: Final = re.compile(r"\.?\d(?:[eE][+-]|[\w.])*+")


def describe_statement(sql: str) -> tuple[str, str]:
    """Return a summary such as "SELECT orders", and the text with `?` for each literal. Empty for what is no SQL."""
    summary, text = _describe(sql[:MAX_TRACED_CHARACTERS])
    return summary, f"{text} ..." if text and len(sql) > MAX_TRACED_CHARACTERS else text


@functools.lru_cache(MAX_REMEMBERED_STATEMENTS)
def _describe(sql: str) -> tuple[str, str]:
    """SQLite reads "alice" as a text if there is no such column. So it stays only where a name has to stand."""
    parts, verb, table = list[str](), "", ""
    previous, clause, depth = "", "", 0  # the last word in lower case, the last of `_CLAUSES`, and parentheses since
    awaits_table = False
    for (gap, token), (_, following) in pairwise(chain(_tokens(sql), [("", "")])):
        word = "distinct from" if (previous, token.lower()) == ("distinct", "from") else token.lower()
        if not _VERBS.fullmatch(verb := verb or word):
            return "", ""
        is_assigned = clause == "set" and not depth and previous in ("set", ",") and following == "="
        is_name = awaits_table or previous in _BEFORE_NAME or following == "." or clause == "into" or is_assigned
        if token[0] == "'" or (token[0] == '"' and not is_name) or _is_bare_value(verb, previous, word):
            token = "?"
        elif awaits_table and not table and word not in _AROUND_TABLE and following != ".":
            table = "" if word in ("(", "?") else unquote(token)
        awaits_table = awaits_table and (word in _AROUND_TABLE or following == ".")
        awaits_table |= word in _BEFORE_TABLE and following.lower() not in ("on", "of")  # as in a trigger
        parts.append(gap + token)
        clause, depth = (word, 0) if word in _CLAUSES else (clause, depth + (word == "(") - (word == ")"))
        previous = word
    return f"{verb.upper()} {table}".strip()[:MAX_SUMMARY_CHARACTERS], "".join(parts).strip()


def _is_bare_value(verb: str, previous: str, word: str) -> bool:
    """Whether a word is a value although it looks like a name, as in `DEFAULT alice`."""
    if (verb, previous) in (("pragma", "="), ("vacuum", "into")):
        return True
    if previous == "default":
        return word not in _AFTER_DEFAULT and (word[0].isalpha() or word[0] in "_[`")
    return word in ("true", "false")


def _tokens(sql: str) -> Iterator[tuple[str, str]]:
    """Yield each token with a space if any stands before it. A number or a blob is a `?` already."""
    end, is_after_text = 0, False
    for match in token_matches(sql):
        if match.start() < end:
            continue
        gap, token, end = " " if match.start() > end else "", match[1], match.end()
        if is_after_text and not gap and token[0].isalnum():  # as in 'O'Brien': what follows is a value, too
            yield " ", "..."
            return
        is_after_text = token[0] == "'"
        if number := _NUMBER.match(sql, match.start()):
            token, end = "?", number.end()
        elif token in ("x", "X") and sql.startswith("'", end):
            token, end = "?", sql.find("'", end + 1) + 1 or len(sql)
        yield gap, token
