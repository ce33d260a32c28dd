"""The orders of `bench.orders` in fields and in tables: the memory of a node, and the longest wait in a deploy.

`ORDERS=10000000 make bench ARGS=table_orders` measures only the class with tables, at that size. It then also runs a
search beside the commands, deploys three new scripts, and watches the data directories.
"""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench import deploy, large_state, measure, orders
from bench.measure import Effort, Row
from octopii import BlockingClient, query, sql

COMPARED_ORDERS = 500_000

_FIELDS_STEP = 1000  # orders that one command stores
_TABLES_STEP = 10_000
_DISK_POLL_SECONDS = 0.2
_FIRST_SECONDS = 40  # of writes alone, in which the disk recovers from the import and its snapshots
_SEARCHES = 5
_RELEASES_WITHOUT_SCRIPT = 2  # the second release changes only code
_SCRIPTS = {
    "a column": "ALTER TABLE orders ADD coupon TEXT",
    "an index": "CREATE INDEX orders_by_status ON orders (status, total_cents)",
    "a column with an index": "ALTER TABLE orders ADD shop INTEGER; CREATE INDEX orders_by_shop ON orders (shop)",
}
"""Each later release adds one of these."""

# The methods that `bench.deploy` calls have the same names and parameters as there.
_RELEASE = '''
from octopii import command, query, sql

TABLES = """
CREATE TABLE orders (
    id INTEGER PRIMARY KEY, customer TEXT, cents INTEGER, placed TEXT, total_cents INTEGER, status TEXT, note TEXT
);
CREATE INDEX orders_by_customer ON orders (customer);
CREATE TABLE lines (order_id INTEGER REFERENCES orders, sku TEXT, count INTEGER, price_cents INTEGER);
CREATE INDEX lines_by_order ON lines (order_id);
"""
STORE_ORDERS = """
WITH numbers(n) AS (SELECT ?1 UNION ALL SELECT n + 1 FROM numbers LIMIT ?2)
INSERT INTO orders
SELECT n, 'customer ' || n, 0, datetime(1735689600 + n, 'unixepoch'), n % 9999, 'open', '' FROM numbers
"""
STORE_LINES = "INSERT INTO lines SELECT id, ? || (id % ?), ?, ? FROM orders WHERE id >= ?"

class Stock(sql.ReplicatedWithTables):
    schema = (TABLES, *{later_scripts})

    @command
    def store(self, first: int, count: int) -> None:
        self.db.execute(STORE_ORDERS, (first, count))
        self.db.execute(STORE_LINES, ("a", 997, 1, 990, first))
        self.db.execute(STORE_LINES, ("b", 89, 2, 450, first))

    @command
    def add(self, number: int) -> None:
        self.db.execute("UPDATE orders SET cents = cents + {release} WHERE id = ?", (number,))

    @query
    def count(self, number: int) -> int:
        return self.db.execute("SELECT cents FROM orders WHERE id = ?", (number,)).fetchone()[0]

    @query(concurrent=True)
    def search(self, text: str) -> int:
        return self.db.execute("SELECT count(*) FROM orders WHERE instr(customer || placed, ?)", (text,)).fetchone()[0]
'''


class Stock(large_state.Stock):
    """What a client has to know of the class."""

    @query
    def search(self, text: str) -> int:
        """Return how many orders have a text."""
        raise NotImplementedError


Figures = dict[tuple[str, str], float]
"""The values by what was measured, and its unit."""


def rows(effort: Effort) -> Iterator[Row]:
    """One row for each figure. In each round, each contestant gets a new cluster."""
    logging.getLogger("octopii.client").setLevel(logging.ERROR)  # it would warn of each restart
    if "ORDERS" in os.environ:
        size = int(os.environ["ORDERS"])
        contestants = {"in tables": partial(_measure_limits, size)}
    else:
        size = effort.count(COMPARED_ORDERS)
        contestants = {
            "in tables": partial(_measure_class, release_source, size, _TABLES_STEP),
            "in fields": partial(_measure_class, partial(orders.source, "dataclass"), size, _FIELDS_STEP),
        }

    found: dict[tuple[str, str], dict[str, list[float]]] = {}
    for _ in range(min(effort.rounds, deploy.MAX_ROUNDS)):
        for name, contestant in contestants.items():
            measure.wait_for_turn()
            for what, value in contestant().items():
                found.setdefault(what, {}).setdefault(name, []).append(value)
    for (title, unit), figures in found.items():
        yield Row(title=f"{size:,} orders: {title}", unit=unit, digits=2, figures=figures)


