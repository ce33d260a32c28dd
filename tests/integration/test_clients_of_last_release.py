"""Clients, commands and workers of the last release use today's nodes, and today's use the nodes of that release."""

import contextlib
import importlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from octopii import BlockingClient, JobFailed
from octopii.cli.exit_codes import EXIT_NOT_APPLIED
from octopii.store.messages import MAX_VALUE_BYTES
from octopii.version import CLUSTER_VERSION
from tests.cli.processes import octopii
from tests.integration.rollouts import Rollout, release, wait_for
from tests.releases.commits import LAST_RELEASE
from tests.support.mixed_releases import releases, versions
from tests.support.processes import TIMEOUT_SECONDS, WorkerProcess
from tests.support.waiting import wait_until

__all__ = ["releases"]  # a fixture

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

HERE = Path(__file__).parent

ROLES = ("leader", "follower")


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    """The directory with the user's modules, which this process can import too."""
    directory = tmp_path_factory.mktemp("program")
    for name in ("depot.py", "depot_client.py"):
        shutil.copy(HERE / name, directory)
    with mock.patch.object(sys, "path", [str(directory), *sys.path]):
        yield directory
    sys.modules.pop("depot", None)


@pytest.fixture(scope="module")
def depot(program):
    """The user's module, under the name that its tasks have in the workers."""
    return importlib.import_module("depot")


@pytest.fixture(scope="module")
def environments(program, releases):
    """The environments that select the last release and the present one, each with the user's modules."""
    last = os.pathsep.join([str(program), releases[LAST_RELEASE]["PYTHONPATH"]])
    return {"last": {"PYTHONPATH": last}, "present": {"PYTHONPATH": str(program)}}


@contextlib.contextmanager
def running_worker(cluster, environment, name):
    arguments = ["depot", "--cluster", cluster.cluster]
    with contextlib.closing(WorkerProcess(arguments, cluster.directory / name, cwd=cluster.directory)) as worker:
        with mock.patch.dict(os.environ, environment):
            worker.start()
        yield worker


class Pairing(NamedTuple):
    """Nodes of one release, with a worker of the other. `callers` selects that other release."""

    cluster: Rollout
    client: BlockingClient
    callers: dict[str, str]

    def run(self, *words):
        """Run a command of the callers' release that has to succeed, and return its output."""
        ran = octopii(*words, "--cluster", self.cluster.cluster, environment=self.callers)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.decode()


@pytest.fixture(scope="module", params=[("last", "present"), ("present", "last")], ids="-calls-".join)
def pairing(request, environments, tmp_path_factory):
    callers, nodes = (environments[name] for name in request.param)
    with Rollout(tmp_path_factory.mktemp("cluster"), "depot:Depot") as cluster:
        cluster.create(nodes)
        with (
            running_worker(cluster, callers, "worker.log"),
            BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client,
        ):
            yield Pairing(cluster, client, callers)


def test_a_client_gets_the_documented_results(pairing, program):
    command = [sys.executable, program / "depot_client.py", pairing.cluster.cluster]
    seen = json.loads(subprocess.check_output(command, env=os.environ | pairing.callers, timeout=120))
    assert seen == {
        "typed_calls": [9, 9],
        "declared_error": 9,
        "idempotency_key": [8, 8],
        "keys": {"colour/grass": "green"},
        "watch": ["watched/key", "new"],
        "fence": "in time",
        "sql_transaction": [["committed"]],
        "job_result": 42,
        "job_failure": True,
    }


def test_the_status_shows_every_node_as_text(pairing):
    rows = [line.split() for line in pairing.run("status").splitlines()]
    nodes = [row for row in rows if set(row) & set(pairing.cluster.addresses.values())]
    assert sorted(word for row in nodes for word in row if word in ROLES) == ["follower", "follower", "leader"]


def test_the_status_shows_every_node_as_json(pairing):
    nodes = json.loads(pairing.run("status", "--json"))["nodes"]
    assert [(node["id"], node.get("error")) for node in nodes] == [(1, None), (2, None), (3, None)]


def test_the_command_line_shows_a_job(pairing, depot):
    job = pairing.client.enqueue(depot.double, 1234)
    job.result(timeout=TIMEOUT_SECONDS)
    assert "2468" in pairing.run("job", "show", job.id)


def test_the_command_line_writes_a_key(pairing):
    pairing.run("kv", "put", "from/shell", "hello")
    assert pairing.client.kv.get("from/shell").value == b"hello"


