"""Runs a Python script, records its file operations, and stops it at a breakpoint before a chosen operation.

Usage: python -m tests.integration.power.tracing TRACE SCRIPT [ARGUMENT ...]

The trace has a line for each operation, such as `RealFile.datasync PATH`. All operations still run the production code.
"""

import json
import re
import runpy
import signal
import sys
import threading
from pathlib import Path

from octopii.node.aio import KernelSync
from octopii.walrus.filesystem import RealFile, RealFileSystem

KERNEL_SYNC = "KernelSync.submit"
"""The line for a sync that the kernel has accepted, so that no thread has to run it."""


class Trace:
    """The files that a test shares with one traced process. Keep them off the volume."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.breakpoint = path.with_suffix(".breakpoint")
        self.stopped = path.with_suffix(".stopped")

    @property
    def command(self) -> list[str]:
        """What precedes the script in the command line. Run it in the root of the project."""
        return [sys.executable, "-m", __name__, str(self.path)]

    def operations(self) -> set[str]:
        """Return the names of the operations so far."""
        return {line.partition(" ")[0] for line in self.path.read_text().splitlines()}

    def set_breakpoint(self, pattern: str, count: int) -> None:
        """Let the process stop at the `count`-th operation from now whose line matches the regular expression."""
        draft = self.path.with_suffix(".draft")
        draft.write_text(json.dumps([pattern, count]))
        draft.replace(self.breakpoint)

    def has_stopped(self) -> bool:
        """Return whether the process has reached its breakpoint."""
        return self.stopped.exists()

    def clear_breakpoint(self) -> None:
        """Prepare for the next process. Print where the last process stopped, for the report of a failed test."""
        if self.has_stopped():
            print("the power was cut at", self.path.read_text().splitlines()[-1])
        self.breakpoint.unlink(missing_ok=True)
        self.stopped.unlink(missing_ok=True)


class _Tracer:
    """The part that runs in the traced process."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self._lock = threading.Lock()
        self._matches = 0

    def install(self) -> None:
        for name in ("allocate", "release", "truncate", "datasync"):
            self._wrap(RealFile, name)
        for name in ("rename", "remove", "sync_directory"):
            self._wrap(RealFileSystem, name)
        submit = KernelSync.submit

        def traced_submit(*arguments):
            is_accepted = submit(*arguments)
            if is_accepted:
                self._record(KERNEL_SYNC)
            return is_accepted

        KernelSync.submit = traced_submit

    def _wrap(self, owner: type, name: str) -> None:
        method = getattr(owner, name)

        def traced(instance, *arguments):
            path = instance.path if owner is RealFile else arguments[0]
            self._record(f"{owner.__name__}.{name} {path}")
            return method(instance, *arguments)

        setattr(owner, name, traced)

    def _record(self, line: str) -> None:
        with self._lock:
            with self._trace.path.open("a") as file:
                print(line, file=file)
            if not self._trace.breakpoint.exists():
                return
            pattern, count = json.loads(self._trace.breakpoint.read_text())
            if re.search(pattern, line):
                self._matches += 1
            if self._matches == count:
                self._trace.stopped.touch()
                signal.raise_signal(signal.SIGSTOP)


if __name__ == "__main__":
    _Tracer(Trace(Path(sys.argv[1]))).install()
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
