"""Clusters of 1.0 and 1.1 are upgraded as a whole, and their stored data then works with what later releases added."""

import contextlib

import pytest

from octopii import BlockingClient, BlockingWorker, sql, task
from tests.integration.rollouts import Rollout, assert_all_have, release, wait_for
from tests.integration.shop import Shop
from tests.releases.programs import ROUNDS, SqlAndKeys
from tests.releases.programs_1_1 import JobsAndConditions
from tests.releases.stored import ENDINGS, assert_agreement, running, unpack
from tests.support import mixed_releases
from tests.support.processes import TIMEOUT_SECONDS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

ORDER = """
from octopii import BlockingClient
from shop import Shop

with BlockingClient({!r}, timeout=60) as client:
    print(client.call(Shop.order, 1))
"""


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("earlier", ["1.0", "1.1"])
def test_members_agree_on_the_rows_that_change_after_the_upgrade(tmp_path, earlier, ending):
    """Their snapshots have no hash of changed rows, and 1.0 had no transactions of this size."""
    unpack(earlier, "sql-and-keys", ending, tmp_path)
    with running(SqlAndKeys.create, tmp_path) as cluster:
        with contextlib.closing(sql.connect(cluster.client, transactions="locking")) as db, db:
            db.execute("UPDATE t SET b = ? WHERE id = 1", [bytes(2 << 20)])
        assert_agreement(cluster)
        for node in cluster.nodes.values():
            with contextlib.closing(sql.connect(node.address)) as db:
                assert db.execute("SELECT length(b) FROM t WHERE id = 1").fetchall() == [(2 << 20,)]


@pytest.mark.parametrize("ending", ENDINGS)
def test_waiting_jobs_of_1_1_obey_the_limits_of_a_new_worker(tmp_path, ending):
    """That release had no limits."""
    unpack("1.1", "jobs-and-conditions", ending, tmp_path)

    @task(name="statement", queue="print", rate="1/h")
    def statement(name: str) -> str:
        return name

    with running(JobsAndConditions.create, tmp_path) as cluster:
        jobs = cluster.client.jobs
        first, *others = sorted(job.id for job in jobs.list(queue="print", state="queued"))
        assert len(others) >= ROUNDS
        with BlockingWorker(cluster.client, statement):
            assert jobs.get(first).result(TIMEOUT_SECONDS) == "zoë"
        assert sorted(job.id for job in jobs.list(queue="print", state="queued")) == others
        assert_agreement(cluster)


def test_members_of_1_1_with_three_code_hashes_keep_serving(tmp_path):
    """They warn that the log names no program, until they all have the same code."""
    old = mixed_releases.unpack("1.1", tmp_path)
    suffixes = [f"\nHOST = {node_id}\n" for node_id in (1, 2, 3)]
    with Rollout(tmp_path) as cluster:
        cluster.create(*(release(tmp_path, suffix=each, base=old) for each in suffixes), is_named=False)
        assert len({cluster.status(node_id)["state_machine"]["code"] for node_id in cluster.servers}) == 3
        assert mixed_releases.python(release(tmp_path, base=old), ORDER.format(cluster.cluster)) == "a1\n"
        assert [server.end() for server in cluster.servers.values()] == [0] * 3

        cluster.create(*(release(tmp_path, suffix=each) for each in suffixes), is_named=False)
        wait_for(lambda: "names no program" in cluster.status(3)["warnings"].get("program", ""), True)
        with BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
            client.call(Shop.order, 2)
            assert cluster.states() == ["unnamed"] * 3
            cluster.roll(release(tmp_path, suffix=suffixes[0]), (3, 2))
            wait_for(cluster.states, ["active"] * 3)
            client.call(Shop.order, 3)
        assert_all_have(cluster, ["a1", "a2", "a3"])
