"""The options of `octopii dev`, and its loop."""

import contextlib
import glob
import importlib.util
import os
import shutil
import signal
import socket
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Annotated

import typer

from octopii.base.advice import DEV_CLUSTER
from octopii.base.network import parse_address
from octopii.cli.common import DEFAULT_CLUSTER, DEFAULT_MACHINE, fail, one_line_errors
from octopii.cli.dev.directory import NAME, DevDirectory
from octopii.cli.dev.session import Session, say
from octopii.cli.exit_codes import EXIT_NETWORK
from octopii.cli.stop_requests import StopRequests
from octopii.errors import ConfigError
from octopii.walrus.filesystem import require_unix

POLL_MILLISECONDS = 100
WORKER_GRACE = "2s"
"""Time for running jobs before a restart. Those that take longer run again with the new code."""

_OF_ANOTHER_CLUSTER = ("OCTOPII_MEMBERS", "OCTOPII_TLS_", "NOTIFY_SOCKET")
_RUNS_ONCE = "a script runs only once, at the next restart, so complete it before you save it or another file"


def dev(
    command: Annotated[
        list[str] | None, typer.Argument(metavar="[-- COMMAND]", help="Your application, such as flask run --debug.")
    ] = None,
    state_machine: Annotated[str, typer.Option(metavar="MODULE:CLASS", help="The state machine.")] = DEFAULT_MACHINE,
    worker: Annotated[
        list[str] | None, typer.Option(metavar="MODULE", help="Run the tasks of this module; repeat for each.")
    ] = None,
    renamed_from: Annotated[str, typer.Option(metavar="CLASS", help="Previous name of the class, if renamed.")] = "",
    reset: Annotated[bool, typer.Option("--reset", help=f"First delete the data in {NAME}.")] = False,
    bind: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the node.")] = DEFAULT_CLUSTER,
    http: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the status page.")] = "127.0.0.1:8001",
) -> None:
    """Run a node, a worker and your application, for development.

    The application finds the node in OCTOPII_CLUSTER. When a .py or .sql file below the current directory changes, the
    node and the worker restart, and keep their data. Ctrl-C ends everything, and so does the end of the application.

    A second Ctrl-C ends everything without waiting. Without a terminal, as in CI, octopii dev also ends if the node or
    the worker fails before the first edit.

    Git ignores the data in .octopii-dev. To run two projects at once, give one of them a different --bind and --http.
    The node has no TLS, so the OCTOPII_TLS_ variables are not passed on.

    After you have corrected a command that halted or blocked the node, the node replays the commands since its last
    snapshot. It refuses that replay, and waits for the next edit, if a command that had succeeded now fails, or if an
    SQL statement or a custom state machine returns a different result. If you intend such a change, repair only the
    faulty command first, and make the change once the node serves again.

    \b
    Example:
      octopii dev --state-machine shop:Shop --worker shop -- flask run --debug
    """
    with one_line_errors():
        require_unix("octopii dev")
        if command and shutil.which(command[0]) is None:
            raise ConfigError(f"cannot run {command[0]}: there is no such program; give each word of it separately")
        with (
            contextlib.closing(_changed_files()) as changes,
            contextlib.closing(DevDirectory()) as directory,
            _notice_socket() as notices,
        ):
            with contextlib.ExitStack() as probes:  # both stay open, or they could get the same port
                bind = _free_address(bind, "--bind", probes)
                http = _free_address(http, "--http", probes)
            next(changes)  # from here on, no change is missed
            if reset:
                directory.reset()
            environment = {
                name: value for name, value in os.environ.items() if not name.startswith(_OF_ANOTHER_CLUSTER)
            }
            options = {"bind": bind, "http": http, "data-dir": directory.data, "state-machine": state_machine}
            options["renamed-from"] = renamed_from
            session = Session(
                node=["serve", "--initial-leader", *(f"--{name}={value}" for name, value in options.items())],
                worker=["worker", f"--grace={WORKER_GRACE}", "--", *worker] if worker else [],
                application=command or [],
                environment=environment | {"OCTOPII_CLUSTER": bind, DEV_CLUSTER: bind},
                directory=directory,
                notices=notices,
            )
            raise typer.Exit(_run(session, changes, has_command=bool(command)))


