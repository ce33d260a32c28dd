"""A client without addresses in a task finds the cluster that was given to `octopii worker`."""

import contextlib
import importlib
import os
import sys

import pytest
from sqlalchemy import create_engine

from octopii import BlockingClient, ConfigError, JobFailed, task
from octopii.cli.common import Cluster
from tests.node.certificates import Certificates
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS, Server, WorkerProcess

TASKS = """
import os
from octopii import BlockingClient, task

client = BlockingClient()

@task
def copy() -> None:
    os.chdir("/")
    with BlockingClient() as own:
        own.kv.put("copy", client.kv.get("original").value)
"""


@pytest.fixture(autouse=True)
def no_variable(monkeypatch):
    """Run without the variable, whatever the developer has set."""
    monkeypatch.delenv("OCTOPII_CLUSTER", raising=False)


@pytest.mark.integration
@pytest.mark.parametrize("pool", ["--concurrency=1", "--processes=1"])
def test_a_task_uses_the_address_and_the_files_of_its_worker(tmp_path, monkeypatch, request, pool):
    """That holds at the top of the module, and for relative paths after the task has changed its directory."""
    certificates, (address,) = Certificates(tmp_path / "certs"), free_addresses(1)

    def options(files):
        paths = (os.path.relpath(path, tmp_path) for path in files.values())
        return [f"--tls-{name}={path}" for name, path in zip(("ca", "cert", "key"), paths, strict=True)]

    (tmp_path / "copier.py").write_text(TASKS)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        patch.setenv("OCTOPII_CLUSTER", address)
        copy = importlib.import_module("copier").copy
        del sys.modules["copier"]
    files = certificates.client()
    node = Server(
        ["--bind", address, "--initial-leader", *options(certificates.node(1))], tmp_path / "node.log", cwd=tmp_path
    )
    worker = WorkerProcess(["copier", "--cluster", address, pool, *options(files)], tmp_path / "log", cwd=tmp_path)
    for process in (worker, node):
        request.addfinalizer(process.close)
        process.start()
    with BlockingClient(address, timeout=TIMEOUT_SECONDS, **files) as client:
        client.kv.put("original", "text")
        client.enqueue(copy).result(TIMEOUT_SECONDS)
        assert client.kv.get("copy").value == client.kv.get("original").value


ON_A_THREAD = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from octopii import BlockingClient, task

shared = BlockingClient()
if multiprocessing.current_process().name == "MainProcess":
    shared.kv.put("imported", "yes")

def delete() -> None:
    with BlockingClient() as client:
        client.kv.delete("orders")

@task(name="clean")
def clean(way: str) -> None:
    if way == "process":
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")).submit(delete).result()
    else:
        ThreadPoolExecutor().submit(lambda: shared.kv.delete("orders") if way == "shared" else delete()).result()
"""


@pytest.mark.integration
@pytest.mark.parametrize("pool", ["--concurrency=1", "--processes=1"])
def test_no_thread_or_process_of_a_job_calls_the_cluster_of_the_variable(tmp_path, monkeypatch, octopii_cluster, pool):
    """The module may still call that cluster while it is imported."""

    @task(name="clean")
    def clean(way: str) -> None: ...

    staging, production = octopii_cluster(None, nodes=1), octopii_cluster(None, nodes=1)
    production.client.kv.put("orders", "many")
    (tmp_path / "cleaner.py").write_text(ON_A_THREAD)
    monkeypatch.setenv("OCTOPII_CLUSTER", production.addresses[1])
    arguments = ["cleaner", "--cluster", staging.addresses[1], pool]
    with contextlib.closing(WorkerProcess(arguments, tmp_path / "log", cwd=tmp_path)) as worker:
        worker.start()
        for way in ("own", "shared", "process"):
            with pytest.raises(JobFailed, match="ConfigError: a job's client without addresses"):
                staging.client.enqueue(clean, way).result(TIMEOUT_SECONDS)
    assert set(production.client.kv.get_prefix("")) == {"imported", "orders"}


def test_the_variable_wins_even_if_the_module_sets_it(monkeypatch):
    """A module may load a file of variables, which keeps those that are set. The worker's files are not used then."""
    with Cluster("127.0.0.1:1", tls_ca="missing.pem").as_fallback():
        assert "OCTOPII_CLUSTER" not in os.environ
        monkeypatch.setenv("OCTOPII_CLUSTER", "127.0.0.1:2")
        assert "of 127.0.0.1:2:" in repr(BlockingClient())


def test_the_fallback_serves_sqlalchemy_and_ends_with_the_worker():
    """Nothing connects here."""
    with Cluster("127.0.0.1:1,127.0.0.1:2").as_fallback():
        assert "of 127.0.0.1:1, 127.0.0.1:2:" in repr(BlockingClient())
        create_engine("octopii://").dispose()
    with pytest.raises(ConfigError, match="a client needs addresses"):
        BlockingClient()
