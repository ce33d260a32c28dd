"""What a continuous backup costs: the calls of `cluster_clients`, with an archive in a directory and without one."""

from collections.abc import Iterator

from bench import measure, octopii_cluster
from bench.cluster_clients import IN_FLIGHT, octopii_rate
from bench.measure import Effort, Row

_FULL = 100_000
"""Calls of one client in a round. They take several seconds, so that each round has several uploads."""


def rows(effort: Effort) -> Iterator[Row]:
    """One row."""
    with (
        measure.scratch_directory() as directory,
        octopii_cluster.running() as plain,
        octopii_cluster.running(settings={"archive": directory}) as archived,
    ):
        count = effort.count(_FULL)
        contestants = {"with an archive": octopii_rate(archived, count), "without": octopii_rate(plain, count)}
        figures = measure.take_turns(contestants, rounds=2 * effort.rounds - 1)  # the difference is small
    yield Row(title=f"Archive, clients in other processes, {IN_FLIGHT} in flight", unit="calls/s", figures=figures)
