"""The power cut itself: what it drops, and the guard that keeps it away from other file systems."""

import contextlib
import os
from unittest import mock

import pytest

from tests.chaos.disks import LoopVolume, SmallDisk
from tests.integration.power import cuts
from tests.integration.software import require

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("mounts")]


@pytest.fixture
def ioctl(monkeypatch):
    """A mock for the shutdown, so that even a broken guard does no harm. Every test of the guard must use it."""
    fcntl = mock.Mock()
    monkeypatch.setattr(cuts, "fcntl", fcntl)
    return fcntl.ioctl


def test_a_cut_returns_a_file_to_its_last_sync(volume):
    """The file has the synced bytes, not the bytes that overwrote them."""
    path = volume.directory / "file"
    with path.open("wb", buffering=0) as file:
        file.write(b"synced")
        os.fsync(file.fileno())
        os.pwrite(file.fileno(), b"cached", 0)
    cuts.cut_power([volume])
    assert path.read_bytes() == b"synced"


def test_the_guard_accepts_a_mounted_volume(volume, ioctl):
    """The shutdown reaches the mock, so the other tests of the guard would see it too."""
    cuts.shut_down(volume)
    ioctl.assert_called_once()


def test_the_guard_refuses_a_volume_that_is_not_mounted(volume, ioctl):
    """The directory is then on the file system around it, for which another volume stands in here."""
    with contextlib.closing(LoopVolume(volume.directory / "inner", require("mkfs.ext4"), 8 << 20)) as inner:
        with pytest.raises(cuts.ForeignFileSystem):
            cuts.shut_down(inner)
    ioctl.assert_not_called()


def test_the_guard_refuses_the_loop_device_of_another_image(volume, new_volume, ioctl):
    """Being on some loop device is not enough."""
    other = new_volume("other")
    with mock.patch.object(volume, "directory", other.directory), pytest.raises(cuts.ForeignFileSystem):
        cuts.shut_down(volume)
    ioctl.assert_not_called()


def test_the_guard_refuses_a_mount_without_a_loop_device(volume, tmp_path, ioctl):
    """Being a mount point is not enough."""
    with contextlib.closing(SmallDisk(tmp_path / "tmpfs")) as other:
        with mock.patch.object(volume, "directory", other.directory), pytest.raises(cuts.ForeignFileSystem):
            cuts.shut_down(volume)
    ioctl.assert_not_called()
