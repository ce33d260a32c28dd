"""Lets a client's ANALYZE read only a sample of a large table, from `SAMPLED_ANALYZE_VERSION` on.

Statistics decide plans, and so the order of rows. They must therefore depend only on the rows, and not on the shape of
a b-tree, which differs between a member that has built an index early and one that has built it late. That holds for
`PRAGMA analysis_limit` in each SQLite that we support: it examines the first entries of an index, and still counts all
entries, page by page. Older versions, such as 3.40, estimate that count from the shape.

With a limit, SQLite keeps no samples of frequent values (`sqlite_stat4`). So small tables are analysed without one.
"""

from collections.abc import Callable
from typing import Any, Final

from octopii.sql.tokens import last_name, quote

SAMPLE_ROWS = 100_000
"""Entries of an index that a limited ANALYZE examines. This decides what an entry does, so it is fixed."""

_TABLES_AND_INDEXES: Final = "SELECT name, tbl_name FROM sqlite_schema WHERE rootpage > 0"


def analysis_limit(sql: str, query: Callable[[str], list[Any]]) -> int:
    """Return the setting for an ANALYZE statement: 0, which means no limit, if all its tables are small."""
    table_by_name = {name.lower(): table for name, table in query(_TABLES_AND_INDEXES)}
    named = table_by_name.get(last_name(sql).lower())
    tables = set(table_by_name.values()) if named is None else {named}
    is_large = any(query(f"SELECT 1 FROM {quote(table)} LIMIT 1 OFFSET {SAMPLE_ROWS}") for table in tables)
    return SAMPLE_ROWS if is_large else 0
