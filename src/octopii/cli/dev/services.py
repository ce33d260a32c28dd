"""The processes of the node and of the worker.

Each has a session of its own, so Ctrl-C reaches only `octopii dev`, which ends them in the right order.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import IO

from octopii.cli.dev import supervisor

_ROUTINE = re.compile(rb"\S+ \S+ INFO node ")


class Service:
    """One `octopii` command in a process. What a node logs about its routine is left out of the output."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-I", supervisor.__file__, sys.executable, "-P", "-m", "octopii", *arguments],
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment,
            start_new_session=True,
        )
        self._output = threading.Thread(target=self._pass_on, args=(self._process.stderr,), daemon=True)
        self._output.start()

    def _pass_on(self, output: IO[bytes]) -> None:
        with output:
            for line in output:
                if not _ROUTINE.match(line):
                    with contextlib.suppress(OSError):  # the terminal is gone
                        os.write(sys.stderr.fileno(), line)

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended."""
        return self._process.poll() is not None

    def stop(self, is_blocked: Callable[[], bool] = lambda: False) -> None:
        """End the process, if it still runs, and wait for the rest of its output. Kill it once it `is_blocked`."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        while not self.has_ended:
            if is_blocked():
                self.kill()
            time.sleep(0.01)
        self._output.join(1.0)  # a process that a job has started may keep the pipe open

    def kill(self) -> None:
        """End it at once, with all that it has started."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)
