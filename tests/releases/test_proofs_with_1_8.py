"""Release 1.8 ignores the terms in a manifest, and the proof in a log file of the archive."""

from contextlib import closing

import pytest

from octopii import BlockingClient
from tests.cli.processes import invoke
from tests.support.mixed_releases import python, releases, start  # noqa: F401  (a fixture)
from tests.support.processes import Servers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def export(release, source):
    """Return the backup that a release exports from an archive or a data directory."""
    backup = source.with_suffix(".backup")
    argv = ["octopii", "snapshot", "export", str(source), str(backup)]
    output = python(release, f"import sys, octopii.cli; sys.argv = {argv!r}; octopii.cli.main()")
    assert backup.exists(), output
    return backup.read_bytes()


@pytest.mark.timeout(300)
def test_node_of_1_8_takes_the_snapshots_and_continues_the_archive_of_the_present_release(tmp_path, releases):  # noqa: F811
    archive, settings = tmp_path / "archive", tmp_path / "settings.toml"
    archive.mkdir()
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
        assert invoke("snapshot", "create", "--cluster", cluster.addresses[1]).returncode == 0
        start(cluster, 3, releases["1.8"])
        cluster.servers[3].wait_for_log("is installing a snapshot")
        cluster.wait_until_all_ready()
        for node_id in (3, 2):
            write_as_leader(node_id)

    assert len(list(archive.iterdir())) == 1
    assert b"written by 2" in export(releases["1.8"], archive)
    assert b"written by 2" in export(releases["1.8"], tmp_path / "node-2")