def release_source(release: int) -> str:
    """Return the module of a release."""
    scripts = list(_SCRIPTS.values())[: max(0, release - _RELEASES_WITHOUT_SCRIPT)]
    return _RELEASE.format(release=release, later_scripts=scripts)


def _measure_class(source: Callable[[int], str], size: int, step: int) -> Figures:
    with new_cluster(source) as cluster:
        _fill(cluster, size, step)
        return _deploy_code(cluster, size)


def _measure_limits(size: int) -> Figures:
    with new_cluster(release_source) as cluster, ThreadPoolExecutor(1) as pool:
        is_over = threading.Event()
        peak_disk_bytes = pool.submit(_watch_disks, cluster, is_over)
        try:
            _fill(cluster, size, _TABLES_STEP)
            figures = {("the database before the scripts", "GB"): _database_bytes(cluster) / 1e9}
            wait, _ = deploy.write_during(partial(time.sleep, _FIRST_SECONDS), cluster, size, 0)
            figures["longest wait right after the import", "s"] = wait
            wait, failed = deploy.write_during(partial(_search, cluster), cluster, size, 0)
            figures |= {("longest wait beside a search", "s"): wait, ("failed calls beside it", "calls"): failed}
            figures |= _deploy_code(cluster, size)
            for what in _SCRIPTS:
                wait, failed, _ = deploy.roll_under_load(cluster, size, 0, lambda: None)
                figures[f"longest wait in a deploy that adds {what}", "s"] = wait
                figures[f"failed calls in a deploy that adds {what}", "calls"] = failed
        finally:
            is_over.set()
        peak = peak_disk_bytes.result() / _database_bytes(cluster)
        return figures | {("peak of a data directory", "times the last database"): peak}


def _search(cluster: deploy.Cluster) -> None:
    """Read all orders, on whichever node leads."""
    with BlockingClient(list(cluster.addresses.values()), timeout=deploy.TIMEOUT_SECONDS) as client:
        for _ in range(_SEARCHES):
            assert client.call(Stock.search, "customer 1") > 0


@contextlib.contextmanager
def new_cluster(source: Callable[[int], str]) -> Iterator[deploy.Cluster]:
    """Run three nodes with the first release, and no orders."""
    with (
        measure.scratch_directory() as directory,
        contextlib.closing(deploy.Cluster(Path(directory), source)) as cluster,
    ):
        cluster.create(0, 0)
        yield cluster


def _fill(cluster: deploy.Cluster, size: int, step: int) -> None:
    """Store the orders, and wait until each node has them in a snapshot, so that no restart has to replay them."""
    with cluster.patient_client(1) as client:
        for first in range(0, size, step):
            client.call(Stock.store, first, min(step, size - first))
    for node_id in cluster.addresses:
        with cluster.patient_client(node_id) as client:
            client.call(Stock.count, size - 1)  # a linearizable query waits until the node has caught up
            client.force_snapshot(node_id=node_id, timeout=deploy.TIMEOUT_SECONDS)
    os.sync()  # or the system would write these gigabytes during the deploy


def _deploy_code(cluster: deploy.Cluster, size: int) -> Figures:
    memory_before = _most_resident_bytes(cluster)
    wait, failed, _ = deploy.roll_under_load(cluster, size, 0, lambda: None)
    return {
        ("memory of a node", "MiB"): max(memory_before, _most_resident_bytes(cluster)) / 2**20,
        ("longest wait in a deploy of changed code", "s"): wait,
        ("failed calls in that deploy", "calls"): failed,
    }


def _most_resident_bytes(cluster: deploy.Cluster) -> int:
    resident = []
    for node_id in cluster.addresses:
        with cluster.patient_client(node_id) as client:
            resident.append(client.node_status()["memory"]["resident"])
    return max(resident)


def _database_bytes(cluster: deploy.Cluster) -> int:
    with cluster.patient_client(1) as client, contextlib.closing(sql.connect(client, autocommit=True)) as db:
        [(pages,)] = db.execute("PRAGMA page_count")
        [(page_bytes,)] = db.execute("PRAGMA page_size")
    return pages * page_bytes


def _watch_disks(cluster: deploy.Cluster, is_over: threading.Event) -> int:
    """Return the most bytes that one data directory has taken."""
    peak = 0
    while not is_over.wait(_DISK_POLL_SECONDS):
        peak = max(peak, *(_used_bytes(cluster.directory / str(node_id)) for node_id in cluster.addresses))
    return peak


def _used_bytes(directory: Path) -> int:
    """Count as `du` does: without the holes of sparse files, and a file with several names once."""
    blocks_by_inode = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # the node has just deleted it
                status = Path(folder, name).stat()
                blocks_by_inode[status.st_ino] = status.st_blocks
    return 512 * sum(blocks_by_inode.values())
