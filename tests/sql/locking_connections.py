"""Fixtures with locking connections to one node, and a view of who holds the turn."""

from contextlib import closing
from functools import partial

import pytest

from octopii import sql
from octopii.client.api.calls import blocking
from octopii.sql import messages
from octopii.store.messages import GetHolders, decode_holders, queue_name
from octopii.testing.cluster import LocalCluster
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path_factory.mktemp("sql")) as cluster:
        yield cluster


@pytest.fixture
def connect(cluster):
    """Creates locking connections to a database with the empty table `t`. Afterwards, nobody waits for the turn."""
    with closing(sql.connect(cluster.client, autocommit=True)) as db:
        db.executescript("DROP TABLE IF EXISTS u; DROP TABLE IF EXISTS t; CREATE TABLE t (id INTEGER PRIMARY KEY, n)")
    yield partial(sql.connect, cluster.client, transactions="locking")
    wait_until(lambda: not queue(cluster))


def queue(cluster):
    """Return who holds the turn, and who waits for it."""
    query = GetHolders(queue_name(*messages.TURN), 100)
    kv = cluster.client.kv
    return [holder.name for holder in decode_holders(blocking(type(kv)._query)(kv, query, "linearizable", None))]


def rows(connect):
    return connect().execute("SELECT * FROM t").fetchall()
