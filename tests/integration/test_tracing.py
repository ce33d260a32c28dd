"""Traces across processes: under `opentelemetry-instrument`, with gevent, and with release 1.1."""

import json
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.msgpack import decode, encode

from octopii import BlockingClient, BlockingWorker, sql, task
from octopii.version import CLUSTER_VERSION
from tests.manual.documents import blocks
from tests.support.mixed_releases import assert_agreement, servers, start, unpack
from tests.support.processes import TIMEOUT_SECONDS, WorkerProcess
from tests.support.spans import paths, spans  # noqa: F401  (a fixture)

# ruff: noqa: F811

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

INSTRUMENT = str(Path(sys.executable).with_name("opentelemetry-instrument"))
(PICTURE,) = [text for text in blocks("docs/monitoring.md", "text") if "POST /orders" in text]
(COMMANDS,) = [text for text in blocks("docs/monitoring.md", "text") if "opentelemetry-instrument" in text]

SHOP = """
import os, time
from octopii import current_job, sql, task

@task
def send_receipt(order: int) -> None:
    db = sql.connect(autocommit=True)
    db.execute("SELECT * FROM orders WHERE id = ?", (order,))
    db.close()

@task
async def crash() -> None:
    if current_job().attempt == 1:
        os._exit(1)

@task(timeout=0.01)
def hang() -> None:
    time.sleep(600)
"""

GREENLETS = """
from gevent import monkey; monkey.patch_all()
import gevent, shop
from opentelemetry import trace
from octopii import BlockingClient, sql

def serve(order):
    with trace.get_tracer("shop").start_as_current_span("POST /orders"):
        client.kv.get("open")
        with sql.connect(client, transactions="locking") as db:
            db.execute("INSERT INTO orders VALUES (?)", (order,))
            db.enqueue(shop.send_receipt, order)

with BlockingClient(timeout=60) as client:
    with trace.get_tracer("shop").start_as_current_span("faults"):
        client.enqueue(shop.hang.options(priority=2))  # first, so that no other spans die with the child
        client.enqueue(shop.crash.options(priority=1))
    gevent.joinall([gevent.spawn(serve, order) for order in range(3)], raise_error=True)
"""


@pytest.fixture(autouse=True)
def console(monkeypatch):
    """Let programs print their spans, and send nothing anywhere."""
    for signal_name, exporter in {"TRACES": "console", "METRICS": "none", "LOGS": "none"}.items():
        monkeypatch.setenv(f"OTEL_{signal_name}_EXPORTER", exporter)


def run_instrumented(program, directory):
    """Return what a program prints."""
    ran = subprocess.run(
        [INSTRUMENT, sys.executable, "-c", program], cwd=directory, capture_output=True, text=True, timeout=120
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def printed_paths(output):
    """Return the `paths` of the spans that the console exporter has printed."""
    found = map(json.loads, re.findall(r"^\{\n.*?^\}$", output, re.MULTILINE | re.DOTALL))
    return paths((each["context"]["span_id"], each["parent_id"], each["name"], each["attributes"]) for each in found)


def pictured_paths():
    """Return the `paths` of the picture in the manual."""
    found, names = [], []
    for line in PICTURE.splitlines():
        name = line.lstrip("│├└─ ")
        names[(len(line) - len(name)) // 4 :] = [name]
        found.append(" > ".join(names))
    return found


def test_opentelemetry_instrument_traces_greenlets_and_child_processes(octopii_cluster, tmp_path, monkeypatch):
    """No program names `octopii.otel`. An attempt has its span even if its process dies."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    monkeypatch.setenv("OCTOPII_CLUSTER", cluster.addresses[1])
    sql.connect(cluster.client, autocommit=True).execute("CREATE TABLE orders (id)")
    (tmp_path / "shop.py").write_text(SHOP)
    output = run_instrumented(GREENLETS, tmp_path)
    arguments = shlex.split(COMMANDS.splitlines()[1].replace("4", "1"))[3:]  # so that the spans are printed in turn
    worker = WorkerProcess(arguments, tmp_path / "worker.log", cwd=tmp_path, prefix=[INSTRUMENT])
    worker.start()
    try:
        for job in cluster.client.jobs.list():
            if job.task != "shop.hang":
                cluster.client.jobs.get(job.id).result(120)
    finally:
        worker.process.send_signal(signal.SIGTERM)
        worker.process.wait(TIMEOUT_SECONDS)
    assert printed_paths(output + (tmp_path / "worker.log").read_text()) == sorted(
        [
            *pictured_paths() * 3,
            *("faults", "faults > enqueue shop.crash", "faults > enqueue shop.hang"),
            "faults > enqueue shop.crash > process shop.crash !ChildProcessError",
            "faults > enqueue shop.crash > process shop.crash",
            "faults > enqueue shop.hang > process shop.hang !TimeoutError",
        ]
    )


def test_jobs_run_in_traces_of_their_own_until_the_cluster_is_upgraded(tmp_path, tmp_path_factory, spans):
    """Nodes of either release take traced calls meanwhile, and agree."""
    old = unpack("1.1", tmp_path_factory.mktemp("release"))
    (tmp_path / "tally.py").write_text((Path(old["PYTHONPATH"]) / "tally.py").read_text())
    new, nothing = {"PYTHONPATH": str(tmp_path)}, task(lambda: None, name="nothing")

    def serve(name, address):
        with spans.request(name), BlockingClient(address, timeout=60) as own, BlockingWorker(own, nothing):
            own.enqueue(nothing).result(60)
            add = encode(["add", [name]])
            assert [decode(own.propose(add, idempotency_key=key)) for key in (None, name)] == [1, 2]

    with servers(tmp_path / "nodes", 2) as cluster, BlockingClient(cluster.cluster, timeout=60) as client:
        for node_id, release in ((1, old), (2, new)):
            start(cluster, node_id, release)
        # The new node starts again with the cluster's hash seed, and a client does not repeat a lost transfer.
        assert_agreement(cluster, client, version=2)
        for node_id, address in enumerate(cluster.cluster.split(","), 1):
            client.transfer_leader(node_id)
            serve(f"leader {node_id}", address)
        assert_agreement(cluster, client, version=2)
        start(cluster, 1, new)
        assert_agreement(cluster, client, version=CLUSTER_VERSION)
        serve("upgraded", cluster.cluster)
    assert [path for path in spans.paths() if "process" in path] == [
        *["process nothing"] * 2,
        "upgraded > enqueue nothing > process nothing",
    ]
