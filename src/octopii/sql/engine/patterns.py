"""`REGEXP`, with RE2. Its time is linear in the length of the text, so no pattern makes the members backtrack."""

import sqlite3
from functools import lru_cache
from typing import Any, Final

from octopii.sql.functions import Function
from octopii.sql.messages import Value

MAX_PATTERN_BYTES = 32 << 10
"""Maximum length of a pattern."""

MAX_PATTERN_SIZE = 100_000
"""Maximum instructions of a compiled pattern. RE2's own limit is higher, and counts bytes, which depend on the host."""

MAX_MATCH_WORK = 1 << 30
"""Maximum bytes of a text times instructions of its pattern. In the worst case, that takes several seconds."""

CACHED_PATTERNS = 16
"""Patterns that stay compiled. Each can take several megabytes."""

_TOO_LARGE: Final = "the pattern is too large (MAX_PATTERN_BYTES, MAX_PATTERN_SIZE): split it"


def check_length(pattern: bytes) -> None:
    """Raise `DataError` for a pattern that is too long."""
    if len(pattern) > MAX_PATTERN_BYTES:
        raise sqlite3.DataError(_TOO_LARGE)


@lru_cache(CACHED_PATTERNS)
def _compile(pattern: bytes) -> Any:
    import re2  # clients do not need it

    too_large = sqlite3.DataError(_TOO_LARGE)
    options = re2.Options()
    options.log_errors, options.never_capture = False, True
    try:
        compiled = re2.compile(pattern, options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace")
        if reason.startswith("pattern too large"):
            raise too_large from None
        raise sqlite3.DataError(f"{reason:.200}; use the syntax of RE2, without lookaround or backreferences") from None
    if compiled.programsize > MAX_PATTERN_SIZE:
        raise too_large
    return compiled


def _as_bytes(value: Value) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


def _search(pattern: Value, text: Value) -> bool | None:
    if pattern is None or text is None:
        return None
    check_length(encoded := _as_bytes(pattern))
    return search(encoded, _as_bytes(text))


def search(pattern: bytes, data: bytes, *, marks: int = 0) -> bool:
    """Return whether a pattern of RE2 matches somewhere. `marks` bytes are not the user's. Raises `DataError`."""
    compiled, size = _compile(pattern), len(data) - marks
    if size * compiled.programsize > MAX_MATCH_WORK:
        raise sqlite3.DataError(f"a text of {size:,} bytes needs a simpler pattern (MAX_MATCH_WORK)")
    return compiled.search(data) is not None


REGEXP: Final = Function("regexp", _search, arguments=2)
"""SQLite turns `text REGEXP pattern` into `regexp(pattern, text)`."""
