"""SQL beside release 1.0: all clients call all nodes, while the cluster is upgraded node by node."""

from contextlib import closing

import pytest

from octopii import BlockingClient, sql
from octopii.version import CLUSTER_VERSION
from tests.support.mixed_releases import assert_agreement, python, releases, start  # noqa: F401  (a fixture)
from tests.support.processes import Servers

pytestmark = pytest.mark.integration

OLD_CLIENT = """
from octopii import sql
with sql.connect({!r}, timeout=30) as db:
    db.execute("INSERT INTO t VALUES (last_insert_rowid())")
    print(db.execute("SELECT count(*) FROM t").fetchone()[0])
"""


@pytest.mark.timeout(300)
def test_both_modes_work_during_an_upgrade(tmp_path, releases):  # noqa: F811
    """Members agree at each step. Large transactions and counters come with cluster version 2."""
    settings = tmp_path / "settings.toml"
    settings.write_text("digest_interval = 0.2\n")
    cluster = Servers(tmp_path, extra=("--state-machine", "octopii.sql:SqliteStateMachine", "--config", settings))
    with closing(cluster), BlockingClient(cluster.cluster, timeout=30) as client:
        for node_id in cluster.servers:
            start(cluster, node_id, releases["1.0"])
        locking, optimistic = sql.connect(client, transactions="locking"), sql.connect(client)
        locking.execute("CREATE TABLE t (n)")

        def write(expected):
            for db in (locking, optimistic):
                db.executescript("BEGIN;" + "INSERT INTO t VALUES (last_insert_rowid());" * 4 + "COMMIT")
            assert python(releases["1.0"], OLD_CLIENT.format(cluster.cluster)) == f"{expected}\n"

        write(9)
        start(cluster, 1, releases["present"])
        start(cluster, 2, releases["present"])
        client.transfer_leader(1)
        write(18)
        for db in (locking, sql.connect(client, autocommit=True)):
            with pytest.raises(sql.OperationalError, match="upgrade all members"), db:
                db.execute("INSERT INTO t VALUES (?)", (bytes(2 << 20),))
        start(cluster, 3, releases["present"])
        assert_agreement(cluster, client, version=CLUSTER_VERSION)
        write(27)
        with locking:
            locking.execute("INSERT INTO t VALUES (last_insert_rowid() + 0 * length(?))", (bytes(2 << 20),))
        assert locking.execute("SELECT n FROM t WHERE rowid = 28").fetchall() == [(22,)]
        assert_agreement(cluster, client, version=CLUSTER_VERSION)
