"""A class that has to be edited for this release is another program. The tests follow the advice for its old data."""

import contextlib
import json
import os
import signal
from unittest import mock

import pytest
from msgspec.msgpack import decode, encode

from octopii import BlockingClient, NodeUnavailable
from octopii.base.advice import IF_EDITED_FOR_RELEASE
from tests.cli.processes import invoke, octopii, one_line
from tests.support.mixed_releases import PROGRAM, releases, start, statuses
from tests.support.processes import TIMEOUT_SECONDS, Servers
from tests.support.waiting import wait_until

__all__ = ["releases"]  # a fixture

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

EDITED = PROGRAM.format(keyword=", transactional=False")
UNEDITED = EDITED.replace("counts: dict[str, int]", "def __init__(self):\n        self.counts: dict[str, int] = {}")
MACHINE = ("--state-machine", "tally:Tally")
WRITES = 3
"""Commands that release 1.8 has acknowledged."""


def select(directory, source, release=None):
    """Return the environment with this source of the class, and an earlier release or else the present one."""
    (directory / "tally.py").write_text(source)
    return {"PYTHONPATH": os.pathsep.join([str(directory), *([release["PYTHONPATH"]] if release else [])])}


@pytest.fixture(scope="module")
def old(tmp_path_factory, releases):
    return select(tmp_path_factory.mktemp("old"), UNEDITED, releases["1.8"])


@pytest.fixture(scope="module")
def edited(tmp_path_factory):
    return select(tmp_path_factory.mktemp("edited"), EDITED)


def add(cluster, timeout=TIMEOUT_SECONDS):
    with BlockingClient(cluster.cluster) as client:
        return decode(client.propose(encode(["add", ["x"]]), timeout=timeout))


def spawn_all(cluster, environment):
    with mock.patch.dict(os.environ, environment):
        for server in cluster.servers.values():
            server.spawn()
    for server in cluster.servers.values():
        server.wait_until_listening()


def end_all(cluster, number):
    for server in cluster.servers.values():
        server.process.send_signal(number)
    for server in cluster.servers.values():
        server.wait_for_exit()


@contextlib.contextmanager
def old_cluster(directory, old):
    """Run three nodes of 1.8 with the default settings and an archive, and write to them."""
    with contextlib.closing(Servers(directory, extra=(*MACHINE, "--archive", directory / "archive"))) as cluster:
        spawn_all(cluster, old)
        cluster.wait_until_all_ready()

        def has_uploaded_snapshot():
            return any(each["archive"]["snapshot_due"] is False for each in statuses(cluster))  # None on a follower

        # If that snapshot came after the writes, nothing would be left to replay.
        wait_until(has_uploaded_snapshot, "the archive has its first snapshots", TIMEOUT_SECONDS, pause=0.1)
        assert [add(cluster) for _ in range(WRITES)] == [1, 2, 3]
        yield cluster


@pytest.fixture
def cluster(tmp_path, old):
    with old_cluster(tmp_path, old) as running:
        yield running


@pytest.fixture
def waiting(cluster, edited):
    """A cluster that was killed, and has come back with the edit and the present release."""
    end_all(cluster, signal.SIGKILL)
    spawn_all(cluster, edited)

    def has_advice():
        return any("the cluster serves nobody" in server.log for server in cluster.servers.values())

    wait_until(has_advice, "the leader gives advice", TIMEOUT_SECONDS)
    return cluster


@pytest.fixture(scope="module")
def archive(tmp_path_factory, old):
    """The archive of a killed cluster of 1.8."""
    directory = tmp_path_factory.mktemp("killed")
    path = directory / "archive"

    def is_complete():
        return invoke("history", path, "--json").stdout.count(b'"add"') == WRITES

    with old_cluster(directory, old):
        wait_until(is_complete, "the archive has all writes", TIMEOUT_SECONDS, pause=0.2)
    return path


def count_in(source, environment, *options):
    ran = octopii("state", source, *MACHINE, *options, environment=environment)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)["counts"]["x"]


def assert_both_ways_out(text):
    """The way that keeps every acknowledged effect comes first."""
    assert text.index(IF_EDITED_FOR_RELEASE) < text.index("--accept-replay")


def test_an_edit_can_be_deployed_together_with_the_release(cluster, edited):
    results = []
    for node_id in cluster.servers:
        start(cluster, node_id, edited)
        cluster.wait_until_all_ready()
        results.append(add(cluster))
    assert results == [4, 5, 6]


def test_a_cluster_that_has_stopped_cleanly_starts_with_the_edit(cluster, edited):
    end_all(cluster, signal.SIGTERM)
    spawn_all(cluster, edited)
    assert add(cluster) == WRITES + 1


def test_a_killed_cluster_names_both_ways_out(waiting):
    assert_both_ways_out("".join(server.log for server in waiting.servers.values()))
    with pytest.raises(NodeUnavailable, match="`octopii status` names the ways out"):
        add(waiting, timeout=3.0)
    assert_both_ways_out(invoke("status", "--cluster", waiting.cluster).stdout.decode())


def test_a_killed_cluster_goes_on_after_one_voter_has_run_the_previous_release(waiting, old, edited):
    start(waiting, 1, old)
    waiting.wait_until_all_ready()
    start(waiting, 1, edited)
    assert add(waiting) == WRITES + 1


def test_a_killed_cluster_goes_on_after_one_voter_has_accepted_the_replay_once(waiting, edited):
    usual = waiting.servers[1]
    assert usual.end() == 0
    waiting.servers[1] = usual.with_arguments("--accept-replay")
    start(waiting, 1, edited)
    assert add(waiting) == WRITES + 1

    end_all(waiting, signal.SIGKILL)
    waiting.servers[1] = usual
    spawn_all(waiting, edited)
    assert add(waiting) == WRITES + 2


def test_the_unedited_class_is_refused_with_the_edit(archive, tmp_path):
    ran = octopii("state", archive, *MACHINE, environment=select(tmp_path, UNEDITED))
    assert "write `counts: <type>` in the class body" in one_line(ran)


def test_an_export_with_the_edit_names_both_ways_out(archive, edited, tmp_path):
    ran = octopii("snapshot", "export", archive, tmp_path / "backup", *MACHINE, environment=edited)
    assert_both_ways_out(one_line(ran))


def test_an_export_with_the_previous_release_opens_with_the_edit(archive, old, edited, tmp_path):
    ran = octopii("snapshot", "export", archive, tmp_path / "backup", *MACHINE, environment=old)
    assert ran.returncode == 0, ran.stderr
    assert count_in(tmp_path / "backup", edited) == WRITES


def test_an_accepted_replay_of_the_archive_has_all_writes(archive, edited):
    assert count_in(archive, edited, "--accept-replay") == WRITES


def test_the_archive_is_restored_once_the_replay_is_accepted(archive, edited, tmp_path):
    options = (*MACHINE, "--restore", archive)
    with contextlib.closing(Servers(tmp_path, 1, extra=options, has_member_list=True)) as restored:
        server = restored.servers[1]
        with mock.patch.dict(os.environ, edited):
            server.spawn()
        assert server.wait_for_exit() == 2
        assert_both_ways_out(server.log)

        server.add("--accept-replay")
        spawn_all(restored, edited)
        assert add(restored) == WRITES + 1
