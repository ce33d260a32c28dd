"""What a span or the log output may say of a statement: its text without literals and comments, and a summary."""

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


class _Context:
    """What the tokens so far say about the next token of a statement. Words are in lower case."""

    def __init__(self) -> None:
        self.previous = ""  # the last word
        self.clause = ""  # the last word of `_CLAUSES`
        self.depth = 0  # the parentheses that were opened since that word, less those that were closed
        self.awaits_table = False  # whether a word such as FROM has announced a table, whose name has not come yet

    def needs_name(self, following: str) -> bool:
        """Whether only a name can stand here, before the token `following`."""
        if self.awaits_table or self.previous in _BEFORE_NAME or following == ".":
            return True
        if self.clause == "into":  # the columns of an INSERT
            return True
        # An UPDATE assigns to a column in `SET "a" = 1, "b" = 2`, but `f(1, "x" = b)` is a comparison.
        return self.clause == "set" and self.depth == 0 and self.previous in ("set", ",") and following == "="

    def advance(self, word: str, following: str) -> None:
        """Move past a word."""
        if word in _BEFORE_TABLE and following.lower() not in ("on", "of"):  # a trigger has UPDATE ON and UPDATE OF
            self.awaits_table = True
        elif self.awaits_table:
            self.awaits_table = _precedes_table(word, following)

        if word in _CLAUSES:
            self.clause = word
            self.depth = 0
        elif word == "(":
            self.depth += 1
        elif word == ")":
            self.depth -= 1
        self.previous = word


@functools.lru_cache(MAX_REMEMBERED_STATEMENTS)
def _describe(sql: str) -> tuple[str, str]:
    """Return the summary, which is the first word and the first table, and the text without values.

    Double quotes usually enclose a name, but SQLite reads "alice" as a text if there is no such column. So a token in
    double quotes is shown only where nothing but a name can stand.
    """
    verb = ""
    table = ""
    parts = []
    context = _Context()
    for (gap, token), (_, following) in pairwise(chain(_tokens(sql), [("", "")])):
        word = token.lower()
        if not verb:
            if not _VERBS.fullmatch(word):
                return "", ""
            verb = word
        if word == "from" and context.previous == "distinct":
            word = "distinct from"  # a value follows IS DISTINCT FROM, so this FROM must not announce a table

        may_be_text = token[0] == "'" or (token[0] == '"' and not context.needs_name(following))
        if may_be_text or _is_bare_value(verb, context.previous, word):
            parts.append(gap + "?")
        else:
            parts.append(gap + token)
            # A subquery or a value may stand in place of the name. The summary then gets a later table, if any.
            if context.awaits_table and not table and not _precedes_table(word, following) and word not in ("(", "?"):
                table = unquote(token)
        context.advance(word, following)

    summary = f"{verb.upper()} {table}".strip()
    return summary[:MAX_SUMMARY_CHARACTERS], "".join(parts).strip()


def _precedes_table(word: str, following: str) -> bool:
    """Whether the name of an awaited table comes only after this word, as in `TABLE IF EXISTS main.orders`."""
    return word in _AROUND_TABLE or following == "."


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
