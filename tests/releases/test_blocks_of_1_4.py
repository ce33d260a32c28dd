"""Release 1.4 splits records into larger blocks."""

import pytest

from octopii import BlockingClient
from octopii.state_machine import ClockDriver
from octopii.typed.machine import field_hashes
from octopii.version import CLUSTER_VERSION
from tests.releases.commits import ROOT
from tests.support.mixed_releases import assert_agreement, python, servers, start, unpack
from tests.typed.archive import Archive
from tests.typed.edits import written

pytestmark = pytest.mark.integration

REWRITE = """
import pathlib, sys
sys.path.append({root!r})
from octopii.typed.machine import field_hashes
from tests.typed.archive import Archive

archive, path = Archive(), pathlib.Path({path!r})
archive.restore(memoryview(path.read_bytes()))
path.write_bytes(b"".join(archive.snapshot()()))
print(sorted(field_hashes(archive).items()))
"""


def test_release_1_4_reads_small_blocks(tmp_path):
    """It arrives at the same hashes, and writes the bytes that this release writes in its cluster version."""
    archive, path = Archive(), tmp_path / "snapshot"
    archive.fill(2000)
    path.write_bytes(written(archive))
    hashes = python(unpack("1.4", tmp_path), REWRITE.format(root=str(ROOT), path=str(path)))
    assert hashes.strip() == str(sorted(field_hashes(archive).items()))
    ClockDriver(archive).set_cluster_version(5, None)
    assert path.read_bytes() == written(archive)


def test_a_digest_of_the_snapshot_agrees_throughout_an_upgrade(tmp_path):
    """No member diverges beside release 1.4, nor when the blocks become small."""
    releases = {}
    for name in "1.4", "now":
        (directory := tmp_path / name).mkdir()
        releases[name] = unpack(name, directory)
        (directory / "tally.py").write_text((ROOT / "tests/typed/archive.py").read_text() + "Tally = Archive\n")
    with servers(tmp_path / "nodes") as cluster:
        for node_id, name in enumerate(["1.4", "now", "now"], 1):
            start(cluster, node_id, releases[name])
        with BlockingClient(cluster.cluster, timeout=60) as client:
            client.call(Archive.fill, 300)
            assert_agreement(cluster, client, version=5)
            start(cluster, 1, releases["now"])
            assert_agreement(cluster, client, version=CLUSTER_VERSION)
