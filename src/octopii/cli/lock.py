"""`octopii lock`: runs a program under a lock of the cluster."""

import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Annotated

import typer

from octopii.cli.common import Cluster, cluster_command, duration_option, fail
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_USAGE
from octopii.cli.processes import running_processes
from octopii.cli.stop_requests import WAKE_SECONDS, StopRequests
from octopii.client.api.locks import DEFAULT_TTL, BlockingLock
from octopii.errors import LockLost, LockUnavailable

if sys.platform != "win32":
    FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
    """Signals that the program gets, too."""

    STOPPING = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
    """Those of them that ask for its end. Its children get them as well."""

POLL_SECONDS = 0.1
"""Time between two looks at the children that a program has left."""

QUIET_SECONDS = 5.0
"""Time after which this command says that it waits for them."""

TIME_TO_STOP = 0.05
"""Part of the ttl after which a program that has lost its lock is killed. Another one may get it after a tenth."""

COMMAND_NOT_FOUND = 127

GUARD = "trap '' HUP INT QUIT TERM; echo; read line || kill -s KILL 0"
"""A script that kills its process group if its input ends without a line, as it does when this process is killed."""


@cluster_command()
def lock(
    cluster: Cluster,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the lock.")],
    command: Annotated[list[str], typer.Argument(metavar="-- COMMAND...", help="The program and its arguments.")],
    wait: Annotated[float | None, duration_option("Give up if the lock is not free by then.", minimum=0)] = None,
    ttl: Annotated[
        float | None,
        duration_option(f"Time after which the lock is free if this host is gone; default: {DEFAULT_TTL:g}s."),
    ] = None,
) -> None:
    """Run a program while this host holds a lock, on one host of the cluster at a time.

    The exit status is that of the program. It gets the signals that this command gets, and OCTOPII_TOKEN in its
    environment: a number that increases with each holder. If the lock is lost, the program is ended.

    With --wait, the exit status is 3 if another host has the lock, and 11 if the cluster is unavailable, in
    which case perhaps no host is running the program. --wait 0 tries only once. The command does not work on Windows.

    \b
    Example:
      octopii lock backup -- /usr/local/bin/backup --full

    After SIGTERM, SIGINT or SIGQUIT, the lock is kept until the program's children have ended too. Under systemd, set
    KillMode=mixed, or the program gets SIGTERM from both systemd and this command.

    If the lock is lost, the program's process group gets SIGTERM, followed by SIGKILL after a twentieth of the ttl. The
    group is also killed if this command is killed. In the foreground of a terminal, the program has no process group of
    its own. A lost lock then ends the program, but not its children.
    """
    if sys.platform == "win32":
        fail(
            "on Windows, this command cannot end a program that has lost its lock: run it in WSL, or use client.lock",
            EXIT_USAGE,
        )
    requests = StopRequests()
    with _exit_at_signals(requests), _waking_main_thread(), cluster.connect() as client:
        try:
            held = client.lock(name, ttl=ttl, timeout=wait)
        except ValueError as error:
            fail(str(error), EXIT_USAGE)
        try:
            held.acquire()
        except LockUnavailable as error:
            fail(f"{error}; the program was not started: check the nodes with octopii status", EXIT_UNAVAILABLE)
        try:
            status = _run(command, held, requests)
        finally:
            held.release()
    raise typer.Exit(status if status >= 0 else 128 - status)


def _run(command: list[str], held: BlockingLock, requests: StopRequests) -> int:
    """Run a program for as long as the lock is held; returns its exit status."""
    early: list[int] = []  # the program may be at work before its start has returned here
    with _handler(lambda number, _frame: early.append(number), FORWARDED):
        try:
            program = Program(command, os.environ | {"OCTOPII_TOKEN": str(held.token)}, requests)
        except OSError as error:
            fail(f"{command[0]} cannot be started: {error.strerror}", COMMAND_NOT_FOUND)
        with _handler(lambda number, _frame: program.forward(number), FORWARDED):
            for number in early:
                program.forward(number)
            held.on_lost(lambda: program.end(TIME_TO_STOP * held.ttl))
            status = program.wait()
    try:
        held.check()
    except LockLost as error:
        program.close(kill_children=True)
        fail(f"{error}; the program was ended", EXIT_FAILED)
    program.close(kill_children=False)
    return status


