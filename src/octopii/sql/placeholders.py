"""Finds the values that a statement takes from a mapping, as the module `sqlite3` does."""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

from octopii.sql.tokens import token_matches

MAX_CACHED_STATEMENTS = 128
"""Statements whose names of parameters are remembered."""

NAMED_PLACEHOLDER: Final = re.compile(r"[:@$#][\w$\x80-\U0010ffff]+|\?[0-9]+")
"""For SQLite, every sign beyond ASCII is a letter. A token would end at a combining vowel, for example."""


def named_values(sql: str, parameters: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each name with its value, which may be the default of a `defaultdict`. SQLite reports a missing one."""
    for name in _names(sql):
        try:
            value = parameters[name]
        except LookupError:
            continue
        yield name, value


@lru_cache(MAX_CACHED_STATEMENTS)
def _names(sql: str) -> list[str]:
    found = (NAMED_PLACEHOLDER.match(sql, token.start()) for token in token_matches(sql))
    return [placeholder[0][1:] for placeholder in found if placeholder]
