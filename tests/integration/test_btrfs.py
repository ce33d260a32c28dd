"""Logs and nodes on a real copy-on-write volume that becomes full."""

import contextlib
import os
import subprocess

import pytest

from octopii import BlockingClient
from octopii.cli.exit_codes import EXIT_LOG
from octopii.walrus import LogFull, Walrus
from tests.cli.processes import Server, octopii, one_line
from tests.integration.software import require
from tests.node.cluster import free_addresses

pytestmark = pytest.mark.integration


@pytest.fixture
def volume(tmp_path):
    """An empty btrfs volume in an image file."""
    image, directory = tmp_path / "image", tmp_path / "volume"
    directory.mkdir()
    image.touch()
    os.truncate(image, 400 << 20)
    subprocess.run([require("mkfs.btrfs"), "--quiet", image], check=True, capture_output=True)
    mounted = subprocess.run(["mount", "-o", "loop", image, directory], check=False, capture_output=True, text=True)
    if mounted.returncode:
        pytest.skip(f"needs root, and a kernel with btrfs: {mounted.stderr}")
    yield directory
    subprocess.run(["umount", "--lazy", directory], check=True)
    image.unlink()


def commit(volume):
    """Wait until the space of deleted files is free."""
    subprocess.run(["sync", "--file-system", volume], check=True)


@contextlib.contextmanager
def filled(volume):
    """Take all free space for a while."""
    with (volume / "filler").open("wb", buffering=0) as file:
        for size in (1 << 20, 4096):
            with contextlib.suppress(OSError):
                while True:
                    file.write(bytes(size))
            commit(volume)
    yield
    (volume / "filler").unlink()
    commit(volume)


def test_a_log_continues_when_another_program_frees_the_volume(volume):
    """The refused entry is not in it."""
    with Walrus(volume / "log") as log:
        log.append("orders", b"first")
        with filled(volume), pytest.raises(LogFull):
            log.append("orders", b"refused")
        log.append("orders", b"second")
    with Walrus(volume / "log") as log:
        assert [entry.data for entry in log.read("orders")] == [b"first", b"second"]


def test_a_log_that_has_filled_the_volume_can_be_trimmed(volume):
    """It then has space again, each time."""
    with Walrus(volume / "log") as log:
        for _ in range(3):
            offsets = []
            with pytest.raises(LogFull):
                offsets.extend(log.append("orders", bytes(300_000)) for _ in range(2000))
            assert len(offsets) > 200
            log.trim("orders", offsets[-1])
            commit(volume)


def test_a_node_may_be_started_again_after_a_full_volume(volume, tmp_path):
    """Its exit status lets systemd do so, for an old data directory and a new one."""
    (address,) = free_addresses(1)
    options = ["--initial-leader", "--bind", address, "--data-dir"]
    with contextlib.closing(Server([*options, volume / "node"], tmp_path / "log")) as server:
        server.start()
        with BlockingClient(address) as client:
            client.kv.put("a", "1")
        server.close()
        with filled(volume):
            for name in ("node", "new"):
                ran = octopii("serve", *options, volume / name)
                assert (ran.returncode, "the disk is full" in one_line(ran)) == (EXIT_LOG, True)
        server.start()
        with BlockingClient(address) as client:
            assert client.kv.get("a").value == b"1"
