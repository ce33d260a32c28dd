"""The user's application, and the processes that it starts.

It stays in the process group of `octopii dev`, so that it can use the terminal. That group may also have the other
programs of a pipeline, so its descendants are found by their parents.
"""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

from octopii.cli.processes import running_processes
from octopii.errors import ConfigError

INTERRUPT_SECONDS = 2.0
TERMINATE_SECONDS = 10.0
"""Seconds that the processes have to end after a signal that they may have got too, and then after SIGTERM."""

WATCH_SECONDS = 0.5
"""Seconds between two searches for descendants. One whose parent has ended could not be found any more."""


class Application:
    """Starts a command. Raises `ConfigError` if that is impossible."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        try:
            self._process = subprocess.Popen(command, env=environment)
        except OSError as error:
            raise ConfigError(f"cannot run {command[0]}: {error.strerror}") from None
        self._family, self._watch_at, self._is_killed = {self._process.pid}, 0.0, False

    @property
    def exit_code(self) -> int | None:
        """As a shell gives it; None while it runs."""
        code = self._process.poll()
        return code if code is None or code >= 0 else 128 - code

    def watch(self) -> None:
        """Note its descendants from time to time."""
        if time.monotonic() >= self._watch_at:
            self._update_family()
            self._watch_at = time.monotonic() + WATCH_SECONDS

    def _update_family(self) -> None:
        running = running_processes({os.getpgrp(), self._process.pid})  # it may have made a group of its own
        while children := {each.pid for each in running if each.parent in self._family} - self._family:
            self._family |= children
        self._family &= {each.pid for each in running}

    def stop(self, *, is_interrupted: bool) -> None:
        """End all its processes. If it `is_interrupted`, the same signal may already have reached them."""
        if is_interrupted:
            self._signal_until_gone(0, INTERRUPT_SECONDS)
        self._signal_until_gone(signal.SIGTERM, TERMINATE_SECONDS)
        self._signal_until_gone(signal.SIGKILL, TERMINATE_SECONDS)
        self._process.kill()
        self._process.wait()

    def _signal_until_gone(self, number: int, seconds: float) -> None:
        deadline, signalled = time.monotonic() + seconds, set[int]()
        self._update_family()
        while self._family and time.monotonic() < deadline and (number == signal.SIGKILL or not self._is_killed):
            for pid in self._family - signalled:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
            signalled |= self._family
            time.sleep(0.02)
            self._update_family()

    def kill(self) -> None:
        """Let `stop` wait for nothing. A signal handler may call this."""
        self._is_killed = True
