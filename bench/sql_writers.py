"""Transactions that wait for each other, in the application of `django_requests`.

Each transaction on PostgreSQL first takes the same advisory lock, so that it has one writer at a time, as Octopii does.
"""

from collections.abc import Iterator

from bench.django_requests import PROCESSES, compare
from bench.measure import Effort, Row

REQUESTS = {
    "16 asyncio connections with one INSERT": ("insert_together", 1),
    f"Django's atomic() with two reads and three writes, {PROCESSES} processes": ("transfer_in_turn", PROCESSES),
    "the same from one process": ("transfer_in_turn", 1),
}


def rows(effort: Effort) -> Iterator[Row]:
    """One row for each kind of transaction, without and with delays."""
    return compare("One writer at a time", REQUESTS, effort)
