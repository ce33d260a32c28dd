"""Linearizable reads of one `BlockingClient`, one at a time, on three `octopii serve`.

The client has its own process, so that it gets the delays too: `python -m bench.cluster_reads ADDRESS READ SECONDS`.
"""

import json
import sys
import time
from collections.abc import Iterator
from functools import partial

from bench import delays, measure, octopii_cluster
from bench.measure import Effort, Row
from octopii import BlockingClient, TypedStateMachine, query

SECONDS = 1.5
"""Length of one measurement."""

WARM_UP_READS = 200
"""A client opens its further connections only after some queries."""


class Counter(TypedStateMachine, transactional=False):
    count: int = 0

    @query
    def get(self) -> int:
        return self.count


READS = {"kv.get": lambda client: client.kv.get("warm"), "typed query": lambda client: client.call(Counter.get)}


def rows(effort: Effort) -> Iterator[Row]:
    """One row without delays, and one with them."""
    with (
        delays.preloaded() as conditions,
        octopii_cluster.serving("--state-machine=bench.cluster_reads:Counter") as (address, _),
    ):

        def rate(read: str) -> float:
            return float(octopii_cluster.run_module(__name__, address, read, str(SECONDS * effort.share))[0]["rate"])

        for suffix in conditions:
            figures = measure.take_turns({read: partial(rate, read) for read in READS}, rounds=effort.rounds)
            title = f"linearizable reads, one at a time, blocking{suffix}"
            yield Row(title=title, unit="calls/s", figures=figures, note=delays.note())


def main() -> None:
    address, name, seconds = sys.argv[1:]
    with BlockingClient(address) as client:
        for _ in range(WARM_UP_READS):
            READS[name](client)
        count = 0
        start = time.perf_counter()
        while (took := time.perf_counter() - start) < float(seconds):
            READS[name](client)
            count += 1
    print(json.dumps({"rate": count / took}))


if __name__ == "__main__":
    main()
