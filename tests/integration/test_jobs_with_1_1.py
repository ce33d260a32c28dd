"""Jobs while nodes, workers and clients of release 1.1 and of this release work together."""

import os
import subprocess
import sys

import pytest

from octopii import BlockingClient, BlockingWorker, VersionNotActive, task
from octopii.version import CLUSTER_VERSION
from tests.support.mixed_releases import assert_agreement, python, releases, servers, start  # noqa: F401  (a fixture)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

OLD_PROGRAM = """
import sys
from octopii import BlockingClient, BlockingWorker, task

@task(name="double")
def double(number: int) -> int:
    return 2 * number

with BlockingClient({address!r}, timeout=60) as client:
    {action}
"""


def double(number: int) -> int:
    """The same task as that of the old program."""
    return 2 * number


def test_jobs_go_on_during_an_upgrade_and_new_features_wait_for_it(tmp_path, releases, caplog):  # noqa: F811
    """Members agree throughout. Afterwards a worker of 1.1 obeys the limits, and its client reads the new jobs."""
    old, new = releases["1.1"], releases["1.1"] | {"PYTHONPATH": str(tmp_path)}
    (tmp_path / "tally.py").write_text(python(old, "import tally; print(open(tally.__file__).read(), end='')"))
    plain, limited = task(name="double")(double), task(name="double", rate="1/h")(double)
    with servers(tmp_path / "nodes") as cluster, BlockingClient(cluster.cluster, timeout=60) as client:
        for node_id, release in ((1, old), (2, old), (3, new)):
            start(cluster, node_id, release)
        with BlockingWorker(client, plain):
            assert client.enqueue(plain, 1).result(60) == 2
        for feature in (
            lambda: client.enqueue(plain.options(unique=True), 2),
            lambda: client.enqueue_many(plain, [(2,)]),
            lambda: client.jobs.pause("default"),
        ):
            with pytest.raises(VersionNotActive, match="needs cluster version 3"):
                feature()
        waiting = [client.enqueue(plain, number) for number in (2, 3)]
        assert_agreement(cluster, client, version=2)

        with BlockingWorker(client, limited):
            wait_until(lambda: "takes no jobs for now: a worker for a task with max_running or rate" in caplog.text)
            for node_id in (1, 2):
                assert waiting[0].info().state == "queued"
                start(cluster, node_id, new)
            assert waiting[0].result(120) == 4
        other = client.enqueue(task(name="other")(double).options(expires=3600), 4)
        worker = "with BlockingWorker(client, double, task(name='other')(double.function)): sys.stdin.read()"
        command = [sys.executable, "-c", OLD_PROGRAM.format(address=cluster.cluster, action=worker)]
        with subprocess.Popen(command, env=os.environ | old, stdin=subprocess.PIPE):
            assert other.result(60) == 8
            wait_until(lambda: waiting[1].info().workers == 1)
        listing = "print(*(job.state for job in client.jobs.list()), client.jobs.status().queues[0].counts['queued'])"
        found = python(old, OLD_PROGRAM.format(address=cluster.cluster, action=listing))
        assert found == "succeeded succeeded queued succeeded 1\n"
        assert_agreement(cluster, client, version=CLUSTER_VERSION)
