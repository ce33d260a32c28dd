"""The process of `octopii serve`, once it has its settings and its hash seed: it starts, watches and stops the node."""

import contextlib
import errno
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

import typer

from octopii.cli.common import fail, load_machine
from octopii.cli.exit_codes import (
    EXIT_LOG,
    EXIT_NETWORK,
    EXIT_REFUSED,
    EXIT_SLOW_STOP,
    EXIT_USAGE,
    exit_code_for,
)
from octopii.cli.hash_seed import HashSeed, hold_signals, release_signals
from octopii.cli.http import http_server
from octopii.cli.log_output import OwnOutput
from octopii.cli.restore import DISK_ERRORS, Restore
from octopii.cli.systemd import ServiceNotifier
from octopii.config import Config
from octopii.errors import CorruptLogError, ShuttingDown
from octopii.node import BlockingNode
from octopii.node.archive import open_archive
from octopii.node.certificate import server_context
from octopii.node.collector import limit_gc_pauses
from octopii.node.descriptors import raise_descriptor_limit
from octopii.node.driver import OtherHashSeed, Readmitted
from octopii.node.memory import limit_retained_memory
from octopii.replica.core.node_logger import NodeLogger

CLOSE_SECONDS = 5.0
"""Seconds after `stop_timeout` for closing the node; then the process exits without it."""

_EXIT_SECONDS = 10.0
"""Further seconds that a service manager should leave to the process: a large state takes a while to free."""

_WATCH_SECONDS = 0.5
"""Interval at which a running node is checked for failures."""

_UNUSABLE_ADDRESSES = {
    errno.EADDRINUSE: "it is in use by another process",
    errno.EADDRNOTAVAIL: "it is not an address of this host",
    errno.EACCES: "this user is not permitted to listen there",
}


def run_node(
    config: Config,
    state_machine: str,
    seed: HashSeed,
    output: OwnOutput,
    *,
    renamed_from: str,
    skip_entries: list[int],
    backup: str | None,
    http: str | None,
    insecure_views: bool,
) -> None:
    """Load the state machine, and run a node with it until a signal comes."""
    server_context(config)  # report bad TLS files before creating the data directory
    open_archive(config)
    replay = [f"--state-machine={state_machine}", *(f"--skip-entry={each}" for each in skip_entries)]
    replay += ["--accept-replay"] * config.accept_replay + [f"--renamed-from={renamed_from}"]
    restore = None if backup is None else Restore(str(backup), seed.id_prefix, replay)

    stop = _StopSignal()
    if seed.has_listened:
        stop.install(config)
        release_signals()
    loaded = load_machine(state_machine)
    output.attach()  # its module may have set up logging
    if restore is not None:
        if restore.is_archive:  # its export has to end with this process
            stop.install(config)
        restore.prepare(config, stop.received)
    is_quiet = seed.has_listened  # it has said all that before its restart
    if not is_quiet:
        _report_missing_tls(NodeLogger(config.node_id, time.monotonic), config)
    while not stop.received:  # again if the cluster has taken back a node that it had removed
        node = BlockingNode(config, loaded, skip_entries=frozenset(skip_entries), renamed_from=renamed_from)
        node._thread.id_prefix = seed.id_prefix
        if restore is not None and config.members:
            node._thread.restore = restore
        _run(node, config, http, stop, seed, restore, is_quiet=is_quiet, insecure_views=insecure_views)
        is_quiet = False
        loaded = loaded if stop.received else load_machine(state_machine)


