"""In a job, a client without addresses calls only the cluster of the job's worker."""

import asyncio
import contextlib
import json

import pytest

from octopii import BlockingClient, BlockingWorker, Client, ClientLimits, ConfigError, JobFailed, sql, task
from tests.node.cluster import free_addresses

REFUSAL = "a job's client without addresses has found cluster"


@pytest.fixture
def staging(octopii_cluster):
    return octopii_cluster(None, nodes=1)


@pytest.fixture
def production(octopii_cluster, staging, monkeypatch):
    """The cluster that the variable names, beside a node that is down."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    cluster.client.kv.put("orders", "many")
    monkeypatch.setenv("OCTOPII_CLUSTER", f"{cluster.addresses[1]},{free_addresses(1)[0]}")
    return cluster


def run_job(client, function):
    work = task(function, name="work")
    with BlockingWorker(client, work):
        return client.enqueue(work).result(30)


def delete():
    with BlockingClient() as client:
        client.kv.delete("orders")


async def delete_async():
    async with Client() as client:
        await client.kv.delete("orders")


async def delete_more_than_may_be_pending():
    async with Client(limits=ClientLimits(max_pending_calls=2, max_batch_commands=1)) as client:
        errors = await asyncio.gather(*(client.kv.delete("orders") for _ in range(5)), return_exceptions=True)
    assert [type(each) for each in errors] == [ConfigError] * 5
    raise errors[0]


def watch():
    with BlockingClient() as client:
        next(iter(client.kv.watch("orders")))


def lock():
    with BlockingClient() as client, client.lock("orders"):
        client.kv.delete("orders")


def query_sql():
    with contextlib.closing(sql.connect()) as db:
        db.execute("SELECT 1")


@pytest.mark.slow_variants
@pytest.mark.parametrize("work", [delete, delete_async, delete_more_than_may_be_pending, watch, lock, query_sql])
def test_a_job_cannot_call_the_cluster_of_the_variable(staging, production, work):
    with pytest.raises(JobFailed, match=REFUSAL):
        run_job(staging.client, work)
    assert production.client.kv.get("orders")


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_embedded", [False, True])
def test_the_error_names_both_clusters(staging, production, is_embedded):
    with pytest.raises(JobFailed, match=production.addresses[1]) as failed:
        run_job(staging.leader if is_embedded else staging.client, delete)
    assert all(each.client.node_status()["cluster_id"] in str(failed.value) for each in (staging, production))


@pytest.mark.slow
@pytest.mark.parametrize("earlier_queries", [0, 100])
def test_a_shared_client_refuses_only_the_calls_of_jobs(staging, production, earlier_queries):
    """Many queries open the spare connection."""
    with BlockingClient() as shared:
        for _ in range(earlier_queries):
            shared.kv.get("orders")

        def read():
            shared.kv.get("orders")

        with pytest.raises(JobFailed, match=REFUSAL):
            run_job(staging.client, read)
        assert shared.kv.get("orders")


@pytest.mark.slow
def test_a_job_calls_another_cluster_whose_addresses_it_passes(staging, production):
    def work():
        with BlockingClient(production.addresses[1]) as client:
            client.kv.delete("orders")

    run_job(staging.client, work)
    assert production.client.kv.get("orders") is None


def test_a_program_that_a_job_starts_with_another_variable_may_call_that_cluster(production, monkeypatch):
    monkeypatch.setenv("OCTOPII_JOB_CLUSTER", json.dumps([{"id": "aWQ=", "address": "staging:1"}, "other:1"]))
    delete()
    assert production.client.kv.get("orders") is None


@pytest.mark.slow
def test_the_variable_may_spell_the_cluster_of_the_worker_differently(staging, monkeypatch):
    staging.client.kv.put("orders", "many")
    monkeypatch.setenv("OCTOPII_CLUSTER", staging.addresses[1].replace("127.0.0.1", "localhost"))
    run_job(staging.client, delete)
    assert staging.client.kv.get("orders") is None
