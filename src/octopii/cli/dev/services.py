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
from collections.abc import Mapping, Sequence
from typing import IO

from octopii.base.advice import CORRECT_AND_SAVE, WAIT_FOR_REPLAY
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
        self.error: str = ""
        """The line in which it has said why it ends. Read it after `stop`."""
        self.is_halted: bool = False
        """Whether the node has logged that it has stopped applying commands."""
        self.is_blocked: bool = False
        """Whether it has logged that a command does not return. It can take no snapshot, so `stop` kills it."""
        self._output = threading.Thread(target=self._pass_on, args=(self._process.stderr,), daemon=True)
        self._output.start()

    def _pass_on(self, output: IO[bytes]) -> None:
        with output:
            for line in output:
                if line.startswith(b"octopii: "):
                    self.error = os.fsdecode(line)
                if WAIT_FOR_REPLAY.encode() in line:  # the session does that, and says so
                    continue
                if not _ROUTINE.match(line):
                    with contextlib.suppress(OSError):  # the terminal is gone
                        os.write(sys.stderr.fileno(), line)
                if b"has stopped applying at entry" in line:
                    self.is_halted = True
                elif b"does not return from" in line:  # the line that says "resolved" has no advice
                    self.is_blocked = CORRECT_AND_SAVE.encode() in line

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended."""
        return self._process.poll() is not None

    def stop(self) -> None:
        """End the process, if it still runs, and wait for the rest of its output."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        while not self.has_ended:
            if self.is_blocked:
                self.kill()
            time.sleep(0.01)
        self._output.join(1.0)  # a process that a job has started may keep the pipe open

    def kill(self) -> None:
        """End it at once, with all that it has started."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, signal.SIGKILL)
