"""Logs and nodes on a real volume that becomes full."""

import contextlib
import os
import subprocess
import sys

import pytest

from octopii import BlockingClient, BlockingNode, Config, OutcomeUnknown
from octopii.cli.exit_codes import EXIT_LOG
from octopii.walrus import LogFull, LogPoisoned, SyncTicket, Walrus
from octopii.walrus.filesystem import RealFileSystem, is_copy_on_write
from tests.chaos.disks import LoopVolume
from tests.cli.processes import octopii, one_line
from tests.integration.software import require
from tests.node.cluster import free_addresses
from tests.support.processes import Server
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("mounts")]


@pytest.fixture
def volume(request, tmp_path):
    """An empty volume in an image file: btrfs, unless the test names another kind."""
    kind = getattr(request, "param", "btrfs")
    with contextlib.closing(LoopVolume(tmp_path / "volume", require(f"mkfs.{kind}"), 400 << 20)) as volume:
        try:
            volume.mount()
        except OSError as error:
            pytest.skip(f"needs root, and a kernel with {kind}: {error}")
        yield volume.directory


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
        # An idle log writes its marks after a second. If the volume fills during that write, the log is poisoned.
        wait_until(lambda: not log.has_unmarked, "the marks of the idle log")
        log.sync()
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


APPEND = """
import sys
from octopii.walrus import LogFull, LogPoisoned, Walrus
try:
    with Walrus(sys.argv[1]) as log:
        print("open", flush=True)
        sys.stdin.read()
        for _ in range(500):
            log.append("orders", b"x" * 100)
except (LogFull, LogPoisoned):
    pass
"""


@pytest.mark.parametrize("is_open", [True, False])
@pytest.mark.parametrize(
    ("volume", "option"), [("ext4", "--sparse=always"), ("xfs", "--reflink=always")], indirect=["volume"]
)
def test_a_copy_without_its_own_space_does_not_kill_the_process(volume, option, is_open):
    """The volume becomes full after the copy is opened, or before. Its free blocks have more space than it lacks."""
    with Walrus(volume / "log") as log:
        log.append("orders", b"first")
        log.trim("old", log.append("old", b"x" * (3 << 20)) + 1)
    subprocess.run(["cp", "-r", option, volume / "log", volume / "copy"], check=True)
    command = [sys.executable, "-c", APPEND, volume / "copy"]
    with contextlib.ExitStack() as stack:
        if not is_open:
            stack.enter_context(filled(volume))
        program = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        if is_open:
            assert program.stdout.readline() == b"open\n"
            stack.enter_context(filled(volume))
        program.communicate()
    assert program.returncode == 0
    with Walrus(volume / "copy") as log:
        assert log.read_from("orders", 0, 1)[0].data == b"first"


@pytest.mark.parametrize("volume", ["ext4", "xfs"], indirect=True)
def test_a_log_that_has_given_back_space_can_be_trimmed_on_a_full_volume(volume):
    """XFS then refuses to reserve even the space that a file has."""
    with Walrus(volume / "log", segment_blocks=64) as log:
        for _ in range(10):
            last = log.append("old", b"x" * (3 << 20))
            log.append("orders", b"x" * 70_000)
        log.trim("old", last + 1)
    assert any(each.stat().st_blocks * 512 < each.stat().st_size for each in (volume / "log").glob("*.wal"))
    with filled(volume), Walrus(volume / "log") as log:
        log.trim("orders", 9)
        assert [entry.offset for entry in log.read("orders")] == [9]


@pytest.mark.parametrize("volume", ["xfs"], indirect=True)
def test_xfs_is_copy_on_write_only_for_shared_blocks(volume):
    """One is enough, even after many extents."""
    with (volume / "file").open("w+b", buffering=0) as file, (volume / "copy").open("wb") as copy:
        for extent in range(100):
            os.pwrite(file.fileno(), b"x" * 4096, (99 - extent) << 20)
        assert not is_copy_on_write(RealFileSystem(), str(volume), ["missing", "file"])
        os.copy_file_range(file.fileno(), copy.fileno(), 4096, 99 << 20)
        assert is_copy_on_write(RealFileSystem(), str(volume), ["missing", "file"])


def test_a_node_acknowledges_nothing_that_the_disk_fails_to_sync(tmp_path, monkeypatch):
    """The volume has room, but the device below it has none. The kernel's own sync reports that to the node."""
    device, directory = tmp_path / "device", tmp_path / "volume"
    errors, complete = [], SyncTicket.complete
    monkeypatch.setattr(SyncTicket, "complete", lambda ticket, error: (errors.append(error), complete(ticket, error)))
    with contextlib.ExitStack() as stack:

        def mount(*arguments):
            arguments[-1].mkdir()
            if subprocess.run(["mount", *arguments], check=False, capture_output=True).returncode:
                pytest.skip("needs root")
            stack.callback(subprocess.run, ["umount", "--lazy", arguments[-1]], check=True)

        mount("-t", "tmpfs", "-o", "size=200m", "tmpfs", device)
        subprocess.run([require("mkfs.ext4"), "-q", device / "image", "400M"], check=True, capture_output=True)
        mount("-o", "loop", device / "image", directory)
        config = Config(bind_addr="127.0.0.1:0", data_dir=str(directory / "node"), is_initial_leader=True)
        with BlockingNode(config) as node:
            node.kv.put("before", "kept")
            subprocess.run(["fallocate", "--dig-holes", device / "image"], check=True)
            with filled(device):
                with pytest.raises(OutcomeUnknown):
                    node.kv.put("after", b"x" * 50_000)
                assert isinstance(node.failure, LogPoisoned)
        assert isinstance(errors[-1], OSError)
