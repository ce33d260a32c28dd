"""Queues and schedules in the metrics, at `/v1/jobs/status` and in the warnings."""

import threading
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families

from octopii import BlockingWorker, CallTimeout, JobFailed, TypedStateMachine, query, task
from octopii.http import HttpServer, job_reader, status_reader
from octopii.jobs.limits import JobLimits
from octopii.replica.status import limits
from tests.cli.processes import invoke
from tests.http.requests import request
from tests.support.waiting import wait_until

ODD_QUEUE = 'a"} 1 \\n <b>ü'

GATE = threading.Lock()


@task(name="shop.wait", queue=ODD_QUEUE)
def wait() -> None:
    """Has no worker."""


@task(name="shop.refuse", retries=1, backoff=0)
def refuse() -> None:
    """Fail."""
    raise ValueError


@task(name="shop.report", cron="0 0 1 1 *")
def report() -> None:
    """Has a schedule."""


class Gated(TypedStateMachine, transactional=True):
    """Can hold the apply thread."""

    @query
    def hang(self) -> None:
        """Wait in C, where nothing interrupts it."""
        with GATE:
            pass


@pytest.fixture(autouse=True)
def _without_caches(monkeypatch):
    monkeypatch.setattr(status_reader, "MAX_AGE_SECONDS", 0.0)
    monkeypatch.setattr(job_reader, "MAX_AGE_SECONDS", 0.0)
    monkeypatch.setattr(job_reader, "WAIT_SECONDS", 20.0)


def metrics(server):
    """Return the values by their name without the prefix, followed by their labels."""
    families = text_string_to_metric_families(request(server.url, "/metrics").body.decode())
    samples = [sample for family in families for sample in family.samples]
    found = {(each.name.removeprefix("octopii_"), *each.labels.values()): each.value for each in samples}
    assert len(found) == len(samples)
    return found


@pytest.mark.slow
def test_metrics_show_queues_and_schedules_also_without_a_quorum(octopii_cluster):
    """Labels keep any name."""
    cluster = octopii_cluster(None)
    client, node, began = cluster.client, cluster.leader, time.time()
    with HttpServer(node) as server:
        client.enqueue(wait)
        with BlockingWorker(client, refuse, report):
            with pytest.raises(JobFailed):
                client.enqueue(refuse).result(30)
            wait_until(lambda: metrics(server)["schedule_active", "shop.report"])
            found = metrics(server)
            next_run = client.jobs.status().schedules[0].next_run
        node.read_index()
        for other in cluster.nodes.keys() - {node.id}:
            cluster.kill(other)
        wait_until(lambda: not node.status["leader"])
    assert found["jobs", ODD_QUEUE, "queued"] == found["jobs", "default", "failed"] == 1
    assert 0 == found["job_oldest_age_seconds", "default"] < found["job_oldest_age_seconds", ODD_QUEUE]
    assert found["job_oldest_age_seconds", ODD_QUEUE] < time.time() - began + 1
    assert (found["jobs_failed_total", "default"], found["job_failed_attempts_total", "default"]) == (1, 2)
    assert (found["job_workers", "default"], found["job_tasks_without_worker", "default"]) == (1, 0)
    assert (found["job_workers", ODD_QUEUE], found["job_tasks_without_worker", ODD_QUEUE]) == (0, 1)
    assert found["schedule_next_run_timestamp_seconds", "shop.report"] == next_run.timestamp()
    with HttpServer(node) as server:
        found, queues = metrics(server), request(server.url, "/v1/jobs/status").json["queues"]
    assert (found["jobs", ODD_QUEUE, "queued"], found["schedule_active", "shop.report"]) == (1, 0)
    assert ("schedule_next_run_timestamp_seconds", "shop.report") not in found
    assert [queue["unknown_tasks"] for queue in queues] == [["shop.wait"], []]


@pytest.mark.slow
def test_a_hanging_apply_thread_leaves_the_last_numbers(octopii_cluster, monkeypatch):
    """Requests share one query, and all other metrics remain."""
    node = octopii_cluster(Gated, nodes=1).leader
    node.enqueue(wait)
    with HttpServer(node) as server, HttpServer(node) as new_server:
        ages = [metrics(server)["job_metrics_age_seconds",]]
        monkeypatch.setattr(job_reader, "WAIT_SECONDS", 0.05)
        with GATE:
            with pytest.raises(CallTimeout):
                node.call(Gated.hang.options(timeout=0.2))
            seen = [metrics(server) for _ in range(5)]
            assert [found["jobs", ODD_QUEUE, "queued"] for found in seen] == [1] * 5
            assert seen[-1]["job_metrics_age_seconds",] > ages[0] + 0.1
            assert seen[-1]["pending_queries",] <= 2
            assert metrics(new_server)["store_jobs",] == 1
            assert request(new_server.url, "/v1/jobs/status").status == 503
        node.enqueue(wait)
        wait_until(lambda: metrics(server)["jobs", ODD_QUEUE, "queued"] == 2)


def test_a_cluster_without_jobs_is_not_asked_for_them(octopii_cluster):
    node = octopii_cluster(None, nodes=1).leader
    node.kv.put("a", b"1")
    with HttpServer(node) as server:
        assert request(server.url, "/v1/jobs/status").json["queues"] == []
        assert metrics(server)["store_jobs",] == 0
    assert sum(node.status["statistics"]["queries"].values()) == 0


def test_the_number_of_series_is_limited(octopii_cluster, monkeypatch):
    """Further queues are summed, even with one that has the name of the sum."""
    monkeypatch.setattr(job_reader, "MAX_QUEUES", 3)
    monkeypatch.setattr(job_reader, "MAX_SCHEDULES", 2)
    node = octopii_cluster(None, nodes=1).leader
    tasks = [task(name=name, queue=name, cron="0 0 1 1 *")(report.function) for name in ("(others)", *"abcd")]
    for each in tasks:
        node.enqueue(each.options(delay=3600))
    with HttpServer(node) as server, BlockingWorker(node, *tasks):
        wait_until(lambda: node.jobs.status().schedules)
        found = metrics(server)
    assert {key[1]: count for key, count in found.items() if key[2:] == ("delayed",)} == {"a": 1, "b": 1, "(others)": 3}
    assert (sum(key[0] == "schedule_active" for key in found), found["schedules_omitted",]) == (2, 3)


def test_operators_learn_that_the_job_queue_is_nearly_full(octopii_cluster, monkeypatch):
    """`octopii status` names the limit and the remedy. The warning ends with its reason."""
    monkeypatch.setattr(limits, "NEARLY_FULL_PART", 1.5 / JobLimits().jobs)
    cluster = octopii_cluster(None, nodes=1)
    node = cluster.leader
    job = node.enqueue(wait)
    assert "jobs" not in node.status["warnings"]
    node.enqueue(wait)
    shown = invoke("status", "--cluster", cluster.addresses[1]).stdout.decode()
    assert "warning: the job queue is nearly full: 2 of 2,000,000 jobs are in use; start more workers, or" in shown
    job.cancel()
    assert "jobs" not in node.status["warnings"]