def _run(session: Session, changes: Iterator[list[str]], *, has_command: bool) -> int:
    """Run until a signal comes or the application ends, and return the exit code. A second signal kills."""
    is_unattended = not os.isatty(0)  # as in CI, where nobody would correct an error
    received, requests = list[int](), StopRequests()

    def on_signal(number: int, _frame: object) -> None:
        if requests.add_signal() and received:
            session.kill()
        received.append(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, on_signal)
    try:
        session.restart()
        for paths in changes:
            if received or session.exit_code is not None:
                break
            # A script that has run cannot be edited any more, so a file that an editor has only just created must wait.
            blank = [path for path in paths if _is_blank_script(path)]
            for path in blank:
                say(f"{os.path.relpath(path)} has no statement yet; {_RUNS_ONCE}")
            if changed := [path for path in paths if path not in blank]:
                say(f"{os.path.relpath(changed[0])} has changed; restarting")
                is_unattended = False
                session.restart()
            session.check()
            if session.has_failed and is_unattended:
                raise ConfigError("without a terminal, octopii dev does not wait for a correction")
        return (128 + received[0]) * has_command if received else session.exit_code or 0
    finally:
        session.stop(is_interrupted=bool(received))


def _is_blank_script(path: str) -> bool:
    """Whether this is a file of SQL that has only empty lines and lines of comment."""
    if not path.endswith(".sql") or not os.path.isfile(path):
        return False
    with contextlib.suppress(OSError), open(path, encoding="utf-8-sig", errors="replace") as file:
        return all(line.isspace() or line.lstrip().startswith("--") for line in file)
    return False


def _changed_files() -> Generator[list[str], None, None]:
    """Yield the files of Python and SQL that have changed, several times a second; usually none."""
    try:
        import watchfiles
    except ModuleNotFoundError:
        raise ConfigError("octopii dev needs the package watchfiles: install octopii[http]") from None
    is_wanted = watchfiles.DefaultFilter()

    def is_own_source(change: watchfiles.Change, path: str) -> bool:
        """The default filter would also pass over a project that is itself below a directory such as `.tox`."""
        relative = os.path.relpath(path)
        if not is_wanted(change, relative) or "site-packages" in Path(relative).parts:
            return False
        if path.endswith((".py", ".sql")):
            return True
        # The files in a directory that was moved or copied here may get no events of their own.
        is_added = change is watchfiles.Change.added
        return is_added and (os.path.exists(f"{path}/__init__.py") or bool(glob.glob("*.sql", root_dir=path)))

    for changes in watchfiles.watch(
        os.getcwd(),
        watch_filter=is_own_source,
        rust_timeout=POLL_MILLISECONDS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    ):
        paths = sorted({path for _, path in changes})
        for path in paths:  # Python would not notice a second edit in the same second that keeps the size
            with contextlib.suppress(OSError):
                os.unlink(importlib.util.cache_from_source(path))
        yield paths


@contextlib.contextmanager
def _notice_socket() -> Iterator[socket.socket]:
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
        notices.bind(f"{directory}/notices")
        yield notices


def _free_address(address: str, option: str, probes: contextlib.ExitStack) -> str:
    """Return the address with its actual port, which then stays the same through all restarts."""
    try:
        host, port = parse_address(address)
        probe = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        probes.enter_context(probe)
        return f"{address.rpartition(':')[0]}:{probe.getsockname()[1]}"
    except ValueError as error:
        raise ConfigError(f"{option}: {error}") from None
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        fail(f"cannot listen on {address}: {reason}; stop what uses it, or choose another {option}", EXIT_NETWORK)
