"""Writers that wait for the turn, with clients and nodes of release 1.4."""

from contextlib import closing

import pytest

from octopii import BlockingClient
from tests.sql.locking_connections import contending
from tests.support.mixed_releases import python, releases, start  # noqa: F401  (a fixture)
from tests.support.processes import Servers

pytestmark = pytest.mark.integration

OLD_WRITER = """
from octopii import sql
db = sql.connect({!r}, transactions="locking", timeout=60)
for _ in range(10):
    with db:
        db.execute("UPDATE t SET n = n + 1000")
        db.execute("UPDATE t SET n = n - 1000")
db.close()
print("done")
"""


@pytest.mark.timeout(300)
def test_writers_of_both_releases_take_turns_under_a_leader_of_either(tmp_path, releases):  # noqa: F811
    """A node of 1.4 says `Busy` at once, and a client of 1.4 never asks a node to wait."""
    cluster = Servers(tmp_path, extra=("--state-machine", "octopii.sql:SqliteStateMachine"))
    with closing(cluster), BlockingClient(cluster.cluster, timeout=60) as client:
        for node_id, release in enumerate(["1.4", "present", "1.4"], 1):
            start(cluster, node_id, releases[release])
        with contending(cluster.cluster) as wait_for_commits:
            for leader in (1, 2):
                client.transfer_leader(leader)
                assert python(releases["1.4"], OLD_WRITER.format(cluster.cluster)) == "done\n"
                wait_for_commits()
