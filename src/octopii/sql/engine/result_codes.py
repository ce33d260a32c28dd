"""Decides which of SQLite's errors are results of a statement, and which are faults of this host.

A result is the same on every member. A fault halts its member. A code that can mean either is a fault, because a bad
disk must never become a result. tests/sql/test_result_codes.py lists every code, so a new one needs a decision.
"""

from typing import Final

import apsw

from octopii.version import SQL_GUARDS_VERSION

_RESULT_FAMILIES: Final = frozenset({
    apsw.SQLITE_ERROR, apsw.SQLITE_CONSTRAINT, apsw.SQLITE_MISMATCH, apsw.SQLITE_RANGE, apsw.SQLITE_TOOBIG,
    apsw.SQLITE_AUTH, apsw.SQLITE_MISUSE, apsw.SQLITE_INTERRUPT,
})  # fmt: skip
"""The primary codes of which all extended codes are results."""

_CONFLICTS: Final = frozenset({apsw.SQLITE_LOCKED, apsw.SQLITE_LOCKED_VTAB, apsw.SQLITE_ABORT})
"""A statement changes what it is still reading, such as an R-tree. No other connection can cause these."""

_CHANGED_FUNCTION: Final = (
    "; an index does not match its table. If all members report this, a deploy has probably changed an SQL function "
    "that the index uses: skip the entry if they have halted, and then run REINDEX before any other write"
)


def check_is_result(code: int, message: str, cluster_version: int, *, has_full_text: bool = False) -> None:
    """Raise `OSError` if an error with this extended code is a fault of this host."""
    has_guards = cluster_version >= SQL_GUARDS_VERSION
    if code & 0xFF in _RESULT_FAMILIES or (code in _CONFLICTS and has_guards):
        return
    if code == apsw.SQLITE_READONLY:  # its extended codes are about the file system
        return
    # The one exception to the rule: mistaken statements on a sound full-text table cause this code too.
    if code == apsw.SQLITE_CORRUPT_VTAB and (has_full_text or not has_guards):
        return
    advice = _CHANGED_FUNCTION if code == apsw.SQLITE_CORRUPT_INDEX else ""
    raise OSError(f"SQLite: {message} ({apsw.mapping_extended_result_codes.get(code, code)}){advice}")
