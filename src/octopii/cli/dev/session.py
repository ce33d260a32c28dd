"""Starts the node, then the worker and the application, and restarts the first two for new code."""

import contextlib
import socket
import sys
import time
from collections.abc import Mapping, Sequence

from octopii.base.advice import CAUSE_FIELD, DEV_VARIABLE, DevCause
from octopii.cli.dev.application import Application
from octopii.cli.dev.directory import DevDirectory
from octopii.cli.dev.services import Service
from octopii.cli.hash_seed import seed_variables
from octopii.cli.terminal import one_line

SLOW_START_SECONDS = 10.0
"""Seconds after which the user is told why the node does not serve yet."""

_RESET = "If the data does not matter, press Ctrl-C and start with --reset"
_MISFIT = (
    "the code does not fit the stored data, which is unchanged: add a migration (see docs/deploy.md), or correct the "
    "script that the error names"
)
_ACCEPTED = (
    "the node has applied its latest commands again with the current code, and continues with the data; "
    "these commands may have had another effect this time"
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
        self._cause = DevCause.NONE
        self._complain_at: float | None = None
        self._has_served = False  # since the last restart
        self._accepts_replay = False  # only in this run of the node
        self.has_failed: bool = False
        """Whether the node or the worker has ended by itself, or the node has halted at its start."""

    @property
    def exit_code(self) -> int | None:
        """That of the application, as a shell gives it; None until it has ended."""
        return None if self._application is None else self._application.exit_code

    def restart(self, *, accept_replay: bool = False) -> None:
        """Start the node anew. The worker follows when it serves."""
        self._stop_services()
        self._directory.mark()
        self._has_served, self._accepts_replay = False, accept_replay
        self._status, self._complain_at = "it has not started", time.monotonic() + SLOW_START_SECONDS
        environment = {**self._environment, "NOTIFY_SOCKET": self._notices.getsockname(), DEV_VARIABLE: "1"}
        environment |= seed_variables(self._directory.data)
        self._node = Service([*self._node_arguments, *["--accept-replay"] * accept_replay], environment)

    def check(self) -> None:
        """React to what the processes have done. Raises `ConfigError` if the application cannot be started."""
        if self._node is not None and self._node.has_ended:
            cause = self._stop_services()
            self.has_failed = True
            say(self._advice_after(cause))
        elif self._read_notices():
            self._complain_at, self._has_served = None, True
            if self._accepts_replay:
                say(_ACCEPTED)
            self._start_clients()
        elif self._cause is DevCause.REPLAY and not self._accepts_replay:
            self.restart(accept_replay=True)
        elif self._cause in (DevCause.HALTED, DevCause.BLOCKED):  # it has said what to do
            self.has_failed |= self._cause is DevCause.HALTED and not self._has_served
        elif self._complain_at is not None and time.monotonic() > self._complain_at:
            self._complain_at = None
            say(f"the node does not serve yet: {self._status}")
        if self._application is not None:
            self._application.watch()
        if self._worker is not None and self._worker.has_ended:
            self._worker.stop()
            self._worker, self.has_failed = None, True
            say("the worker has stopped; save a file to start it again")

    def _advice_after(self, cause: DevCause) -> str:
        """Return what to do after the node has ended by itself."""
        if self._has_served or cause not in (DevCause.DIRECTORY, DevCause.SNAPSHOT):
            return "the node has stopped; save a file to start it again"
        if cause is DevCause.SNAPSHOT:
            return f"{_MISFIT}. {_RESET}"
        return f"the node has stopped, and its data is unchanged: follow the advice above. {_RESET}"

    def _read_notices(self) -> bool:
        """Return whether the node has just become ready."""
        fields: dict[str, str] = {}
        with contextlib.suppress(BlockingIOError):
            while True:
                lines = self._notices.recv(1 << 16, socket.MSG_DONTWAIT).decode(errors="replace").splitlines()
                fields |= {name: value for name, _, value in (line.partition("=") for line in lines)}
        self._status = fields.get("STATUS", self._status)
        self._cause = DevCause(fields.get(CAUSE_FIELD, self._cause))
        return "READY" in fields and self._node is not None

    def _start_clients(self) -> None:
        if self._worker_arguments:
            self._worker = Service(self._worker_arguments, self._environment)
        if self._command and self._application is None:
            self._application = Application(self._command, self._environment)

    def _is_node_blocked(self) -> bool:
        self._read_notices()
        return self._cause is DevCause.BLOCKED

    def _stop_services(self) -> DevCause:
        """End the worker and the node, and return the last cause that the node has reported."""
        if self._worker is not None:
            self._worker.stop()
        if self._node is not None:
            self._node.stop(self._is_node_blocked)
        self._node = self._worker = self._complain_at = None

        self._read_notices()  # none of them may count for the next node
        cause = self._cause
        self._cause = DevCause.NONE
        return cause

    def stop(self, *, is_interrupted: bool) -> None:
        """End all processes, the node last. If it `is_interrupted`, the application may have got the signal too."""
        if self._application is not None:
            self._application.stop(is_interrupted=is_interrupted)
        self._stop_services()

    def kill(self) -> None:
        """End all processes at once. A signal handler may call this."""
        for process in (self._application, self._worker, self._node):
            if process is not None:
                process.kill()
