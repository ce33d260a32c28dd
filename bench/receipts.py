"""What receipts cost a caller who pauses between its writes. The time is simulated, so that disks can be slow."""

import statistics
from collections.abc import Iterator

from bench.measure import Effort, Row
from tests.replica.clusters import Cluster

_ONE_WAY_SECONDS = 0.00025
_APPLY_SECONDS = 0.0001
_PAUSES_MS = (12, 20, 30, 50, 100)


def rows(effort: Effort) -> Iterator[Row]:
    """The wait of a write under each value of `result_checks`, at the pause that is worst for it."""
    count = max(3, int(200 * effort.share))
    for sync_ms in (2, 10):
        runs = {
            checks: [_waits_ms(checks, sync_ms, pause_ms, count) for pause_ms in _PAUSES_MS]
            for checks in ("verdicts", "receipts", "majority")
        }
        for average in (statistics.median, statistics.mean):
            figures = {checks: [max(average(waits) for waits in each)] for checks, each in runs.items()}
            title = f"light traffic with syncs of {sync_ms} ms: {average.__name__} wait of a write"
            yield Row(title=title, unit="ms", digits=1, figures=figures)


def _waits_ms(checks: str, sync_ms: int, pause_ms: int, count: int) -> list[float]:
    cluster = Cluster(1, result_checks=checks)
    client = cluster.client()
    cluster.write(client)
    conditions = cluster.world.conditions
    conditions.sync_time = sync_ms / 1e3, sync_ms / 1e3
    conditions.delay = _ONE_WAY_SECONDS, _ONE_WAY_SECONDS
    conditions.job_time = _APPLY_SECONDS, _APPLY_SECONDS

    waits = []
    for _ in range(count):
        cluster.world.run(pause_ms / 1e3)
        (call,) = cluster.write(client)
        waits.append((call.ended_at - call.started_at) * 1e3)
    return waits
