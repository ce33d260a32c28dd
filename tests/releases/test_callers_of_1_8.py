"""Callers and jobs of release 1.8 whose records have other fields."""

import msgspec
import pytest

from octopii import BlockingWorker, task
from octopii.worker import newer_jobs
from tests.releases.stored import running
from tests.support.mixed_releases import python, releases  # noqa: F401  (a fixture)
from tests.support.waiting import wait_until
from tests.typed.profiles import NEW, NEW_SOURCE, SOURCE, user

pytestmark = pytest.mark.integration

EDIT = """
import octopii
with octopii.BlockingClient({address!r}) as client:
    user = client.call(App.get, "eve")
    user.email = "second"
    try:
        client.call(App.save.options(idempotency_key="edit"), user)
    except octopii.CommandError as error:
        print(error)
"""


def test_client_of_1_8_can_write_a_record_back_once_it_has_the_new_field(octopii_cluster, releases):  # noqa: F811
    cluster = octopii_cluster(NEW, nodes=1)
    cluster.client.call(NEW.save, user(NEW, "eve", "first", True))
    edit = EDIT.format(address=cluster.leader.address)

    assert "save was undone, because it would reset User.is_blocked" in python(releases["1.8"], SOURCE + edit)
    assert cluster.client.call(NEW.get, "eve") == user(NEW, "eve", "first", True)
    assert python(releases["1.8"], NEW_SOURCE + edit) == ""
    assert cluster.client.call(NEW.get, "eve") == user(NEW, "eve", "second", True)


ENQUEUE = """
import sys, msgspec, octopii
from octopii.testing.cluster import LocalCluster

class Refund(msgspec.Struct):
    order: int
    reason: str = ""

@octopii.task(name="refund")
def refund(request: Refund) -> int: ...

with LocalCluster(nodes=1, directory={directory!r}) as cluster:
    print(cluster.client.enqueue(refund, Refund(7)).id)
"""


def refund_task(*fields):
    request_class = msgspec.defstruct("Refund", [("order", int), *fields])

    @task(name="refund")
    def refund(request: request_class) -> int:
        return request.order

    return refund


def test_job_of_1_8_with_a_removed_field_waits_until_the_field_is_back(releases, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(newer_jobs, "ROLLOUT_BACKOFF_SECONDS", 0.01)
    job_id = int(python(releases["1.8"], ENQUEUE.format(directory=str(tmp_path))))
    with running(None, tmp_path, nodes=1) as cluster:
        with_field = refund_task(("reason", str | msgspec.UnsetType, msgspec.UNSET))
        job = cluster.client.jobs.get(job_id, with_field)
        with BlockingWorker(cluster.client, refund_task()):
            wait_until(lambda: job.info().postponements)
        with BlockingWorker(cluster.client, with_field):
            assert job.result(30) == 7
