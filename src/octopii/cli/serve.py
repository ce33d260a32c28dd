"""`octopii serve`: runs one node of a cluster as a process.

Standard output gets one line, when the node listens. Log output goes to standard error. It has only what an operator
needs to know, and stays empty while everything works.
"""

import contextlib
import errno
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Annotated, Any, Literal, NoReturn

import typer

from octopii.cli.common import DEFAULT_MACHINE, fail, file_option, load_machine, one_line_errors
from octopii.cli.exit_codes import (
    EXIT_LOG,
    EXIT_NETWORK,
    EXIT_REFUSED,
    EXIT_SLOW_STOP,
    EXIT_USAGE,
    exit_code_for,
)
from octopii.cli.hash_seed import HashSeed, hold_signals, release_signals
from octopii.cli.http import HttpOption, InsecureViewsOption, http_server
from octopii.cli.log_output import LogFormatOption, OwnOutput, set_up_logging
from octopii.cli.offline import RenamedFromOption
from octopii.cli.restore import DISK_ERRORS, Restore
from octopii.cli.settings import parse_peers, parse_tls_clients, read_settings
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
from octopii.state_machine import StateMachine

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


TlsNodeNamesOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME,...", help="Names in the nodes' certificates of another CA; see docs/security.md."),
]
TlsClientsOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME=ROLE,...", help="Names in clients' certificates, each with read, write or admin."),
]
MembersOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT,...",
        envvar="OCTOPII_MEMBERS",
        help="All members, the same on every node; replaces --node-id, --peer and --initial-leader.",
    ),
]
DataDirOption = Annotated[
    str | None,
    typer.Option(metavar="DIR", help="Directory of the log and the snapshots.", show_default="octopii-ID"),
]
RestoreOption = Annotated[
    str | None,
    typer.Option(
        metavar="BACKUP", help="Begin a new cluster with a backup file or an archive; needs an empty directory."
    ),
]
ArchiveOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL|DIR", help="Back up continuously to s3://BUCKET/PREFIX or a directory; see docs/backups.md."
    ),
]
SkipEntryOption = Annotated[
    list[int] | None,
    typer.Option(metavar="INDEX", help="Skip this log entry when applying; see docs/halted-node.md."),
]
OnDivergenceOption = Annotated[
    Literal["halt", "resync"] | None,
    typer.Option(
        metavar="ACTION",
        help="halt or resync: what to do if this node's state differs from the majority; see docs/halted-node.md.",
        show_default="halt",
    ),
]
AcceptReplayOption = Annotated[
    bool, typer.Option("--accept-replay", help="Serve what changed code makes of the log; see docs/halted-node.md.")
]


