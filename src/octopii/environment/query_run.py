"""`QueryRun`: what the queries of one work item get from the replica, and what they report back."""

from collections.abc import Callable

import msgspec

from octopii.base.seeds import QueryNumbers


class QueryRun(msgspec.Struct, eq=False):
    """`QueryRunner.query` creates one for its queries, and drops it after the last one.

    Only the thread that runs the queries writes it. The node's thread reads it while a query is slow.
    """

    # What the queries get.
    numbers: QueryNumbers
    """The source of their random numbers."""
    is_result_compared: bool = True
    """Whether the bytes of a result may be compared with another run. Only a real node's reply to a query is not."""

    # What they report.
    has_read_time: bool = False
    """Whether the running query has called `clock.now()` or `clock.monotonic()`."""
    has_run_statement: bool = False
    """Set by a query that belongs to a transaction. Even if it is a stale one, its result waits for the receipts."""
    on_slow: Callable[[str], None] | None = None
    """Is called by the node's thread while a query is slow; see `octopii.machine_api.background.watch_query`."""
