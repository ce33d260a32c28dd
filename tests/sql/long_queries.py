"""Queries that produce many rows or never end, and the threads that run them."""

import threading

NUMBERS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})"

ENDLESS = NUMBERS.format(-1) + " SELECT count(*) FROM n"


def query_threads() -> list[str]:
    """Return the names of the threads that are running background queries."""
    return [thread.name for thread in threading.enumerate() if thread.name.endswith("-query")]


def numbers(count: int) -> str:
    """Return a subquery with the column `n`, from 1 to `count`."""
    return f"(WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < {count}) SELECT n FROM r)"
