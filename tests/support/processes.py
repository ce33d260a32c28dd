"""Nodes and workers as real processes, which tests start, stop and kill.

`Server` is one process. `Servers` is a cluster for blocking tests, whose nodes keep their command lines and have the
default timeouts. `ProcessCluster` is a cluster for asyncio tests, with short timeouts and a new command line per start.
"""

import asyncio
import contextlib
import json
import selectors
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

from octopii import BlockingClient, Client, NotApplied, OutcomeUnknown
from octopii.testing.cluster import FAST_SETTINGS
from tests.node.cluster import TIMEOUT, free_addresses
from tests.support.readiness import NodeProcess, has_crashed_unnoticed, wait_until_ready
from tests.support.waiting import SlowStart, eventually, wait_until

OCTOPII = Path(sys.executable).with_name("octopii")

TIMEOUT_SECONDS = 40.0

START_SECONDS = 90.0
"""Within this time after its start a node listens, even on a busy host."""


class Server:
    """One `octopii serve` process, whose log output goes to a file."""

    def __init__(
        self, arguments: Iterable[object], log: Path, *, cwd: Path | None = None, prefix: Iterable[str] = ()
    ) -> None:
        self._command = [*prefix, str(OCTOPII), "serve", *map(str, arguments)]
        self._log = log
        self._cwd = cwd
        self.process: subprocess.Popen[bytes] | None = None

    @staticmethod
    def from_command(command: Iterable[str], log: Path, *, cwd: Path) -> "Server":
        """Return a server that is started with this whole command line."""
        server = Server((), log, cwd=cwd)
        server._command = list(command)
        return server

    def add(self, *arguments: object) -> None:
        """Add arguments for all later starts."""
        self._command += map(str, arguments)

    def with_arguments(self, *arguments: object) -> "Server":
        """Return a server for the same node with further arguments. It is not started."""
        return Server.from_command([*self._command, *map(str, arguments)], self._log, cwd=self._cwd)

    def spawn(self, *, stdin: int | None = None, stdout: int = subprocess.PIPE) -> None:
        """Start the process, and wait for nothing."""
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdin=stdin, stdout=stdout, stderr=log, cwd=self._cwd)

    def start(self) -> str:
        """Start the process, and return the line that it prints when it listens."""
        self.spawn()
        return self.wait_until_listening()

    def read_line(self, what: str, seconds: float) -> str:
        """Wait for the next line of standard output, which means `what`. It is empty if the process has exited."""
        assert self.process is not None
        output = self.process.stdout
        assert output is not None
        with selectors.DefaultSelector() as selector:
            selector.register(output, selectors.EVENT_READ)

            def has_line_or_ended() -> bool:
                return bool(selector.select(1.0)) or output.closed  # another thread may kill the process

            wait_until(has_line_or_ended, what, seconds, pause=0, detail=lambda: self.log, error=SlowStart)
        return "" if output.closed else output.readline().decode()

    def wait_until_listening(self, seconds: float = START_SECONDS) -> str:
        """Return the line that the process prints when it listens. Fail at once if it exits instead."""
        line = self.read_line("the node listens", seconds)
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
        return self.wait_for_exit()

    def wait_for_exit(self, seconds: float = TIMEOUT_SECONDS) -> int:
        """Wait for the process, close its pipes, and return its exit status."""
        assert self.process is not None
        code = self.process.wait(seconds)
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()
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


def _id_and_peers(node_id: int, addresses: dict[int, str]) -> list[str]:
    """Return the arguments that make a node a member of a cluster, which node 1 bootstraps."""
    arguments = ["--node-id", str(node_id)]
    for peer, address in addresses.items():
        if peer != node_id:
            arguments += ["--peer", f"{peer}={address}"]
    return [*arguments, "--initial-leader"] if node_id == 1 else arguments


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
        prefix: Sequence[str] = (),
    ) -> None:
        self.directory = directory
        self.addresses = dict(enumerate(free_addresses(size), 1))
        self.http = dict(enumerate(free_addresses(size), 1)) if has_http else {}
        self.servers: dict[int, Server] = {}
        self._tls = tls or {}
        for node_id, address in self.addresses.items():
            arguments: list[object] = ["--bind", address, "--data-dir", directory / f"node-{node_id}"]
            arguments += ["--members", self.cluster] if has_member_list else _id_and_peers(node_id, self.addresses)
            arguments += ["--http", self.http[node_id]] if has_http else []
            arguments += [str(one).replace("{id}", str(node_id)) for one in extra]
            seed = ["env", "OCTOPII_RESTARTED=at-start", f"PYTHONHASHSEED={node_id}"] if has_own_seeds else []
            log = directory / f"node-{node_id}.log"
            self.servers[node_id] = Server(arguments, log, cwd=cwd, prefix=[*prefix, *seed])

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