# `early_seed.py` also parses the options for the data directory, the addresses and TLS.
def serve(
    members: MembersOption = None,
    node_id: Annotated[
        int | None, typer.Option(metavar="ID", min=1, help="Id of this node in the cluster.", show_default="1")
    ] = None,
    bind: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Address to listen on.", show_default="127.0.0.1:5001")
    ] = None,
    advertise: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Address that others use.", show_default="--bind")
    ] = None,
    peer: Annotated[
        list[str] | None, typer.Option(metavar="ID=HOST:PORT", help="Another initial member; repeat for each.")
    ] = None,
    data_dir: DataDirOption = None,
    state_machine: Annotated[str, typer.Option(metavar="MODULE:CLASS", help="The state machine.")] = DEFAULT_MACHINE,
    renamed_from: RenamedFromOption = "",
    http: HttpOption = None,
    insecure_views: InsecureViewsOption = False,
    initial_leader: Annotated[
        bool,
        typer.Option("--initial-leader", help="Bootstrap the cluster; if several nodes have it, the lowest id does."),
    ] = False,
    no_bootstrap: Annotated[
        bool, typer.Option("--no-bootstrap", help="Never create an empty cluster; wait for one, or for --restore.")
    ] = False,
    config: Annotated[Path | None, file_option("Settings file; options override it.", metavar="FILE.toml")] = None,
    restore: RestoreOption = None,
    skip_entry: SkipEntryOption = None,
    on_divergence: OnDivergenceOption = None,
    accept_replay: AcceptReplayOption = False,
    program: Annotated[
        str | None, typer.Option(metavar="NAME", help="Name of the program, in place of a hash; see docs/deploy.md.")
    ] = None,
    tls_ca: Annotated[Path | None, file_option("The cluster's CA.")] = None,
    tls_cert: Annotated[Path | None, file_option("This node's certificate.")] = None,
    tls_key: Annotated[Path | None, file_option("The certificate's key.")] = None,
    tls_node_names: TlsNodeNamesOption = None,
    tls_clients: TlsClientsOption = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="Listen beyond loopback without TLS.")] = False,
    log_format: LogFormatOption = "text",
    archive: ArchiveOption = None,
) -> None:
    """Run one node until SIGTERM or Ctrl-C.

    \b
    A cluster of one node:
      octopii serve --members 127.0.0.1:5001
    The first of three nodes; the others differ in --bind or their host name:
      octopii serve --bind 127.0.0.1:5001 \\
        --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003

    \b
    The node's name:
      - Its name is its entry in the member list: the one that equals
        --advertise, or else --bind, or else the one that has its host name. The
        node does not start if no entry or several entries match.
      - A node that listens on 0.0.0.0, [::] or * therefore needs --advertise,
        unless the list has its host name.
      - The host octopii-0 matches octopii-0.octopii.ns.svc:5001. Without --bind
        and --config, it then listens on that port of all IPv4 addresses. A list
        of a single loopback address needs no --bind either.
      - Names are compared as strings. They need not resolve yet when a node
        starts, and may have several IP addresses.

    \b
    The data directory:
      - The default is named after the node's position in the list. Set
        --data-dir if the order may change, because a node refuses the default
        directory of another listed node.
      - A node deletes only files that it has written, so other files there are
        safe. In every path, ~ stands for the home directory.

    \b
    Stopping:
      - A stopping node takes a snapshot. After stop_timeout, whose default is
        enough for a million records, it abandons the snapshot with a warning,
        and exits within 5 s, even if a command or the disk hangs.

    \b
    TLS files, in PEM or DER:
      - --tls-ca has the root certificate, only the issuing intermediate, or a
        bundle. If it has revocation lists, it needs one from each issuer.
      - --tls-cert has the certificate and its intermediates, in any order.
        Every certificate needs the usage clientAuth, and a node's also
        serverAuth. In cert-manager, write usages: [digital signature, server
        auth, client auth].
      - --tls-key has an RSA, elliptic-curve or Ed25519 key without a password,
        in PKCS #1, SEC 1 or PKCS #8. It may be the certificate's file. Other
        users must not be able to read it, and its group only if root owns it.
      - A node does not start with unusable files, or with the certificate of
        another node. A running node warns about such files, and keeps its
        earlier ones. A node without members, peers and --tls-node-names warns
        and starts, because its clients may still accept the certificate.

    \b
    Names in the certificates of another CA:
      - A certificate's names are its DNS names and IP addresses. Its common
        name counts only if it has no DNS name.
      - * stands for any text within one label. So *.example.com matches a
        certificate for one host as well as a wildcard certificate, but
        db.example.com does not match a wildcard certificate.
      - In --tls-clients, an exact name wins over a pattern, and after that the
        highest role wins. The name that matched is the client's principal.
      - With --tls-node-names, the names node-N and client-NAME, and a role in a
        certificate's subject, have no special meaning. A node reads both lists
        only when it starts.
      - A node's certificate must still cover its host in the member list. It
        also has the role admin, but cannot make calls over HTTP.
    """
    output = set_up_logging(log_format)
    settings = {
        "members": members,
        "node_id": node_id,
        "bind_addr": bind,
        "advertise_addr": advertise,
        "data_dir": data_dir,
        "is_initial_leader": True if initial_leader else None,
        "allow_bootstrap": False if no_bootstrap else None,
        "on_divergence": on_divergence,
        "accept_replay": True if accept_replay else None,
        "program": program,
        "archive": archive,
        "tls_ca_file": tls_ca,
        "tls_certificate_file": tls_cert,
        "tls_key_file": tls_key,
        "tls_node_names": tls_node_names or None,
        "insecure": True if insecure else None,
    }
    overrides: dict[str, Any] = {name: value for name, value in settings.items() if value is not None}
    with one_line_errors():
        if peer:
            overrides["peers"] = parse_peers(peer)
        if tls_clients:
            overrides["tls_clients"] = parse_tls_clients(tls_clients)
        chosen = read_settings(config, overrides)
        server_context(chosen)  # report bad TLS files before creating the data directory
        open_archive(chosen)
        seed = HashSeed()
        seed.match_node(chosen, config)
        new_node = partial(BlockingNode, chosen, skip_entries=frozenset(skip_entry or ()), renamed_from=renamed_from)
        replay = [f"--state-machine={state_machine}", *(f"--skip-entry={each}" for each in skip_entry or ())]
        replay += ["--accept-replay"] * chosen.accept_replay + [f"--renamed-from={renamed_from}"]
        restorer = None if restore is None else Restore(str(restore), seed.id_prefix, replay)
        _serve(
            new_node, state_machine, chosen, seed, output, restore=restorer, http=http, insecure_views=insecure_views
        )


def _serve(
    new_node: Callable[[StateMachine], BlockingNode],
    state_machine: str,
    config: Config,
    seed: HashSeed,
    output: OwnOutput,
    *,
    restore: Restore | None,
    http: str | None,
    insecure_views: bool,
) -> None:
    """Load the state machine, and run nodes with it until a signal comes."""
    stop = _StopSignal()
    if seed.has_listened:
        stop.install(config)
        release_signals()
    loaded = load_machine(state_machine)
    output.attach()  # its module may have set up logging
    output.include(type(loaded).__module__)
    if restore is not None:
        if restore.is_archive:  # its export has to end with this process
            stop.install(config)
        restore.prepare(config, stop.received)
    is_quiet = seed.has_listened  # it has said all that before its restart
    if not is_quiet:
        _report_missing_tls(NodeLogger(config.node_id, time.monotonic), config)
    while not stop.received:  # again if the cluster has taken back a node that it had removed
        node = new_node(loaded)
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
    server = http_server(node, http, insecure_views=insecure_views)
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
        with contextlib.suppress(ShuttingDown):  # `_watch` reports a node that has failed already
            node._thread.driver.local_client.keeps_order = False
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
        if restore is not None:
            restore.check_cluster(config, status["cluster_id"])
            restore.check_indexes(status["warnings"])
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
