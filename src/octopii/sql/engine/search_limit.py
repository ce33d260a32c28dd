"""Refuses a full-text search for which FTS5 would need more than about a second to rank or highlight one row.

`bm25`, `highlight` and `snippet` first sort the hits of a row, and look at every phrase of the search for each hit.
That is one step of SQLite, which nothing can interrupt. Repeating a word multiplies the phrases and the hits alike.

Nothing can run between SQLite and its own functions, and replacements in Python would wait for the interpreter lock at
each row of every search. So a statement that calls them with a long text first searches for that text with a function
that only counts. The decision depends on the statement and the rows, and never on what the connection has run before.
"""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, pairwise
from typing import Any, Final

import apsw

from octopii.sql.messages import Parameters, Value
from octopii.sql.tokens import quote, tokens, unquote

MAX_RANK_WORK = 500_000_000
"""Maximum hits in a row times phrases of the search. That takes about a second."""

_WORK_PER_PAIR: Final = 5
"""`snippet` also compares each hit with every other, which takes as long as this many phrases."""

# Below these numbers, the work is a small multiple of the row's length, so no hits are counted.
_FEW_WORDS: Final = 8
_FEW_PHRASES: Final = 100
_FEW_REPEATS: Final = 4

_WORD: Final = re.compile(r"[\w\x80-\U0010ffff]+")

_SEARCH_SIGNS: Final = frozenset({"(", "=", "is", "in"})
_EXPRESSION_ENDS: Final = frozenset({
    ")", ",", "and", "or", "from", "join", "on", "where", "group", "order", "limit", "select", "values", "returning",
})  # fmt: skip

FIND_INDEXES: Final = """
    SELECT CAST(name AS BLOB) FROM sqlite_schema
    WHERE type = 'table' AND rootpage = 0 AND instr(lower(sql), 'fts5') ORDER BY name
"""


def may_rank(lower_sql: str) -> bool:
    """Whether a statement in lower case needs `SearchLimit.check`. Most do not, and this costs them little."""
    return "rank" in lower_sql or "bm25" in lower_sql or "highlight" in lower_sql or "snippet" in lower_sql


class SearchLimit:
    """Checks the searches of one connection, whose FTS5 function `function` has to call `is_decided` during a check."""

    def __init__(self, connection: apsw.Connection, function: str) -> None:
        self._connection = connection
        self._function = function
        self._has_snippet = False
        self._reason = ""
        self.is_checking: bool = False

    def check(self, sql: str, parameters: Parameters) -> str:
        """Return why a statement is refused, or an empty string. The text is a replicated result."""
        given = parameters.values() if isinstance(parameters, dict) else parameters
        if "'" not in sql and not any(map(_has_many_words, given)):  # the usual case saves the tokens
            return ""
        words = list(tokens(sql))
        values = {at: value for at, value in _find_values(words, parameters) if _has_many_words(value)}
        if not values:
            return ""

        names = [unquote(word).lower() for word in words]
        called = {name for name, after in pairwise(names) if after == "("}
        if "rank" not in names and not called & {"bm25", "highlight", "snippet"}:
            return ""

        self._has_snippet = "snippet" in called
        self._reason = ""
        self.is_checking = True
        try:
            for (name,) in self._run(FIND_INDEXES):
                if (index := name.decode(errors="replace")).lower() in names:
                    self._search(index, [values[at] for at in _find_searches(words, index) if at in values])
        finally:
            self.is_checking = False
        return self._reason

    def _search(self, index: str, texts: list[Value]) -> None:
        table = quote(index)
        for text in texts:
            # The text may be only a part of the search, and the statement reports a mistake in that by itself.
            # The same holds for a row that an outdated index misses in its content table, if the statement reads it.
            with suppress(apsw.SQLError, apsw.CorruptError):
                self._run(f"SELECT 1 FROM main.{table}(?) WHERE {self._function}({table}) LIMIT 1", text)

    def _run(self, sql: str, *values: Value) -> list[Any]:
        # A client could run a cached statement without being asked whether it may.
        return self._connection.execute(sql, values, can_cache=False).fetchall()

    def is_decided(self, api: apsw.FTS5ExtensionApi, *_values: Value) -> bool:
        """Check a row, and return whether the further rows of this search need no check."""
        phrases = api.phrase_count
        if api.aux_data is None:
            api.aux_data = _count_repeats(api)
        repeats = api.aux_data
        if phrases <= _FEW_PHRASES and repeats <= _FEW_REPEATS:
            return True

        # Counting takes a call for each phrase, which the length of the row often saves. Some tables keep no lengths.
        length = api.column_size(-1)
        if length > 0 and self._work(length * repeats, phrases) <= MAX_RANK_WORK:
            return False
        hits = 0
        for phrase in range(phrases):
            hits += sum(map(len, api.phrase_locations(phrase)))
            if self._work(hits, phrases) > MAX_RANK_WORK:
                self._reason = (
                    f"a row has too many hits to be ranked or highlighted for a search of {phrases:,} phrases "
                    "(MAX_RANK_WORK): leave out repeated words, or search for fewer words"
                )
                return True
        return False

    def _work(self, hits: int, phrases: int) -> int:
        return hits * (phrases + _WORK_PER_PAIR * hits if self._has_snippet else phrases)


def _find_values(words: list[str], parameters: Parameters) -> Iterator[tuple[int, Value]]:
    """Yield the position and the value of each text and each parameter among the tokens of a statement."""
    numbers: dict[str, int] = {}  # of the named parameters, which SQLite numbers too
    highest = 0
    for at, word in enumerate(words):
        if word[0] == "'":
            yield at, unquote(word)
        elif word[0] in ":@$" and isinstance(parameters, dict):
            yield at, parameters.get(word[1:])
        elif word[0] in "?:@$" and not isinstance(parameters, dict):
            number = int(word[1:] or highest + 1) if word[0] == "?" else numbers.setdefault(word, highest + 1)
            highest = max(highest, number)
            if 1 <= number <= len(parameters):
                yield at, parameters[number - 1]


def _find_searches(words: list[str], index: str) -> Iterator[int]:
    """Yield the positions of the tokens in each expression that follows `MATCH`, `index =` or the like.

    Any other text may be a document, which FTS5 would take minutes to parse as a search.
    """
    depth = None  # of the parentheses within such an expression
    for at, (previous, word) in enumerate(pairwise(map(str.lower, words)), 1):
        if depth is None and (previous == "match" or (word in _SEARCH_SIGNS and unquote(previous) == index.lower())):
            depth = 0
        if depth == 0 and word in _EXPRESSION_ENDS:
            depth = None
        if depth is not None:
            depth += (word == "(") - (word == ")")
            yield at


def _has_many_words(value: Value) -> bool:
    text = value.decode(errors="replace") if isinstance(value, bytes) else value
    if not isinstance(text, str) or len(text) <= 2 * _FEW_WORDS:
        return False
    return next(islice(_WORD.finditer(text), _FEW_WORDS, None), None) is not None


def _count_repeats(api: apsw.FTS5ExtensionApi) -> int:
    """Return how many phrases can begin at one word of a row. FTS5 does not say which are prefixes, so any may be."""
    first_words = Counter(phrase[0] or "" for phrase in api.phrases if phrase)
    most = 0
    prefixes: list[tuple[str, int]] = []  # of the word at hand, each with its count and those of its own prefixes
    for word, count in sorted(first_words.items()):
        while prefixes and not word.startswith(prefixes[-1][0]):
            prefixes.pop()
        total = count + (prefixes[-1][1] if prefixes else 0)
        prefixes.append((word, total))
        most = max(most, total)
    return most
