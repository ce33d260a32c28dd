"""Volumes that cannot reserve space, and volumes that copy on write."""

import errno
import os

import pytest

from octopii.sim.filesystem import MemoryFileSystem
from octopii.walrus import Log, LogFull, LogPoisoned, Walrus, segments
from octopii.walrus.filesystem import RealFile, RealFileSystem

ORDERS = [b"order %d" % number for number in range(100)]


def failing(number):
    """Return a system call that fails."""

    def call(*_arguments):
        raise OSError(number, os.strerror(number))

    return call


@pytest.mark.parametrize("refusal", [None, errno.EOPNOTSUPP, errno.EINVAL])
def test_a_sparse_copy_opens_without_posix_fallocate(tmp_path, monkeypatch, refusal):
    """The platform lacks the call, or the volume refuses it. The holes get space, and the entries stay."""
    monkeypatch.setattr(segments, "is_copy_on_write", lambda *_: False)
    monkeypatch.setattr(os, "posix_fallocate", failing(refusal), raising=False)
    if refusal is None:
        monkeypatch.delattr(os, "posix_fallocate")
    with Walrus(tmp_path) as log:
        log.batch_append_for_topic("orders", ORDERS)
    (segment,) = tmp_path.glob("segment-*")
    data = segment.read_bytes()
    with segment.open("wb") as copy:
        for start in range(0, len(data), 4096):
            copy.seek(start)
            copy.write(data[start : start + 4096].rstrip(b"\0"))
        copy.truncate(len(data))
    sparse = segment.stat().st_blocks
    with Walrus(tmp_path) as log:
        assert [entry.data for entry in log.read("orders")] == ORDERS
    assert segment.stat().st_blocks > sparse


@pytest.fixture
def set_free(monkeypatch):
    """Make the volume one that copies on write; return a function that sets its free bytes."""
    monkeypatch.setattr(segments, "is_copy_on_write", lambda *_: True)
    monkeypatch.setattr(RealFile, "map", lambda *_: pytest.fail("a store into a mapping can end with SIGBUS"))
    pwrite, pwritev = os.pwrite, os.pwritev

    def set_free(size):
        monkeypatch.setattr(RealFileSystem, "free_bytes", lambda *_: size)
        monkeypatch.setattr(os, "pwrite", pwrite if size else failing(errno.ENOSPC))
        monkeypatch.setattr(os, "pwritev", pwritev if size else failing(errno.ENOSPC))

    return set_free


def sync(log, *, idle=False):
    """Sync whatever there is."""
    if (ticket := log.begin_sync(idle=idle)) is not None:
        ticket.run()
        log.finish_sync(ticket)


def test_a_full_volume_refuses_writes_until_it_has_space(tmp_path, set_free):
    """Meanwhile, the log can be read, synced and closed, but not opened."""
    with Log(tmp_path) as log:
        log.append_for_topic("orders", b"first")
        sync(log)
        set_free(0)
        for time in (0.0, 1.0):
            log.set_time(time)
            with pytest.raises(LogFull):
                log.append_for_topic("orders", b"refused")
        sync(log, idle=True)
        assert len(log.read_from("orders", 0, 100)) == 1
        set_free(1 << 30)
        log.append_for_topic("orders", b"second")
        set_free(0)
    with pytest.raises(LogFull):
        Log(tmp_path)
    set_free(1 << 30)
    with Log(tmp_path) as log:
        assert [entry.data for entry in log.read_from("orders", 0, 100)] == [b"first", b"second"]


def test_the_last_space_is_for_trims_and_cursors(tmp_path, set_free):
    """Appends are refused earlier."""
    with Log(tmp_path) as log:
        log.batch_append_for_topic("orders", ORDERS)
        set_free(segments.HEADROOM_BYTES - 1)
        with pytest.raises(LogFull):
            log.append_for_topic("orders", b"refused")
        log.commit("orders", 60)
        log.trim("orders", 50)
    with Log(tmp_path) as log:
        assert (log.first_offset("orders"), log.read_next("orders", True).offset) == (50, 60)


def test_new_segments_leave_the_last_space_free(monkeypatch):
    """A log that fills its volume by itself can still be trimmed."""
    monkeypatch.setattr(segments, "is_copy_on_write", lambda *_: True)
    vfs = MemoryFileSystem()
    vfs.faults.capacity = segments.HEADROOM_BYTES + (700 << 10)
    with Log("/log", vfs=vfs, block_bytes=4096, segment_blocks=256) as log:
        with pytest.raises(LogFull):
            [log.append_for_topic("orders", bytes(4000)) for _ in range(1000)]
        assert vfs.free_bytes("/log") >= segments.HEADROOM_BYTES


@pytest.mark.usefixtures("set_free")
def test_a_volume_that_fills_during_a_write_poisons_the_log(tmp_path, monkeypatch):
    """A part may have been written, so the error is not `LogFull`."""
    with Log(tmp_path) as log:
        log.append_for_topic("orders", b"first")
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwritev", failing(errno.ENOSPC))
            with pytest.raises(LogPoisoned, match="No space"):
                log.append_for_topic("orders", b"second")
    with Log(tmp_path) as log:
        assert [entry.data for entry in log.read_from("orders", 0, 100)] == [b"first"]
