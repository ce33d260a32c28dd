"""Connections that `detach()` has taken out of SQLAlchemy's pool."""

import asyncio
from contextlib import closing

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from octopii import sql, task
from octopii.testing.cluster import LocalCluster
from tests.support.waiting import until

ENGINES = [
    ("octopii://{}", False),
    ("octopii://{}", True),
    ("sqlite+octopii://{}", False),
    ("sqlite+octopii://{}?transactions=locking", False),
    ("sqlite+octopii://{}?transactions=locking", True),
]


@task(name="detached_mail")
def mail(number: int) -> None:
    pass


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("detached")) as cluster:
        yield cluster


@pytest.fixture(params=ENGINES, ids=str)
def commit(request, cluster):
    """`commit(program)` calls a function with a connection, commits, and returns the function's result."""
    form, is_async = request.param
    url = form.format(cluster.addresses[1])

    def run(program):
        engine = create_async_engine(url).sync_engine if is_async else create_engine(url)
        with engine.connect() as connection:
            result = program(connection)
            connection.commit()
        engine.dispose()
        return result

    async def run_async(program):
        result = await greenlet_spawn(run, program)
        await asyncio.sleep(0)  # a detached connection is closed by a task, which begins now
        await until(lambda: len(asyncio.all_tasks()) == 1)
        return result

    return (lambda program: asyncio.run(run_async(program))) if is_async else run


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_detached_first", [True, False])
def test_nested_transaction_commits_its_rows(cluster, commit, is_detached_first):
    """The connection may leave the pool before the nested transaction, or within it."""

    def program(connection):
        if is_detached_first:
            connection.detach()
        with connection.begin_nested():
            connection.detach()
            connection.exec_driver_sql("INSERT INTO t VALUES (1)")

    with closing(sql.connect(cluster.client, autocommit=True)) as db:
        db.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t (n)")
        commit(program)
        assert db.execute("SELECT n FROM t").fetchall() == [(1,)]


def test_enqueue_makes_its_job(cluster, commit):
    """The job exists after the commit."""

    def program(connection):
        connection.detach()
        return sql.enqueue(connection, mail, 7)

    assert cluster.client.jobs.get(commit(program).id).info().arguments == {"number": 7}
