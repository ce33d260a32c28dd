"""Starts the node, then the worker and the application, and restarts the first two for new code."""

import contextlib
import socket
import sys
import time
from collections.abc import Mapping, Sequence

from octopii.cli.dev.application import Application
from octopii.cli.dev.directory import DevDirectory
from octopii.cli.dev.services import Service
from octopii.cli.terminal import one_line

SLOW_START_SECONDS = 10.0
"""Seconds after which the user is told why the node does not serve yet."""

_MISFIT = (
    "the code does not fit the stored data, which is unchanged. Undo the edit, or add a migration (see "
    "docs/migrations.md), or press Ctrl-C and start with --reset to delete the data"
)


def say(text: str) -> None:
    """Print a line that stands out among those of the application."""
    with contextlib.suppress(OSError):  # the terminal is gone
        print(f"octopii dev: {one_line(text)}", file=sys.stderr, flush=True)


class Session:
    """The three processes. `notices` is the socket to which the node reports, as it would to systemd."""

    def __init__(
        self,
        *,
        node: Sequence[str],
        worker: Sequence[str],
        application: Sequence[str],
        environment: Mapping[str, str],
        directory: DevDirectory,
        notices: socket.socket,
    ) -> None:
        self._node_arguments, self._worker_arguments, self._command = node, worker, application
        self._environment, self._directory, self._notices = environment, directory, notices
        self._node: Service | None = None
        self._worker: Service | None = None
        self._application: Application | None = None
        self._status = ""
        self._complain_at: float | None = None
        self._has_served = False  # since the last restart
        self.has_failed: bool = False
        """Whether the node or the worker has ended by itself."""

    @property
    def exit_code(self) -> int | None:
        """That of the application, as a shell gives it; None until it has ended."""
        return None if self._application is None else self._application.exit_code

    def restart(self) -> None:
        """Start the node anew. The worker follows when it serves."""
        self._stop_services()
        self._read_notices()
        self._directory.mark()
        self._has_served = False
        self._status, self._complain_at = "it has not started", time.monotonic() + SLOW_START_SECONDS
        self._node = Service(self._node_arguments, {**self._environment, "NOTIFY_SOCKET": self._notices.getsockname()})

    def check(self) -> None:
        """React to what the processes have done. Raises `ConfigError` if the application cannot be started."""
        if self._node is not None and self._node.has_ended:
            node = self._node
            self._stop_services()
            self.has_failed, is_misfit = True, not self._has_served and str(self._directory.data) in node.error
            say(_MISFIT if is_misfit else "the node has stopped; save a file to start it again")
        elif self._read_notices():
            self._complain_at, self._has_served = None, True
            self._start_clients()
        elif self._complain_at is not None and time.monotonic() > self._complain_at:
            self._complain_at = None
            say(f"the node does not serve yet: {self._status}. If that lasts, {_MISFIT}")
        if self._application is not None:
            self._application.watch()
        if self._worker is not None and self._worker.has_ended:
            self._worker.stop()
            self._worker, self.has_failed = None, True
            say("the worker has stopped; save a file to start it again")

    def _read_notices(self) -> bool:
        """Return whether the node has just become ready."""
        fields: dict[str, str] = {}
        with contextlib.suppress(BlockingIOError):
            while True:
                lines = self._notices.recv(1 << 16, socket.MSG_DONTWAIT).decode(errors="replace").splitlines()
                fields |= {name: value for name, _, value in (line.partition("=") for line in lines)}
        self._status = fields.get("STATUS", self._status)
        return "READY" in fields and self._node is not None

    def _start_clients(self) -> None:
        if self._worker_arguments:
            self._worker = Service(self._worker_arguments, self._environment)
        if self._command and self._application is None:
            self._application = Application(self._command, self._environment)

    def _stop_services(self) -> None:
        for service in filter(None, (self._worker, self._node)):
            service.stop()
        self._node = self._worker = self._complain_at = None

    def stop(self, *, is_interrupted: bool) -> None:
        """End all processes, the node last. If it `is_interrupted`, the terminal may have told the application."""
        if self._application is not None:
            self._application.stop(is_interrupted=is_interrupted)
        self._stop_services()

    def kill(self) -> None:
        """End all processes at once. A signal handler may call this."""
        for process in (self._application, self._worker, self._node):
            if process is not None:
                process.kill()