def test_the_command_line_exports_several_pages_beside_a_writer(pairing):
    keys, stop = [f"large/{number:02}" for number in range(20)], threading.Event()
    for key in keys:
        pairing.client.kv.put(key, "x" * MAX_VALUE_BYTES, ttl=600)

    def write():
        while not stop.is_set():
            pairing.client.kv.put(keys[0], "small", ttl=600)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            lines = [json.loads(line) for line in pairing.run("kv", "export", "large/").splitlines()]
        finally:
            stop.set()
        writer.result()
    for key in keys:
        pairing.client.kv.delete(key)
    assert [(line["key"], line["ttl"]) for line in lines] == [(key, 600) for key in keys]


def test_the_command_line_saves_a_backup_that_the_release_of_the_nodes_reads(pairing, environments, tmp_path, depot):
    """So does the present release. The last one cannot read a backup of a newer cluster version."""
    shipped = pairing.client.call(depot.Depot.ship)
    pairing.run("snapshot", "save", tmp_path / "saved")
    readers = ["present"] if pairing.callers is environments["last"] else ["present", "last"]
    for reader in readers:
        ran = octopii("state", tmp_path / "saved", "--state-machine", "depot:Depot", environment=environments[reader])
        assert json.loads(ran.stdout)["shipped"] == shipped


def test_a_worker_retries_a_job(pairing, depot):
    assert pairing.client.enqueue(depot.succeed_in_third_attempt).result(timeout=TIMEOUT_SECONDS) == 3


def test_a_worker_reports_a_failure(pairing, depot):
    with pytest.raises(JobFailed, match="no such parcel"):
        pairing.client.enqueue(depot.fail).result(timeout=TIMEOUT_SECONDS)


def test_a_worker_follows_a_schedule(pairing):
    wait_for(lambda: len(list(pairing.client.jobs.list(queue="ticks", state="succeeded"))) >= 2, True)


def test_a_worker_keeps_the_limit_of_a_task(pairing, depot):
    jobs = [pairing.client.enqueue(depot.run_alone) for _ in range(4)]
    spans = sorted(job.result(timeout=TIMEOUT_SECONDS) for job in jobs)
    assert all(ended <= began for (_, ended), (began, _) in itertools.pairwise(spans))


def test_workers_of_both_releases_do_every_job_during_an_upgrade(environments, depot, tmp_path):
    """Each node leads once it is upgraded. Both workers get jobs at each stage, and neither is restarted."""
    stop = threading.Event()

    def ship():
        shipped = 0
        while not stop.wait(0.1):
            shipped = client.call(depot.Depot.ship)
        return shipped

    def wait_for_both_workers():
        waiting = {worker.process.pid for worker in workers}

        def have_both_worked():
            jobs = [client.enqueue(depot.name_worker) for _ in range(12)]
            waiting.difference_update(job.result(timeout=TIMEOUT_SECONDS) for job in jobs)
            return not waiting

        wait_until(have_both_worked, "both workers have done a job", TIMEOUT_SECONDS)

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Rollout(tmp_path, "depot:Depot"))
        cluster.create(environments["last"])
        client = stack.enter_context(BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS))
        workers = [stack.enter_context(running_worker(cluster, each, name)) for name, each in environments.items()]
        wait_for_both_workers()
        shipping = stack.enter_context(ThreadPoolExecutor(1)).submit(ship)
        stack.callback(stop.set)
        for node_id in cluster.servers:
            cluster.restart(node_id, environments["present"])
            client.transfer_leader(node_id)
            wait_for_both_workers()
        wait_for(lambda: versions(cluster), [CLUSTER_VERSION] * 3)
        wait_for_both_workers()
        stop.set()
        shipped = shipping.result()
        assert shipped > 0
        jobs = [client.jobs.get(job.id, depot.label) for job in client.jobs.list(queue="labels")]
        assert [job.result(timeout=TIMEOUT_SECONDS) for job in jobs] == list(range(1, shipped + 1))
        assert [worker.end() for worker in workers] == [0, 0]


def test_a_standby_of_the_last_release_does_not_hold_up_the_snapshots_of_the_others(releases, tmp_path):
    with Rollout(tmp_path) as cluster:
        cluster.create(release(tmp_path, base=releases[LAST_RELEASE]))
        cluster.restart(2, release(tmp_path, "b", base=releases[LAST_RELEASE]))
        wait_for(cluster.states, ["active", "standby", "active"])
        ran = octopii("snapshot", "create", "--every-node", "--json", "--timeout", "1h", "--cluster", cluster.cluster)
    assert [json.loads(line)["id"] for line in ran.stdout.splitlines()] == [1, 3]
    assert (ran.returncode, b"is a standby" in ran.stderr) == (EXIT_NOT_APPLIED, True)