class Program:
    """A program in a process group of its own, so that its children end with it: most scripts work through those.

    In the foreground of a terminal it stays in the group of this process, because no other one may read the keyboard.
    """

    def __init__(self, command: list[str], environment: dict[str, str], requests: StopRequests) -> None:
        self._requests = requests
        self.uses_terminal = _is_in_foreground()
        self._guard = None if self.uses_terminal else _start_guard()
        group = None if self._guard is None else self._guard.pid
        self._groups = {group or os.getpgrp()}
        self._others = {group} if group else {process.pid for process in running_processes(self._groups)}
        self._was_stopped = False  # whether its children were asked to end
        self._waits_for_children = True
        self._last_signal = 0  # of those that ask for its end
        try:
            self.process = subprocess.Popen(command, env=environment, process_group=group)
        except OSError:
            self.close(kill_children=False)
            raise
        self._groups.add(self.process.pid)  # it may make another group, as `timeout` does

    def wait(self) -> int:
        """Return the program's exit status. After a signal, wait for its children too, which may be cleaning up."""
        status = self.process.wait()
        if status < 0 and not self._was_stopped and not self.uses_terminal:
            self.signal_all(signal.SIGTERM)
        warn_at = time.monotonic() + QUIET_SECONDS
        while (status < 0 or self._was_stopped) and self._waits_for_children and (orphans := self._orphans()):
            if time.monotonic() >= warn_at:
                warn_at, names = math.inf, ", ".join(map(str, orphans))
                print(f"octopii: keeping the lock until the program's children have ended: {names}", file=sys.stderr)
            time.sleep(POLL_SECONDS)
        return status

    def _orphans(self) -> list[int]:
        """Return the processes that the program has left, without their own children."""
        found = running_processes(self._groups)
        if all(process.group != self.process.pid for process in found):
            self._groups = self._groups - {self.process.pid}  # another process may get this id
        parents = {process.pid for process in found} - {os.getpid(), 1}  # those two may have adopted them
        return [process.pid for process in found if process.pid not in self._others and process.parent not in parents]

    def forward(self, number: int) -> None:
        """Pass a signal on to the program; one that asks for its end also to its children."""
        if number not in STOPPING:
            self.process.send_signal(number)
            return
        is_new = self._requests.add_signal()
        if not is_new and number == self._last_signal:
            return  # a copy would cut off the program's cleanup
        self._last_signal = number
        if is_new and self._was_stopped and self.uses_terminal and self.process.returncode is not None:
            self._waits_for_children = False  # the user insists, and this process cannot signal them
        self._was_stopped = True
        if number == signal.SIGTERM or not self.uses_terminal:  # a terminal sends the others by itself
            self.signal_all(number)

    def signal_all(self, number: int) -> None:
        """Send a signal to the program and its children."""
        if self._guard is None:
            self.process.send_signal(number)
        elif self._guard.returncode is None:
            for group in self._groups:
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(group, number)

    def end(self, seconds: float) -> None:
        """Ask the program to end, and kill it after some seconds."""
        self._was_stopped = True
        self.signal_all(signal.SIGTERM)
        timer = threading.Timer(seconds, self._kill)
        timer.daemon = True
        timer.start()

    def _kill(self) -> None:
        self.signal_all(signal.SIGKILL)
        self._waits_for_children = False

    def close(self, *, kill_children: bool) -> None:
        """End the guard, after the program has ended."""
        if self._guard is not None:
            self._guard.communicate(b"" if kill_children else b"\n")


def _start_guard() -> "subprocess.Popen[bytes]":
    guard = subprocess.Popen(["/bin/sh", "-c", GUARD], stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)
    assert guard.stdout is not None
    guard.stdout.readline()  # from now on, it ignores the signals for the program
    return guard


def _is_in_foreground() -> bool:
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


@contextmanager
def _exit_at_signals(requests: StopRequests) -> Iterator[None]:
    """End this process in an orderly way while it waits, so that it leaves the queue."""

    def leave(number: int, _frame: FrameType | None) -> None:
        if requests.add_signal():
            raise typer.Exit(128 + number)

    with _handler(leave, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)):
        yield


@contextmanager
def _waking_main_thread() -> Iterator[None]:
    """Interrupt the waits for the lock and for the program regularly, so that pending signal handlers run."""
    main, has_ended = threading.get_ident(), threading.Event()

    def wake() -> None:
        while not has_ended.wait(WAKE_SECONDS):
            signal.pthread_kill(main, signal.SIGURG)  # it has no other effect, even without a handler

    with _handler(lambda _number, _frame: None, (signal.SIGURG,)):
        threading.Thread(target=wake, daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()


@contextmanager
def _handler(handle: "signal._HANDLER", numbers: tuple[signal.Signals, ...]) -> Iterator[None]:
    """Handle signals, except those that are ignored, as under `nohup`. The program then inherits that."""
    handled = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
    before = {number: signal.signal(number, handle) for number in handled}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
