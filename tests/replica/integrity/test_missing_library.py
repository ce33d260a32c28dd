"""A host that lacks a shared library halts. If that looks like bad input, receipts keep it from changing a result."""

import ctypes
import gzip
from functools import cache

import pytest

from octopii import TypedStateMachine, command, query
from octopii.wire.entries import ApplyFailedResult
from tests.replica.deploy import rollouts
from tests.replica.deploys import halted, outcome, result, running

pytestmark = pytest.mark.slow

MISSING = "libno-such-library.so"
UNNAMED = "a codec"  # its absence is reported like a damaged image
INSTALLED = None  # the process itself


@cache
def on_host(library):
    """Return the class as it behaves on a host with this library."""

    class Gallery(TypedStateMachine, transactional=True):
        images: list[str]

        @command
        def visit(self) -> None: ...

        @command
        def upload(self, name: str) -> None:
            self.images.append(name)
            if library == UNNAMED:
                gzip.decompress(b"an unknown format")
            ctypes.CDLL(library)

        @query
        def listed(self) -> list[str]:
            return list(self.images)

    return Gallery


Gallery = on_host(INSTALLED)


def hosts_with(*libraries, **settings):
    """Return a cluster that node 1 leads."""
    settings |= {"rolling_deploys": True, "digest_interval": 60.0}
    cluster = running(*map(on_host, libraries), code="a", **settings)
    result(cluster, Gallery.visit.encode())
    cluster.world.run(1.0)
    assert cluster.leader.id == 1
    return cluster


def upload_on(*libraries):
    """Return a cluster and the result of its first upload."""
    cluster = hosts_with(*libraries)
    uploaded = result(cluster, Gallery.upload.encode("first"))
    cluster.world.run(1.0)
    return cluster, uploaded


def images_after_another_upload(cluster):
    result(cluster, Gallery.upload.encode("second"))
    return [Gallery.listed.decode(outcome(cluster, Gallery.listed.encode(), at=each).result[0]) for each in (1, 2, 3)]


def test_leader_that_lacks_the_library_halts_alone():
    """The caller gets the result of the others. Once the library is installed, that node computes it too."""
    cluster = hosts_with(MISSING, INSTALLED, INSTALLED)
    assert Gallery.upload.decode(result(cluster, Gallery.upload.encode("first"))) is None
    assert list(halted(cluster)) == [1]
    rollouts.start(cluster, 1, "a", Gallery)
    cluster.world.run(3.0)
    assert images_after_another_upload(cluster) == [["first", "second"]] * 3


def test_replay_without_the_library_halts_even_without_a_receipt():
    """The node would otherwise serve a state that lacks the acknowledged upload."""
    cluster = hosts_with(INSTALLED, result_checks="majority")
    result(cluster, Gallery.upload.encode("first"))
    node = cluster.nodes[1]
    node.crash()
    node.state_machine_factory = on_host(MISSING)
    node.start()
    cluster.world.run(3.0)
    assert halted(cluster)[1].startswith(f"OSError: {MISSING}")


def test_library_that_all_hosts_lack_halts_nobody():
    """It is an error of each call that needs it."""
    cluster, uploaded = upload_on(UNNAMED, UNNAMED, UNNAMED)
    assert uploaded.exception == "BadGzipFile"
    assert not halted(cluster)


def test_library_that_the_leader_lacks_halts_the_followers():
    """The caller was told that the upload has failed, and no node may serve it."""
    cluster, uploaded = upload_on(UNNAMED, INSTALLED, INSTALLED)
    assert isinstance(uploaded, ApplyFailedResult)
    assert list(halted(cluster)) == [2, 3]
    assert Gallery.listed.decode(outcome(cluster, Gallery.listed.encode(), at=1).result[0]) == []


def test_new_name_of_the_program_installs_the_library_on_the_leader():
    """The message of the halt names this remedy, which keeps the acknowledged failure."""
    cluster, _ = upload_on(UNNAMED, INSTALLED, INSTALLED)
    assert "--program" in cluster.nodes[2].replica.availability.halt_text
    for node_id in (2, 3, 1):
        rollouts.start(cluster, node_id, "a", Gallery, program="with-library")
        cluster.world.run(3.0)
    assert images_after_another_upload(cluster) == [["second"]] * 3


def test_follower_that_lacks_the_library_halts_until_it_is_installed():
    """It then computes the acknowledged result from its log."""
    cluster, _ = upload_on(INSTALLED, INSTALLED, UNNAMED)
    assert list(halted(cluster)) == [3]
    rollouts.start(cluster, 3, "a", Gallery)
    cluster.world.run(3.0)
    assert images_after_another_upload(cluster) == [["first", "second"]] * 3
