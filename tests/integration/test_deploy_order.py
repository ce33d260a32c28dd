"""The deploy order of docs/jobs.md, with real processes and a worker that calls the class."""

import contextlib
import json

import pytest

from octopii import BlockingClient
from tests.cli.processes import octopii
from tests.support.processes import TIMEOUT_SECONDS, WorkerProcess, running_cluster

pytestmark = pytest.mark.integration

OLD = """
import dataclasses, pathlib
from octopii import BlockingClient, TypedStateMachine, command, query, task

@dataclasses.dataclass
class Order:
    number: int
    #new note: str | None = None

@task
def charge(order: Order) -> None:
    with BlockingClient(pathlib.Path("cluster").read_text()) as client:
        client.call(Shop.mark_paid, order.number)
        #new client.call(Shop.add_note, order.number, order.note)

class Shop(TypedStateMachine, transactional=True):
    paid: dict[int, str]

    @command
    def buy(self, order: Order) -> None:
        charge.enqueue(order)

    @command
    def mark_paid(self, number: int) -> None:
        self.paid[number] = "paid"

    #new @command
    #new def add_note(self, number: int, note: str | None) -> None:
    #new     self.paid[number] += f" with {note}"

    @query
    def payments(self) -> dict[int, str]:
        return dict(self.paid)
"""
NEW = OLD.replace("#new ", "")


@pytest.mark.parametrize("options", [[], ["--processes", "1"]], ids=["threads", "processes"])
def test_no_job_fails_if_nodes_workers_and_callers_are_deployed_in_this_order(tmp_path, options):
    """The new nodes enqueue a field that the old worker lacks, and the new worker calls a command that is new."""
    nodes, workers, callers = hosts = [tmp_path / name for name in ("nodes", "workers", "callers")]
    for host in hosts:
        host.mkdir()
        (host / "shop.py").write_text(OLD)

    def call(method, *arguments):
        ran = octopii("call", f"shop:Shop.{method}", *arguments, "--cluster", cluster.cluster, cwd=callers)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def wait_for_jobs():
        with BlockingClient(cluster.cluster) as client:
            for job in client.jobs.list():
                client.jobs.get(job.id).result(2 * TIMEOUT_SECONDS)

    with running_cluster(nodes, extra=("--state-machine", "shop:Shop"), cwd=nodes) as cluster:
        (workers / "cluster").write_text(cluster.cluster)
        worker = WorkerProcess(["shop", "--cluster", cluster.cluster, *options], workers / "log", cwd=workers)
        with contextlib.closing(worker):
            worker.start()
            call("buy", 'order={"number": 1}')
            wait_for_jobs()

            (nodes / "shop.py").write_text(NEW)
            for server in cluster.servers.values():
                server.end()
                server.start()
                cluster.wait_until_all_ready()
            call("buy", 'order={"number": 2}')
            worker.wait_for_log("jobs of shop.charge are postponed: Order has no field 'note'")

            worker.end()
            (workers / "shop.py").write_text(NEW)
            worker.start()

            (callers / "shop.py").write_text(NEW)
            call("buy", 'order={"number": 3, "note": "thanks"}')
            wait_for_jobs()
        assert json.loads(call("payments")) == {"1": "paid", "2": "paid with None", "3": "paid with thanks"}
