"""Runs the real executable: single commands, and nodes that are started, stopped and killed."""

import contextlib
import logging
import os
import selectors
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from octopii import BlockingClient, NotApplied
from octopii.cli.app import app
from tests.node.cluster import free_addresses
from tests.readiness import NodeProcess, has_crashed_unnoticed, wait_until_ready
from tests.waiting import SlowStart, wait_long, wait_until

OCTOPII = Path(sys.executable).with_name("octopii")

TIMEOUT_SECONDS = 40.0


def octopii(
    *arguments: object, data: bytes | None = None, cwd: Path | None = None, environment: dict[str, str] | None = None
) -> "subprocess.CompletedProcess[bytes]":
    """Run a command and wait for it."""
    return subprocess.run(
        [OCTOPII, *map(str, arguments)],
        input=data,
        stdin=None if data is not None else subprocess.DEVNULL,
        capture_output=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
        cwd=cwd,
        env={**os.environ, **(environment or {})},
    )


def invoke(
    *arguments: object, data: bytes | None = None, cwd: Path | None = None, environment: dict[str, str] | None = None
) -> "subprocess.CompletedProcess[bytes]":
    """Run a command in this process, which saves the start of Python. Not for `serve`, which sets up its process."""
    words = [str(word) for word in arguments]
    logger = logging.getLogger("octopii")
    before = logger.handlers[:], logger.level, logger.propagate
    with contextlib.chdir(cwd or "."):
        ran = CliRunner().invoke(app, words, input=data, env=environment, catch_exceptions=False)
    logger.handlers[:], level, logger.propagate = before  # a handler of the command writes to a closed stream
    logger.setLevel(level)
    logging.disable(logging.NOTSET)  # `octopii sim` silences its process
    return subprocess.CompletedProcess(words, ran.exit_code, ran.stdout_bytes, ran.stderr_bytes)


def one_line(ran: "subprocess.CompletedProcess[bytes]") -> str:
    """Return the only line that a failed command prints on standard error. Standard output is empty."""
    assert ran.stdout == b"", ran.stdout
    lines = [line for line in ran.stderr.decode().splitlines() if line.startswith("octopii: ")]
    assert len(lines) == 1, ran.stderr
    assert b"Traceback" not in ran.stderr
    return lines[0]


def signal_another_thread(pid: int, number: int) -> None:
    """Signal a process so that its main thread sleeps on, as can happen when two signals come at the same time."""
    wait_until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("S"))
    os.kill(min(int(name) for name in os.listdir(f"/proc/{pid}/task") if int(name) != pid), number)


class Server:
    """One `octopii serve` process, whose log output goes to a file."""

    def __init__(
        self, arguments: Iterable[object], log: Path, *, cwd: Path | None = None, prefix: Iterable[str] = ()
    ) -> None:
        self._command = [*prefix, str(OCTOPII), "serve", *map(str, arguments)]
        self._log = log
        self._cwd = cwd
        self.process: subprocess.Popen[bytes] | None = None

    def add(self, *arguments: object) -> None:
        """Add arguments for all later starts."""
        self._command += map(str, arguments)

    def spawn(self) -> None:
        """Start the process, and wait for nothing."""
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=subprocess.PIPE, stderr=log, cwd=self._cwd)

    def start(self) -> str:
        """Start the process, and return the line that it prints when it listens."""
        self.spawn()
        return self.wait_until_listening()

    def wait_until_listening(self) -> str:
        """Return the line that the process prints when it listens. Fail at once if it exits instead."""
        assert self.process is not None
        assert self.process.stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(self.process.stdout, selectors.EVENT_READ)
            wait_long(
                lambda: selector.select(1.0), "the node listens", pause=0, detail=lambda: self.log, error=SlowStart
            )
        line = self.process.stdout.readline().decode()
        assert "listens on" in line, self.log
        return line

    @property
    def log(self) -> str:
        """Return its log output."""
        return self._log.read_text()

    def as_node(self, address: str) -> NodeProcess:
        """Return the started process in the form that `wait_until_ready` takes."""
        assert self.process is not None
        return NodeProcess(address, self.process, self._log.read_text)

    def end(self, number: int = signal.SIGTERM) -> int:
        """Send a signal, wait for the process, and return its exit status."""
        assert self.process is not None
        self.process.send_signal(number)
        code = self.process.wait(TIMEOUT_SECONDS)
        if self.process.stdout is not None:
            self.process.stdout.close()
        return code

    def wait_for_log(self, text: str) -> None:
        """Wait until its log output contains a text. Fail at once if the process has exited without it."""

        def is_logged() -> bool:
            assert self.process is not None
            code = self.process.poll()  # before the log is read, because the text may be its last line
            if text in self.log:
                return True
            assert code is None, f"the process has exited with status {code} without logging {text!r}:\n{self.log}"
            return False

        wait_until(is_logged, f"{text!r} is logged", TIMEOUT_SECONDS, pause=0.02, detail=lambda: self.log)

    def close(self) -> None:
        """Kill the process if it is running. Fail if it has crashed."""
        if self.process is not None:
            has_crashed = has_crashed_unnoticed(self.process)
            code = self.end(signal.SIGKILL)
            assert not has_crashed, f"the process has crashed with status {code}:\n{self.log}"


