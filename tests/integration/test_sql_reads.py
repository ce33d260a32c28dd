"""Slow reads and large results with pandas, and between the present code and release 1.0."""

import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from octopii import sql
from tests.sql.long_queries import ENDLESS, query_threads
from tests.support.mixed_releases import python, releases
from tests.support.processes import Servers

__all__ = ["releases"]

pytestmark = pytest.mark.integration

NUMBERS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200000)"
LARGE = f"{NUMBERS} SELECT i, printf('%0100d', i) AS body FROM n"


@pytest.mark.parametrize("isolation_level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_pandas_reads_a_large_table(octopii_cluster, isolation_level):
    """At once and in chunks, with a new client that has yet to find the leader."""
    pandas = pytest.importorskip("pandas")
    sqlalchemy = pytest.importorskip("sqlalchemy")
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=3)
    sql.connect(cluster.client, autocommit=True).execute(f"CREATE TABLE t AS {LARGE}")
    url = f"sqlite+octopii:///{','.join(cluster.addresses.values())}"
    engine = sqlalchemy.create_engine(url, isolation_level=isolation_level)
    try:
        frame = pandas.read_sql("SELECT * FROM t", engine)
        chunks = [len(chunk) for chunk in pandas.read_sql("SELECT * FROM t", engine, chunksize=50_000)]
    finally:
        engine.dispose()
    assert frame["i"].tolist() == frame["body"].map(int).tolist() == list(range(1, 200_001))
    assert chunks == [50_000] * 4


def test_a_client_of_1_0_stops_nobody_and_gets_no_pages(octopii_cluster, releases):
    """Its slow read in a transaction stays on one node."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=3)
    db = sql.connect(cluster.client, autocommit=True)
    db.execute("CREATE TABLE t (x)")
    program = f"""
from octopii import sql
from octopii.client.protocol import ClientLimits
db = sql.connect({list(cluster.addresses.values())!r}, timeout=4, limits=ClientLimits(request_timeout=1.0))
for statement in {[LARGE, "SELECT 1", ENDLESS, "SELECT 2"]!r}:
    try:
        print(db.execute(statement).fetchall())
    except sql.Error as error:
        print(error)
"""
    seen = set()
    with ThreadPoolExecutor() as pool:
        output = pool.submit(python, releases["1.0"], program)
        while not output.done():
            db.execute("INSERT INTO t VALUES (1)")
            seen.update(query_threads())
    large, one, endless, two = output.result().splitlines()
    assert ("MAX_RESULT_BYTES" in large, one, "interrupted" in endless, two) == (True, "[(1,)]", True, "[(2,)]")
    assert len(seen) <= 2  # the first statement may go to a follower


def test_a_node_of_1_0_names_its_limit(tmp_path, releases):
    """Smaller results and transactions work as before."""
    servers = Servers(tmp_path, 1, extra=("--state-machine", "octopii.sql:SqliteStateMachine"))
    try:
        with mock.patch.dict(os.environ, releases["1.0"]):
            servers.servers[1].start()
        db = sql.connect(servers.cluster, timeout=30)
        db.execute("CREATE TABLE t AS SELECT 1")
        db.commit()
        with pytest.raises(sql.DataError, match="MAX_RESULT_BYTES"):
            db.execute(LARGE)
        assert db.execute("SELECT * FROM t").fetchall() == [(1,)]
        db.close()
    finally:
        servers.close()
