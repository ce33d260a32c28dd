"""Ordinary records: orders with a time, a Decimal, an enum and two lines, as dataclasses and as pydantic models.

This measures a load, writes during the leader's snapshot, and two deploys. The following selects a part, and one size
for all of it: `MODELS=dataclass CASES=load,snapshot,deploy,changed RECORDS=60000 make bench ARGS=orders`.
"""

import contextlib
import gc
import logging
import os
import random
import statistics
import sys
import time
import types
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from bench import deploy, measure
from bench.large_state import Stock
from bench.measure import Effort, Row
from octopii import BlockingClient

LOADED_ORDERS = 100_000
DEPLOYED_ORDERS = 150_000
CASES = "load,snapshot,deploy,changed"
MODELS = {
    "dataclass": {"imports": "from dataclasses import dataclass", "decorator": "@dataclass", "base": ""},
    "pydantic": {"imports": "from pydantic import BaseModel", "decorator": "", "base": "(BaseModel)"},
}

_STEP = 1000  # orders that one command stores or changes
_WRITE_PAUSE_SECONDS = 0.01
_REST_SECONDS = 1.5

# The methods that `bench.deploy` calls have the same names and parameters as there.
_RELEASE = """
import enum
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from octopii import TypedStateMachine, command, query
{imports}

START = datetime(2025, 1, 1, tzinfo=UTC)

class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"

{decorator}
class Line{base}:
    sku: str
    count: int
    price: Decimal

{decorator}
class Order{base}:
    customer: str
    cents: int
    placed: datetime
    total: Decimal
    status: Status
    lines: list[Line]
    note: str = ""

class Stock(TypedStateMachine, transactional=True):
    orders: dict[int, Order]

    @command
    def store(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.orders[number] = Order(
                customer=f"customer {{number}}",
                cents=0,
                placed=START + timedelta(seconds=number),
                total=Decimal(number % 9999) / 100,
                status=Status.OPEN,
                lines=[
                    Line(sku=f"a{{number % 997}}", count=1, price=Decimal("9.90")),
                    Line(sku=f"b{{number % 89}}", count=2, price=Decimal("4.50")),
                ],
            )

    @command
    def add(self, number: int) -> None:
        self.orders[number].cents += {release}

    @command
    def change(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            self.orders[number].cents += 1

    @query
    def count(self, number: int) -> int:
        return self.orders[number].cents
"""

Figures = Iterator[tuple[str, str, float]]
"""What was measured, its unit, and the value."""


def rows(effort: Effort) -> Iterator[Row]:
    """One row for each figure and kind of record. The cases of a round share one cluster."""
    logging.getLogger("octopii.client").setLevel(logging.ERROR)  # it would warn of each restart
    cases = os.environ.get("CASES", CASES).split(",")
    assert set(cases) <= set(CASES.split(",")), f"the cases are {CASES}"
    for model in os.environ.get("MODELS", ",".join(MODELS)).split(","):
        for run, full_size in (_load, LOADED_ORDERS), (_run_cluster, DEPLOYED_ORDERS):
            size = int(os.environ.get("RECORDS", effort.count(full_size)))
            found = defaultdict[tuple[str, str], list[float]](list)
            for _ in range(min(effort.rounds, deploy.MAX_ROUNDS)):
                for what, unit, value in run(model, size, cases):
                    found[what, unit].append(value)
            for (what, unit), values in found.items():
                yield Row(title=f"{size:,} orders, {model}", unit=unit, digits=2, figures={what: values})


def source(model: str, release: int) -> str:
    """Return the module of a release."""
    return _RELEASE.format(release=release, **MODELS[model])


def _import_release(model: str) -> types.ModuleType:
    module = sys.modules["release_1"] = types.ModuleType("release_1")
    exec(source(model, 1), vars(module))
    return module


def _load(model: str, size: int, cases: list[str]) -> Figures:
    if "load" not in cases:
        return
    measure.wait_for_turn()
    cls = _import_release(model).Stock
    stock = cls()
    gc.disable()  # a node makes no full collections either
    try:
        for first in range(0, size, _STEP):
            stock.store(first, min(_STEP, size - first))
        began = time.process_time()
        data = memoryview(b"".join(stock.snapshot()()))
        yield "CPU time to save", "s", time.process_time() - began
        stock = cls()
        gc.collect()
        measure.wait_for_turn()
        began = time.process_time()
        list(stock.verify_snapshot(data))
        yield "CPU time to verify", "s", time.process_time() - began
        began = time.process_time()
        stock.restore(data)
        yield "CPU time to load", "s", time.process_time() - began
    finally:
        gc.enable()


def _run_cluster(model: str, size: int, cases: list[str]) -> Figures:
    if cases == ["load"]:
        return
    measure.wait_for_turn()
    with (
        measure.scratch_directory() as directory,
        contextlib.closing(deploy.Cluster(Path(directory), partial(source, model))) as cluster,
    ):
        cluster.create(size, 0)
        if "snapshot" in cases:
            yield from _write_during_snapshot(cluster, size)
        if "deploy" in cases:
            yield from _deploy("a deploy", cluster, size, lambda: None)
        if "changed" in cases:
            yield from _deploy("a deploy with all changed", cluster, size, partial(_change_all, cluster, model, size))


def _write_during_snapshot(cluster: deploy.Cluster, size: int) -> Figures:
    with BlockingClient(list(cluster.addresses.values())) as client, ThreadPoolExecutor(3) as pool:

        def take_snapshot(node_id: int) -> None:
            with cluster.patient_client(node_id) as patient:
                patient.force_snapshot(node_id=node_id, timeout=deploy.TIMEOUT_SECONDS)

        def write_until(is_over: Callable[[], bool]) -> list[float]:
            waits: list[float] = []
            while not (waits and is_over()):
                time.sleep(_WRITE_PAUSE_SECONDS)
                began = time.perf_counter()
                client.call(Stock.add, random.randrange(size))
                waits.append((time.perf_counter() - began) * 1e3)
            return waits

        list(pool.map(take_snapshot, cluster.addresses))  # so that no other snapshot is running or due
        at_rest = write_until(pool.submit(time.sleep, _REST_SECONDS).done)
        began = time.perf_counter()
        snapshot = pool.submit(take_snapshot, client.node_status()["leader"])
        waits = write_until(snapshot.done)
        snapshot.result()
        yield "the leader's snapshot", "s", time.perf_counter() - began
    yield "median write at rest", "ms", statistics.median(at_rest)
    yield "median write during the snapshot", "ms", statistics.median(waits)
    yield "longest write during the snapshot", "ms", max(waits)


def _deploy(name: str, cluster: deploy.Cluster, size: int, on_standby: Callable[[], None]) -> Figures:
    wait, failed, memory = deploy.roll_under_load(cluster, size, 0, on_standby)
    yield f"longest wait in {name}", "s", wait
    yield f"failed calls in {name}", "calls", failed
    yield f"most memory of a starting node in {name}", "MiB", memory


def _change_all(cluster: deploy.Cluster, model: str, size: int) -> None:
    """Change every order, so that the standby can keep none of those that it has loaded."""
    change = _import_release(model).Stock.change
    with cluster.patient_client(1) as client:
        for first in range(0, size, _STEP):
            client.call(change, first, min(_STEP, size - first))