def close_all(servers: Iterable[Server]) -> None:
    """Kill all processes, even if one of them has crashed and so fails the test."""
    with contextlib.ExitStack() as closing:
        for server in servers:
            closing.callback(server.close)


class Servers:
    """A cluster of `octopii serve` processes in one directory. Most tests get it from the fixture `start_cluster`.

    Each node gets the arguments in `extra`, with its id in place of "{id}". If they turn on TLS, `tls` must have the
    TLS arguments of a client. With `has_member_list`, the nodes get `--members` instead of ids and peers. With
    `has_own_seeds`, each begins with a different hash seed, as on separate hosts, and has to restart to join.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        extra: tuple[object, ...] = (),
        cwd: Path | None = None,
        has_http: bool = False,
        has_member_list: bool = False,
        has_own_seeds: bool = False,
        tls: dict[str, Any] | None = None,
    ) -> None:
        self.directory = directory
        self.addresses = dict(enumerate(free_addresses(size), 1))
        self.http = dict(enumerate(free_addresses(size), 1)) if has_http else {}
        self.servers: dict[int, Server] = {}
        self._tls = tls or {}
        for node_id, address in self.addresses.items():
            arguments: list[object] = ["--bind", address, "--data-dir", directory / f"node-{node_id}"]
            arguments += ["--members", self.cluster] if has_member_list else self._id_and_peers(node_id)
            arguments += ["--http", self.http[node_id]] if has_http else []
            arguments += [str(one).replace("{id}", str(node_id)) for one in extra]
            prefix = ["env", "OCTOPII_RESTARTED=at-start", f"PYTHONHASHSEED={node_id}"] if has_own_seeds else []
            self.servers[node_id] = Server(arguments, directory / f"node-{node_id}.log", cwd=cwd, prefix=prefix)

    def _id_and_peers(self, node_id: int) -> list[object]:
        arguments: list[object] = ["--node-id", node_id]
        for peer, address in self.addresses.items():
            if peer != node_id:
                arguments += ["--peer", f"{peer}={address}"]
        return [*arguments, "--initial-leader"] if node_id == 1 else arguments

    @property
    def urls(self) -> dict[int, str]:
        """Return the URL of the HTTP server of each node."""
        scheme = "https" if self._tls else "http"
        return {node_id: f"{scheme}://{address}" for node_id, address in self.http.items()}

    @property
    def cluster(self) -> str:
        """Return the addresses for `--cluster`."""
        return ",".join(self.addresses.values())

    def start(self) -> None:
        """Start all nodes, and wait until they are ready."""
        for server in self.servers.values():
            server.spawn()
        for server in self.servers.values():
            server.wait_until_listening()
        self.wait_until_all_ready()

    def wait_until_all_ready(self) -> None:
        """Wait until all nodes are ready."""
        wait_until_ready(self._nodes(), **self._tls)

    def _nodes(self) -> list[NodeProcess]:
        return [server.as_node(self.addresses[node_id]) for node_id, server in self.servers.items()]

    def _assert_running(self) -> None:
        for node in self._nodes():
            node.assert_running()

    def agree(self) -> None:
        """Wait until every node has applied what the leader has committed."""
        self._assert_running()
        with BlockingClient(self.cluster, timeout=TIMEOUT_SECONDS, **self._tls) as client:
            index = client.read_index()

            def has_applied(node_id: int) -> bool:
                self._assert_running()
                with contextlib.suppress(NotApplied):  # the node in use is not connected to it yet
                    return bool(client.node_status(node_id=node_id)["applied_index"] >= index)
                return False

            for node_id, server in self.servers.items():
                wait_until(
                    lambda node_id=node_id: has_applied(node_id),
                    f"node {node_id} applies entry {index}",
                    TIMEOUT_SECONDS,
                    pause=0.02,
                    detail=lambda server=server: server.log,
                )

    def close(self) -> None:
        """Kill all processes."""
        close_all(self.servers.values())


@contextlib.contextmanager
def running_cluster(directory: Path, size: int = 3, **options: Any) -> Iterator[Servers]:
    """Start `Servers`, yield them when all are ready, and kill them at the end of the block."""
    directory.mkdir(exist_ok=True)
    with contextlib.closing(Servers(directory, size, **options)) as servers:
        servers.start()
        yield servers


class WorkerProcess(Server):
    """One `octopii worker` process. All its output goes to the file."""

    def __init__(self, arguments: Iterable[object], log: Path, *, cwd: Path, prefix: Iterable[str] = ()) -> None:
        super().__init__((), log, cwd=cwd)
        self._command = [*prefix, str(OCTOPII), "worker", *map(str, arguments)]

    def start(self) -> str:
        """Start the process without waiting for it."""
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log, cwd=self._cwd)
        return ""
