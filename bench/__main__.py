"""Run the benchmarks: `python -m bench [--quick] [--against COMMIT] [--json FILE] [ROW ...]`.

A row is the name of a file in this directory, such as `wal_append`. By default all rows are measured.
"""

import argparse
import dataclasses
import importlib
import json
import os
import platform
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from rich.console import Console
from rich.table import Table

from bench import releases
from bench.measure import Effort, Row

ROWS = (
    "wal_append",
    "wal_batch",
    "wal_large",
    "wal_sync",
    "wal_read",
    "wal_open",
    "machine_strategies",
    "raft_core",
    "apply_loop",
    "typed_state",
    "host_program",
    "sql_statements",
    "django_requests",
    "sql_writers",
    "table_transactions",
    "table_queries",
    "cluster_propose",
    "cluster_variants",
    "cluster_clients",
    "cluster_callers",
    "cluster_tls",
    "cluster_archive",
    "cluster_query",
    "cluster_reads",
    "cluster_store",
    "cluster_locks",
    "cluster_jobs",
    "job_processes",
    "cluster_failover",
    "cluster_sick",
    "cluster_overload",
    "cluster_idle",
    "receipts",
    "node_start",
    "cluster_slow_links",
    "cluster_attacks",
    "cluster_memory",
    "large_state",
    "deploy",
    "orders",
    "table_orders",
    "table_import",
    "observed_queries",
)

_quick = Effort(rounds=1, share=0.02)


def main() -> None:
    """Measure the rows that were asked for, printing each as soon as it is there."""
    parser = argparse.ArgumentParser(prog="python -m bench", description="Run the benchmarks.")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"one of {', '.join(ROWS)}; default: all")
    parser.add_argument("--quick", action="store_true", help="a fiftieth of the work, once: shows that it runs")
    parser.add_argument("--rounds", type=int, default=Effort.rounds, help="default: %(default)s")
    parser.add_argument("--share", type=float, default=Effort.share, help="scales the work of a round")
    parser.add_argument("--no-peers", action="store_true", help="leave out other clusters and job queues")
    parser.add_argument("--against", metavar="COMMIT", help="compare with this commit instead of with other systems")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write every single figure there as well")
    options = parser.parse_args()
    unknown = sorted(set(options.rows) - set(ROWS))
    if unknown:
        parser.error(f"no such row: {', '.join(unknown)}")
    console = Console(width=None if sys.stdout.isatty() else 130)
    console.print(f"Python {platform.python_version()}, {os.cpu_count()} processors, {platform.platform()}")
    effort = _quick if options.quick else Effort(rounds=options.rounds, share=options.share)
    effort = dataclasses.replace(effort, peers=not options.no_peers)
    measured: list[Row] = []
    failed: list[str] = []
    for name in options.rows or ROWS:
        began = time.monotonic()
        try:
            if options.against:
                compared = list(releases.rows(name, options.against, effort))
                console.print(comparison(compared, options.against), "")
                measured += compared
            else:
                for row in importlib.import_module(f"bench.{name}").rows(effort):
                    console.print(table(row), "")
                    measured.append(row)
        except Exception:  # noqa: BLE001 - one row that can't be measured takes no other with it
            console.print_exception()
            failed.append(name)
        console.print(f"{name} took {time.monotonic() - began:.0f} s\n")
        if options.json is not None:  # after each one, so that an interrupted run keeps its figures
            options.json.write_text(json.dumps(as_json(measured), indent=1))
    if failed:
        sys.exit(f"could not be measured: {', '.join(failed)}")


def table(row: Row) -> Table:
    """A line for each contestant, with its ratios to what we are measured against."""
    drawn = Table(title=row.title, title_justify="left", title_style="bold", caption=row.note, caption_justify="left")
    drawn.add_column("who", min_width=28)
    drawn.add_column(row.unit, justify="right", min_width=12)
    drawn.add_column("lowest - highest", justify="right", min_width=22)
    drawn.add_column("ours / it (range of the rounds)", justify="right")
    for name, figures in row.figures.items():
        low, high = min(figures), max(figures)
        digits = row.digits
        drawn.add_row(
            name,
            f"{row.median(name):,.{digits}f}",
            f"{low:,.{digits}f} - {high:,.{digits}f}",
            row.ratio(next(iter(row.figures)), name),
        )
    return drawn


def comparison(rows: Iterable[Row], commit: str) -> Table:
    """A line for each figure, with its medians now and at a commit."""
    drawn = Table("what", "unit")
    for heading in (releases.NOW, commit, "ratio (range of the rounds)"):
        drawn.add_column(heading, justify="right")
    for row in rows:
        medians = (f"{row.median(side):,.{row.digits}f}" for side in (releases.NOW, commit))
        drawn.add_row(row.title, row.unit, *medians, row.ratio(releases.NOW, commit))
    return drawn


def as_json(rows: Iterable[Row]) -> dict[str, object]:
    """All figures, for comparing two runs."""
    return {
        "taken": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "python": platform.python_version(),
        "rows": [vars(row) | {"figures": dict(row.figures)} for row in rows],
    }


if __name__ == "__main__":
    main()
