"""Gives processes on one host the network and the disks of separate hosts, by preloading `delays.c` into them."""

import contextlib
import os
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

ROUND_TRIP_MICROSECONDS = 500
"""As between the zones of one region."""

SYNC_MICROSECONDS = 2000
"""As on a network volume."""

VARIABLES = ("LD_PRELOAD", "BENCH_DELAYS_FILE")
"""What a process has to inherit."""

_DELAYS = struct.Struct("ii")


def _compiler() -> str | None:
    return (shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")) if sys.platform == "linux" else None


def note() -> str:
    """Say why there are no rows with delays, or nothing if there are."""
    return "" if _compiler() else "The rows with delays are left out: they need Linux and a C compiler."


@contextlib.contextmanager
def preloaded() -> Iterator[Iterator[str]]:
    """Prepare the processes that start in the block. The calling process itself gets no delays.

    Yields an iterator over the endings of titles. Its first step has no delays, and its second step turns them on.
    """
    if (compiler := _compiler()) is None:
        yield iter([""])
        return
    with tempfile.TemporaryDirectory() as directory:
        library, file = Path(directory, "delays.so"), Path(directory, "delays")
        source = Path(__file__).with_suffix(".c")
        subprocess.run([compiler, "-O2", "-shared", "-fPIC", "-pthread", "-o", library, source, "-ldl"], check=True)
        file.write_bytes(_DELAYS.pack(0, 0))
        for path in (Path(directory), library, file):
            path.chmod(0o755)  # PostgreSQL may run as another user
        with mock.patch.dict(os.environ, LD_PRELOAD=str(library), BENCH_DELAYS_FILE=str(file)):
            # The loader only warns about a library that it cannot load, as on a volume with `noexec`.
            warning = subprocess.run(["true"], capture_output=True, text=True, check=True).stderr
            assert not warning, warning
            yield _conditions(file)


def _conditions(file: Path) -> Iterator[str]:
    yield ""
    with file.open("r+b") as mapped:  # truncating it would crash the processes that have mapped it
        mapped.write(_DELAYS.pack(ROUND_TRIP_MICROSECONDS // 2, SYNC_MICROSECONDS))
    yield f" (round trip +{ROUND_TRIP_MICROSECONDS / 1000:g} ms, sync +{SYNC_MICROSECONDS / 1000:g} ms)"
