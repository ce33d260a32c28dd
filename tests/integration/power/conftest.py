"""Volumes whose power the tests may cut, and the random numbers that choose the moment."""

import contextlib
import ctypes
import os
import random
import subprocess
import sys

import pytest

from tests.chaos.disks import LoopVolume
from tests.integration.software import require

VOLUME_BYTES = 1 << 30
"""Space for a node's segments of 64 MiB and its snapshots. The image is sparse."""

_CLONE_NEWNS = 0x20000


@pytest.fixture(scope="session")
def _private_mounts():
    """Move pytest into a mount namespace of its own, for the rest of its run.

    Otherwise, a container that starts meanwhile could inherit a volume, and keep it shut down across the next mount.
    The kernel also unmounts everything in the namespace when its last process ends.
    """
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux, to mount loop devices")
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS) != 0:  # `os.unshare` needs Python 3.12
        pytest.skip(f"needs a mount namespace: {os.strerror(ctypes.get_errno())}")
    done = subprocess.run(["mount", "--make-rprivate", "/"], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"needs private mounts: {done.stderr}")


@pytest.fixture(params=["ext4", "xfs"])
def new_volume(request, tmp_path, _private_mounts):
    """A function that mounts an empty volume with the given name, until the end of the test."""
    mkfs = require(f"mkfs.{request.param}")
    with contextlib.ExitStack() as stack:

        def new_volume(name):
            volume = LoopVolume(tmp_path / name, mkfs, VOLUME_BYTES)
            stack.callback(volume.close)
            try:
                volume.mount()
            except OSError as error:
                pytest.skip(f"needs loop devices, and a kernel with {request.param}: {error}")
            return volume

        yield new_volume


@pytest.fixture
def volume(new_volume):
    """An empty volume."""
    return new_volume("volume")


@pytest.fixture
def rng(request):
    """Random numbers from the seed of the run. The seed repeats a test's choices, but not the timing of threads."""
    return random.Random(f"{request.config.getoption('randomly_seed', 0)} {request.node.name}")
