"""The same Django application on three `octopii serve`, and on PostgreSQL with a synchronous standby.

Octopii has its default isolation level, except for `ATOMIC_REQUESTS`. PostgreSQL's default is "read committed".
"""

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from bench import delays, measure, octopii_cluster
from bench.measure import Effort, Row
from bench.peers import postgresql

SECONDS = 1.5
"""Length of one measurement."""

PROCESSES = 8
REQUESTS = {
    "create()": ("create", 1),
    f"create(), {PROCESSES} processes": ("create", PROCESSES),
    "a page with 30 SELECTs": ("page", 1),
    "atomic() with two reads and three writes": ("transfer", 1),
    f"atomic() with two reads and three writes, {PROCESSES} processes": ("transfer", PROCESSES),
    "atomic() with 200 INSERTs": ("create_many", 1),
    f"ATOMIC_REQUESTS, read committed, one in ten writes, {PROCESSES} processes": ("atomic_request", PROCESSES),
}
"""The function in `django_bank`, and the number of processes that call it."""


@contextlib.contextmanager
def _application(database: dict[str, Any]) -> Iterator[Callable[[str, int, float], float]]:
    """Yield a function that measures a request. At the end, the application checks that no write is lost."""
    command, pipes = [sys.executable, "-m", "bench.django_bank"], {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=measure.WORK.parent.parent, text=True, **pipes) as process:

        def rate(*order: object) -> float:
            print(json.dumps(order), file=process.stdin, flush=True)
            line = process.stdout.readline()
            assert line, "the application has died"
            return float(line)

        print(json.dumps([database, PROCESSES]), file=process.stdin, flush=True)
        yield rate
    assert process.returncode == 0, "the application has failed"


def rows(effort: Effort) -> Iterator[Row]:
    """One row for each kind of request, without and with delays."""
    return compare("Django", REQUESTS, effort)


def compare(heading: str, requests: dict[str, tuple[str, int]], effort: Effort) -> Iterator[Row]:
    """Measure requests, which have the form of `REQUESTS`, on both databases."""
    with contextlib.ExitStack() as stack:
        conditions = stack.enter_context(delays.preloaded())
        databases = {}
        for name, settings in octopii_cluster.variants(effort).items():
            nodes = octopii_cluster.serving("--state-machine=octopii.django:DjangoSqlite", **settings)
            address, _ = stack.enter_context(nodes)
            databases[name] = {"ENGINE": "octopii.django.db", "NAME": address, "OPTIONS": {"timeout": 60}}
        note = delays.note()
        if effort.peers and postgresql.is_available():
            databases.update([stack.enter_context(postgresql.running())])
        elif effort.peers:
            note = f"{postgresql.MISSING} {note}".strip()
        rates = {name: stack.enter_context(_application(database)) for name, database in databases.items()}
        for suffix in conditions:
            for title, request in requests.items():
                contestants = {name: partial(rate, *request, SECONDS * effort.share) for name, rate in rates.items()}
                figures = measure.take_turns(contestants, rounds=effort.rounds)
                yield Row(title=f"{heading}: {title}{suffix}", unit="requests/s", figures=figures, note=note, digits=1)
