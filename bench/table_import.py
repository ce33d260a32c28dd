"""`.import` of a CSV file into the tables of a class, beside the same command of the shell `sqlite3` on a local file.

`ORDERS=10000000 make bench ARGS=table_import` chooses the size. The cluster, its class and its writers are those of
`bench.table_orders`.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench import deploy, measure, table_orders
from bench.measure import Effort, Row
from octopii import sql

ORDERS = 300_000

_CHANGED_ORDERS = 1000  # stored first, for the writers
_POLL_SECONDS = 0.02
_NOTE = "`sqlite3` commits once, to one file. Octopii checks the file first, and commits each batch on three nodes."


def rows(effort: Effort) -> Iterator[Row]:
    """The rate, the peak memory, and the longest wait of commands. Each round has a new cluster."""
    size = int(os.environ.get("ORDERS") or effort.count(ORDERS))
    rates: dict[str, list[float]] = {}
    memory: dict[str, list[float]] = {}
    waits: list[float] = []
    failed: list[float] = []

    def run(name: str, *command: str) -> None:
        began = time.perf_counter()
        memory.setdefault(name, []).append(_peak_bytes(command) / 2**20)
        rates.setdefault(name, []).append(size / (time.perf_counter() - began))

    with measure.scratch_directory() as directory:
        path = Path(directory, "orders.csv")
        _write_orders(path, size)
        for number in range(min(effort.rounds, deploy.MAX_ROUNDS)):
            measure.wait_for_turn()
            with table_orders.new_cluster(table_orders.release_source) as cluster:
                schema = _prepare(cluster)
                shell = (sys.executable, "-m", "octopii", "sql", "--cluster", ",".join(cluster.addresses.values()))
                command = (*shell, f'.import "{path}" orders')
                wait, failures = deploy.write_during(partial(run, "Octopii", *command), cluster, _CHANGED_ORDERS, 0)
            waits.append(wait)
            failed.append(failures)
            if shutil.which("sqlite3"):
                run("sqlite3", "sqlite3", f"{directory}/{number}.db", schema, f'.import --csv --skip 1 "{path}" orders')

    yield Row(title=f"{size:,} orders: `.import` of a CSV file", unit="rows/s", figures=rates, note=_NOTE)
    yield Row(title="the same: peak memory of the shell", unit="MiB", figures=memory)
    yield Row(title="the same: other commands", unit="s", digits=2, figures={"longest wait": waits})
    yield Row(title="the same", unit="calls", figures={"calls that failed": failed})


def _write_orders(path: Path, size: int) -> None:
    with path.open("w", encoding="utf-8") as file:
        file.write("id,customer,cents,placed,total_cents,status,note\n")
        for n in range(_CHANGED_ORDERS, _CHANGED_ORDERS + size):
            file.write(f"{n},customer {n},0,2025-01-{1 + n % 28:02} 12:00:00,{n % 9999},open,\n")
    os.sync()  # or the system would write the file during the import


def _prepare(cluster: deploy.Cluster) -> str:
    """Store the orders that the writers change. Return the statements that create the table and its index."""
    with cluster.patient_client(1) as client, contextlib.closing(sql.connect(client, autocommit=True)) as db:
        client.call(table_orders.Stock.store, 0, _CHANGED_ORDERS)
        return ";".join(text for (text,) in db.execute("SELECT sql FROM sqlite_schema WHERE tbl_name = 'orders'"))


def _peak_bytes(command: tuple[str, ...]) -> int:
    """Run a program, and return the most memory that it had. `ru_maxrss` would include that of this process."""
    peak = 0
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with contextlib.suppress(StopIteration):  # it has just ended
                peak = max(peak, measure.resident_bytes(process.pid))
            time.sleep(_POLL_SECONDS)
    assert process.returncode == 0, command
    return peak
