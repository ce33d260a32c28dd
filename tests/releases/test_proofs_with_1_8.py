"""Release 1.8 ignores the terms in a manifest, and the proof in a log file of the archive."""

from contextlib import closing

import pytest

from octopii import BlockingClient
from tests.support.mixed_releases import python, releases, start  # noqa: F401  (a fixture)
from tests.support.processes import Servers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def run_command(release, *arguments):
    """Return all that a command of a release prints."""
    argv = ["octopii", *map(str, arguments)]
    return python(release, f"import runpy, sys; sys.argv = {argv!r}; runpy.run_module('octopii', run_name='__main__')")


@pytest.mark.timeout(300)
def test_node_of_1_8_takes_the_snapshots_and_continues_the_archive_of_the_present_release(tmp_path, releases):  # noqa: F811
    archive, settings = tmp_path / "archive", tmp_path / "settings.toml"
    settings.write_text("log_keep_entries = 0\n")
    cluster = Servers(tmp_path, extra=("--archive", archive, "--config", settings))
    with closing(cluster), BlockingClient(cluster.cluster, timeout=60) as client:

        def write_as_leader(node_id):
            client.transfer_leader(node_id)
            client.kv.put("leader", f"written by {node_id}")
            index = client.read_index()
            wait_until(lambda: (client.node_status(node_id=node_id)["archive"]["index"] or 0) >= index)

        for node_id, release in enumerate(["present", "present", "1.8"], 1):
            start(cluster, node_id, releases[release])
        cluster.wait_until_all_ready()
        assert cluster.servers[3].end() == 0
        write_as_leader(1)
        run_command(releases["present"], "snapshot", "save", tmp_path / "backup", "--cluster", cluster.addresses[1])
        start(cluster, 3, releases["1.8"])
        cluster.servers[1].wait_for_log("sent node 3 a snapshot")
        cluster.wait_until_all_ready()
        for node_id in (3, 2):
            write_as_leader(node_id)

    assert len(list(archive.iterdir())) == 1
    assert "written by 2" in run_command(releases["1.8"], "state", archive)
    assert "written by 1" in run_command(releases["1.8"], "state", tmp_path / "backup")
    assert "written by 2" in run_command(releases["1.8"], "state", tmp_path / "node-2")
