"""The flags of an SQL connection, in a cluster that still has nodes of release 1.4."""

from contextlib import closing

import pytest

from octopii import BlockingClient, sql
from octopii.version import CLUSTER_VERSION
from tests.support.mixed_releases import assert_agreement, releases, start  # noqa: F401  (a fixture)
from tests.support.processes import Servers

pytestmark = pytest.mark.integration

SCHEMA = """
    CREATE TABLE pet (id INTEGER PRIMARY KEY); CREATE TABLE gone (id); INSERT INTO pet VALUES (1);
    CREATE TRIGGER keep AFTER DELETE ON pet BEGIN INSERT INTO gone VALUES (old.id); END;
"""
REPLACE = "PRAGMA recursive_triggers = on; REPLACE INTO pet VALUES (1)"


@pytest.mark.timeout(300)
def test_flag_is_refused_until_the_last_member_is_upgraded(tmp_path, releases):  # noqa: F811
    """The leader's release makes no difference, and the same connection succeeds in the end."""
    settings = tmp_path / "settings.toml"
    settings.write_text("digest_interval = 0.2\n")
    cluster = Servers(tmp_path, extra=("--state-machine", "octopii.sql:SqliteStateMachine", "--config", settings))
    with closing(cluster), BlockingClient(cluster.cluster, timeout=60) as client:
        for node_id, release in enumerate(["1.4", "present", "present"], 1):
            start(cluster, node_id, releases[release])
        with closing(sql.connect(client, transactions="sqlite3")) as db:
            db.executescript(SCHEMA)
            for leader in (1, 2):
                client.transfer_leader(leader)
                with pytest.raises(sql.NotSupportedError, match="upgrade all members"):
                    db.executescript(REPLACE)
            assert_agreement(cluster, client, version=5)

            start(cluster, 1, releases["present"])
            assert_agreement(cluster, client, version=CLUSTER_VERSION)
            db.executescript(REPLACE)
            assert db.execute("SELECT * FROM gone").fetchall() == [(1,)]