class _StopSignal:
    """Notes SIGTERM and SIGINT."""

    def __init__(self) -> None:
        self.received: list[int] = []
        self._running = threading.Lock()  # no `Event`: its `set` waits for a lock that the interrupted `wait` may hold
        self._running.acquire()
        self.interrupt: Callable[[], None] | None = None
        """Ends what the main thread waits for instead of `wait`."""

    def install(self, config: Config) -> None:
        """Handle the signals from now on."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self.handle)
        if config.uses_tls:  # tools send it after they have renewed a certificate; the node notices that by itself
            signal.signal(signal.SIGHUP, lambda _number, _frame: None)

    def handle(self, number: int, _frame: FrameType | None) -> None:
        """The signal handler."""
        self.received.append(number)  # logging here could wait for a lock that the interrupted code holds
        if self.interrupt is not None:
            self.interrupt()
        with contextlib.suppress(RuntimeError):  # a second signal
            self._running.release()

    def wait(self, seconds: float) -> bool:
        """Return whether a signal has come within this time."""
        return self._running.acquire(timeout=seconds)


def _report_missing_tls(logger: NodeLogger, config: Config) -> None:
    """Log who has access to a node without TLS."""
    text = "has no TLS, so everyone %s is an administrator of the cluster; see octopii certs --help"
    if config.uses_tls:
        return
    if config.insecure:
        logger.warning(text, f"who can connect to {config.bind_addr}")
    else:
        logger.info(text, "on this host")


def _run(
    node: BlockingNode,
    config: Config,
    http: str | None,
    stop: _StopSignal,
    seed: HashSeed,
    restore: Restore | None,
    *,
    is_quiet: bool,
    insecure_views: bool,
) -> None:
    """Start the node, watch it, and shut it down. The HTTP server runs all the time, so that probes get a reason."""
    server = http_server(node, config, http, insecure_views=insecure_views)
    with contextlib.ExitStack() as closing:
        if restore is not None:
            closing.callback(restore.close)
        try:
            started = closing.enter_context(server)
        except OSError as error:
            _cannot_listen(error, str(http), "--http")
        url = started.url if started is not None else ""
        _start(node, config, stop)
        address = node._thread.first_address
        if not is_quiet:
            print(f"node {node.id} listens on {address}{url and f', status page: {url}'}", flush=True)
        _watch(node, stop, restore)
    if isinstance(node.failure, OtherHashSeed):
        hold_signals()
        if not stop.received:
            NodeLogger(node.id, time.monotonic).info("restarts, to join its cluster with the same hash seed")
            same_ports = _keep_port("--bind", config.bind_addr, address) + _keep_port("--http", http, url.rstrip("/"))
            seed.restart_to_join(node.failure.cluster_id, same_ports)


def _keep_port(option: str, given: str | None, announced: str) -> list[str]:
    """Return the option for listening on the announced port again, if the system has chosen that."""
    host, _, port = (given or "").rpartition(":")
    return [f"{option}={host}:{announced.rpartition(':')[2]}"] if port == "0" else []


def _start(node: BlockingNode, config: Config, stop: _StopSignal) -> None:
    raise_descriptor_limit()
    limit_retained_memory()
    limit_gc_pauses()
    stop.install(config)
    stop.interrupt = node._thread.request_stop  # a start may wait long for the state of another member
    try:
        node.start()
    except OSError as error:
        _cannot_start(error, config)
    except ShuttingDown:
        if stop.received:
            raise typer.Exit from None
        raise
    finally:
        stop.interrupt = None


def _watch(node: BlockingNode, stop: _StopSignal, restore: Restore | None) -> None:
    """Report to systemd until a signal comes or the node fails, and shut the node down."""
    config = node._thread.config
    notifier, status = ServiceNotifier(os.environ), dict[str, Any]()
    while not stop.wait(_WATCH_SECONDS):
        config = node._thread.config  # with a member list, the id may have changed
        if node.failure is not None:
            failure = node.failure
            _shut_down(node, config)
            if isinstance(failure, Readmitted | OtherHashSeed):
                return
            if isinstance(failure, CorruptLogError):  # it may be in the part that can be repaired
                text = "start it again: it repairs its log from the other members, or names the remedy"
                fail(f"node {config.node_id} has stopped: {failure}; {text}", EXIT_LOG)
            fail(f"node {config.node_id} has stopped: {failure}", exit_code_for(failure))
        try:
            if restore is not None:
                restore.poll_export(config)
            status = node.status
        except typer.Exit:
            _shut_down(node, config)
            raise
        except (ShuttingDown, TimeoutError):  # look again later; if it never replies, the watchdog ends the process
            if restore is not None and restore.is_running and status:
                notifier.report(status)  # copying a large backup keeps the node's thread busy
            continue
        # A removed node may be taken back. One with another history has to be seen, and not restarted.
        stays = (config.members and status["was_removed"]) or status["has_other_history"]
        if status["refused"] is not None and not stays:
            _shut_down(node, config)
            fail(f"node {config.node_id} cannot join the cluster: {status['refused']}", EXIT_REFUSED)
        notifier.report(status)
    NodeLogger(node.id, time.monotonic).info("received %s and stops", signal.Signals(stop.received[0]).name)
    notifier.stopping(grace_seconds(config))
    _shut_down(node, config)
    if restore is not None:
        restore.poll_export(config, stop.received)


def grace_seconds(config: Config) -> float:
    """Return how long a service manager has to wait after SIGTERM. The files in `deploy/` use the same sum."""
    return config.stop_timeout + CLOSE_SECONDS + _EXIT_SECONDS


def _shut_down(node: BlockingNode, config: Config) -> None:
    """Shut down gracefully. If that takes too long, for example because a disk hangs, exit; the log recovers later."""
    ending = threading.Thread(target=node.shutdown, name="shutdown", daemon=True)
    ending.start()
    seconds = config.stop_timeout + CLOSE_SECONDS
    ending.join(seconds)
    if ending.is_alive():
        text = f"octopii: node {config.node_id} did not shut down within {seconds:g} s; exiting without it"
        print(text, file=sys.stderr, flush=True)
        os._exit(EXIT_SLOW_STOP)  # `sys.exit` would wait for the thread that hangs


def _cannot_start(error: OSError, config: Config) -> NoReturn:
    """Print why the operating system refused to let the node start, and exit."""
    if error.filename is None and (error.errno in _UNUSABLE_ADDRESSES or isinstance(error, socket.gaierror)):
        _cannot_listen(error, config.bind_addr, "--bind")
    if error.errno in DISK_ERRORS:
        fail(f"node {config.node_id} cannot start in {config.effective_data_dir}: {error}; check its disk", EXIT_LOG)
    fail(f"node {config.node_id} cannot start in {config.effective_data_dir}: {error}; check --data-dir", EXIT_USAGE)


def _cannot_listen(error: OSError, address: str, option: str) -> NoReturn:
    """Print why the operating system does not let the process listen on an address, and exit."""
    reason = _UNUSABLE_ADDRESSES.get(error.errno or 0)
    remedy = f"{error.strerror}; check {option}" if reason is None else f"{reason}; choose another {option}"
    fail(f"cannot listen on {address}: {remedy}", EXIT_NETWORK)
