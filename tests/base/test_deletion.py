"""A large file is freed in steps, but only if nobody can read it any more."""

import mmap
import os
import signal
import sys

import pytest

from octopii.base import deletion
from octopii.base.deletion import delete_in_steps
from octopii.replica.disk.snapshots import SnapshotStore
from octopii.walrus import Log
from octopii.walrus.filesystem import RealFileSystem
from tests.support.waiting import wait_until

DATA = b"0123456789" * 100

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs leases")


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(deletion, "STEP_BYTES", 400)
    (tmp_path / "large").write_bytes(DATA)
    return tmp_path / "large"


@pytest.fixture
def sizes(monkeypatch):
    """The lengths to which files are cut."""
    sizes, cut = [], os.ftruncate
    monkeypatch.setattr(os, "ftruncate", lambda descriptor, size: sizes.append(size) or cut(descriptor, size))
    return sizes


@on_linux
def test_file_shrinks_step_by_step(path, sizes):
    delete_in_steps(str(path))
    assert (sizes, path.exists()) == ([800, 400, 0], False)


@on_linux
def test_so_does_a_snapshot_that_a_node_no_longer_needs(path, sizes):
    with Log(str(path.parent)) as log:
        store = SnapshotStore(log, prefix="raft", vfs=RealFileSystem(), directory=str(path.parent))
        sizes.clear()
        store._remove([path.name])
        assert (sizes, path.exists()) == ([800, 400, 0], False)


@on_linux
def test_opening_the_file_during_its_lease_sends_no_fatal_signal(path, monkeypatch):
    """The holder of a lease is told that somebody waits for it, by default with SIGIO, which ends a process."""
    fcntl, call = deletion.fcntl, deletion.fcntl.fcntl
    received = []

    def open_during_the_lease(descriptor, *arguments):
        call(descriptor, *arguments)
        if arguments == (fcntl.F_SETLEASE, fcntl.F_WRLCK):
            with pytest.raises(BlockingIOError):
                os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_NONBLOCK)

    monkeypatch.setattr(fcntl, "fcntl", open_during_the_lease)
    handlers = {
        number: signal.signal(number, lambda number, _frame: received.append(number))
        for number in (signal.SIGIO, signal.SIGURG)
    }
    try:
        delete_in_steps(str(path))
        wait_until(lambda: received)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    assert received == [signal.SIGURG]


def test_reader_keeps_all_bytes(path):
    with path.open("rb") as file:
        delete_in_steps(str(path))
        assert file.read() == DATA


def test_mapping_keeps_all_bytes(path):
    with path.open("rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    with mapped:
        delete_in_steps(str(path))
        assert mapped.size() == len(DATA)


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_other_name_keeps_all_bytes(path, link):
    link(path, path.with_name("other"))
    delete_in_steps(str(path.with_name("other")))
    assert path.read_bytes() == DATA
