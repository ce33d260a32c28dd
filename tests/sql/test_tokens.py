"""A script is split where SQLite splits it, in linear time."""

import random
import re
import sqlite3

import pytest

from octopii.sql import tokens
from octopii.sql.tokens import StatementSplitter, first_word, split_statements

WORDS = [";", ";", "'", '"', "`", "[", "]", "--", "/*", "*/", "/", "-", "*", "\n", "\n", " ", " x ", " END ", "; end;"]
WORDS += [";CREATE TRIGGER ", "; create /**/ temp\ntrigger ", ";EXPLAIN CREATE TRIGGER ", " triggers "]


def split_by_sqlite(script: str) -> list[str]:
    """Split a script by asking SQLite at each semicolon."""
    found, start = [], 0
    for end, sign in enumerate(script, 1):
        if sign == ";" and sqlite3.complete_statement(script[start:end]):
            found.append(script[start:end])
            start = end
    return [statement for statement in (*found, script[start:]) if first_word(statement)]


def split_by_line(script: str) -> list[str]:
    """Split a script that arrives in lines."""
    splitter = StatementSplitter()
    found = [statement for line in script.splitlines(keepends=True) for statement in splitter.feed(line)]
    return [statement for statement in (*found, splitter.finish()) if statement]


@pytest.mark.slow
def test_statements_end_where_sqlite_ends_them() -> None:
    """That holds for any mix of quotes, comments and triggers, as one text and line by line."""
    rng = random.Random(1)
    for _ in range(3000):
        script = "".join(rng.choices(WORDS, k=rng.randrange(20)))
        assert list(split_statements(script)) == split_by_line(script) == split_by_sqlite(script), script


class CountedPattern:
    """A pattern that notes how much text it is given."""

    def __init__(self, pattern: re.Pattern[str], sizes: list[int]) -> None:
        self._pattern = pattern
        self._sizes = sizes

    def __getattr__(self, name: str):
        return lambda text, *place: self._sizes.append(len(text)) or getattr(self._pattern, name)(text, *place)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("first", "line", "last"),
    [("VALUES\n", "('a;b'),\n", "(1);"), ("SELECT '\n", "a;\n", "';"), ("CREATE TRIGGER t\n", "SELECT 1;\n", "END;")],
)
def test_a_long_statement_is_read_once(first: str, line: str, last: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The patterns see each of 20,000 lines a few times, not once for each line after it."""
    sizes: list[int] = []
    for name, pattern in vars(tokens).items():
        if isinstance(pattern, re.Pattern):
            monkeypatch.setattr(tokens, name, CountedPattern(pattern, sizes))
    script = first + line * 20_000 + last
    assert split_by_line(script) == [script]
    assert len(script) <= sum(sizes) < 10 * len(script)