def toml(settings: dict[str, Any]) -> str:
    """Return settings as TOML. Strings, numbers and booleans are the same as in JSON."""
    return "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())


class ProcessCluster:
    """Nodes by id, each a process. All are killed at the end."""

    start_seconds = TIMEOUT
    """Within this time after its start a node listens."""

    def __init__(self, directory: Path, size: int = 3, *, state_machine: str = "", **settings: Any) -> None:
        self.directory = directory
        self.addresses = dict(enumerate(free_addresses(size), 1))
        self._state_machine = state_machine or "octopii.machines:KvStateMachine"
        self._settings = FAST_SETTINGS | settings
        self.servers: dict[int, Server] = {}
        """The nodes that were started, until `kill` or `end` removes them."""

    @property
    def processes(self) -> Mapping[int, subprocess.Popen[bytes]]:
        """Return the process of each of the `servers`."""
        return MappingProxyType({node_id: server.process for node_id, server in self.servers.items()})

    @property
    def all_addresses(self) -> list[str]:
        """Return the addresses of all nodes."""
        return list(self.addresses.values())

    def log_path(self, node_id: int) -> Path:
        """Return the file with the log output of all processes of a node."""
        return self.directory / f"node-{node_id}.log"

    def log_of(self, node_id: int) -> str:
        """Return the log output of a node."""
        return self.log_path(node_id).read_text()

    async def start(self, *node_ids: int) -> None:
        """Start some nodes, or all, and wait until they listen."""
        chosen = node_ids or tuple(self.addresses)
        for node_id in chosen:
            self.servers[node_id] = self._spawn(node_id)
        for node_id in chosen:
            await asyncio.to_thread(self.servers[node_id].wait_until_listening, self.start_seconds)

    def command(self, node_id: int) -> list[str]:
        """Return the command that starts a node."""
        settings = self.directory / f"node-{node_id}.toml"
        settings.write_text(toml(self._settings))
        command = [sys.executable, "-c", "from octopii.cli import main; main()", "serve", "--config", str(settings)]
        command += ["--bind", self.addresses[node_id], "--state-machine", self._state_machine]
        command += ["--data-dir", str(self.directory / f"node-{node_id}")]
        return command + _id_and_peers(node_id, self.addresses)

    def _spawn(self, node_id: int) -> Server:
        server = Server.from_command(self.command(node_id), self.log_path(node_id), cwd=self.directory)
        server.spawn()
        return server

    def kill(self, *node_ids: int) -> None:
        """Kill some nodes, or all, with SIGKILL."""
        for node_id in node_ids or tuple(self.servers):
            self.servers.pop(node_id).end(signal.SIGKILL)

    async def end(self, *node_ids: int) -> None:
        """Shut down some nodes, or all, and check that they exit."""
        chosen = node_ids or tuple(self.servers)
        for node_id in chosen:
            self.processes[node_id].terminate()
        for node_id in chosen:
            assert await asyncio.to_thread(self.servers[node_id].wait_for_exit, TIMEOUT) == 0, self.log_of(node_id)
            del self.servers[node_id]

    def node(self, node_id: int) -> NodeProcess:
        """Return a started node in the form that `wait_until_ready` takes."""
        return self.servers[node_id].as_node(self.addresses[node_id])

    async def all_joined(self) -> None:
        """Wait until all nodes are ready. From then on, any majority can elect a leader."""
        await asyncio.to_thread(wait_until_ready, [self.node(node_id) for node_id in self.addresses])

    async def leader(self, client: Client) -> int:
        """Return the id of the leader, according to the running nodes."""
        found: list[int] = []

        async def there() -> bool:
            leader = int((await client.node_status(timeout=1.0))["leader"])
            found[:] = [leader] if leader in self.processes else []
            return bool(found)

        await eventually(there, "a leader")
        return found[0]

    async def ask_each(self, command: bytes, consistency: Any = "linearizable") -> dict[int, bytes]:
        """Send the same query to each running node, with a client that knows no other."""
        results = {}
        for node_id in self.processes:
            async with Client([self.addresses[node_id]]) as client:
                results[node_id] = await client.query(command, consistency=consistency, timeout=TIMEOUT)
        return results


@contextlib.asynccontextmanager
async def running_processes(directory: Path, size: int = 3, **settings: Any) -> AsyncIterator[ProcessCluster]:
    """Run a cluster of processes that are all ready, and kill all of them at the end."""
    cluster = ProcessCluster(directory, size, **settings)
    try:
        await cluster.start()
        await cluster.all_joined()
        yield cluster
    finally:
        close_all(cluster.servers.values())


async def retried(client: Client, command: bytes) -> bytes:
    """Propose a command until it was certainly applied. It may be applied twice."""
    results: list[bytes] = []

    async def done() -> bool:
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            results.append(await client.propose(command, timeout=5.0))
        return bool(results)

    await eventually(done, f"{command!r} is applied")
    return results[0]
