"""A cluster of `octopii serve` processes, and customers who place orders all the time."""

import asyncio
import contextlib
import importlib.util
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from octopii.client.client import Client
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.errors import NotApplied, OctopiiError, OutcomeUnknown

STATUS_INTERVAL = 0.2
"""Seconds between two status requests to a node."""

STATUS_TIMEOUT = 1.0
"""Seconds until a status request has failed."""

SHUTDOWN_TIMEOUT = 15.0
"""Seconds until a node that does not stop is killed."""

IN_FLIGHT = 8
"""Orders that one customer has in flight."""

HTTP_PACKAGES = ("starlette", "httptools", "prometheus_client")
"""What octopii[http] installs."""

SETTINGS = """\
# Trims the log early, so that a node that was down for seconds needs a snapshot.
snapshot_every_entries = 200
log_keep_entries = 50
"""

_STATUS_CLIENT_LIMITS = ClientLimits(
    connection=ConnectionSettings(follow_leader=False, reconnect_delay_max=0.2, avoid_seconds=0.1)
)


def free_addresses(count: int) -> list[str]:
    """Return distinct loopback addresses with ports that are free at the moment."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for one in sockets:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            one.bind(("127.0.0.1", 0))
        return [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]


class DemoNode:
    """An `octopii serve` process and its last known status."""

    def __init__(
        self, node_id: int, address: str, *, command: list[str], environment: dict[str, str], log_file: Path
    ) -> None:
        self.id = node_id
        self._log_file = log_file
        self.address = address
        self.command = command
        self._environment = environment
        self._process: asyncio.subprocess.Process | None = None
        self._reading: asyncio.Task[None] | None = None
        self._client: Client | None = None
        self.last_lines: list[str] = []
        self.status: dict[str, Any] = {}
        self.is_responding = False

    @property
    def process_id(self) -> int:
        """Id of the process; 0 if it was never started."""
        return self._process.pid if self._process is not None else 0

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.returncode is None

    async def start(self, on_log_line: Callable[[int, str], None]) -> None:
        """Start the process; `on_log_line` gets the messages of its log output."""
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "octopii",
            *self.command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            env=self._environment,
            cwd=self._log_file.parent,  # a module in the user's directory must not replace one of the demo
            start_new_session=True,  # Ctrl-C must reach only the demo, which then stops its nodes
        )
        self._reading = asyncio.create_task(self._read(self._process, on_log_line))

    async def _read(self, process: asyncio.subprocess.Process, on_log_line: Callable[[int, str], None]) -> None:
        assert process.stderr is not None
        with self._log_file.open("a", encoding="utf-8") as log:
            async for line in process.stderr:
                text = line.decode(errors="replace").rstrip()
                print(text, file=log, flush=True)
                with contextlib.suppress(ValueError):  # the error of a node that cannot start is no JSON log record
                    text = str(json.loads(text)["message"])
                    on_log_line(self.id, text)
                self.last_lines = [*self.last_lines[-9:], text]

    async def update_status(self) -> None:
        """Update the node's status."""
        if self._client is None:
            self._client = Client([self.address], timeout=STATUS_TIMEOUT, limits=_STATUS_CLIENT_LIMITS)
        try:
            self.status = await self._client.node_status()
            self.is_responding = True
        except OctopiiError:
            self.is_responding = False

    async def query(self, query: bytes) -> bytes:
        """Query this node's own replica."""
        assert self._client is not None
        return await self._client.query(query, consistency="stale", timeout=20.0)

    async def kill(self, number: int = signal.SIGKILL) -> None:
        """Send a signal and wait for the end of the process; kill it if it does not end in time."""
        process = self._process
        if process is None:
            return
        self.is_responding = False
        if process.returncode is None:
            process.send_signal(number)
            try:
                await asyncio.wait_for(process.wait(), SHUTDOWN_TIMEOUT)
            except TimeoutError:
                process.kill()
                await process.wait()
        if self._reading is not None:
            await self._reading

    async def close(self) -> None:
        """Kill the process and close the connection."""
        await self.kill()
        if self._client is not None:
            await self._client.close()
            self._client = None


class DemoCluster:
    """Three nodes on loopback, with their data in one directory."""

    def __init__(
        self,
        directory: Path,
        *,
        state_machine: str,
        program_directory: Path,
        on_log_line: Callable[[int, str], None],
        has_status_page: bool,
    ) -> None:
        """With `has_status_page`, each node serves one, if octopii[http] is installed."""
        self._on_log_line = on_log_line
        directory = directory.absolute()
        free = free_addresses(6)  # in one call, because a second call could return the same ports
        addresses = dict(enumerate(free[:3], 1))
        config = directory / "settings.toml"
        config.write_text(SETTINGS, encoding="utf-8")
        inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        path = os.pathsep.join(map(os.path.abspath, [str(program_directory), *inherited]))
        environment = {**os.environ, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1"}
        has_status_page = has_status_page and all(map(importlib.util.find_spec, HTTP_PACKAGES))
        pages = free[3:] if has_status_page else []
        self.status_pages: list[str] = [f"http://{page}/" for page in pages]
        self.nodes: dict[int, DemoNode] = {}
        for node_id, address in addresses.items():
            command = ["serve", "--members", ",".join(addresses.values()), "--bind", address]
            command += [
                "--data-dir",
                str(directory / f"node-{node_id}"),
                "--state-machine",
                state_machine,
                "--config",
                str(config),
            ]
            command += ["--log-format", "json"]
            command += ["--http", pages[node_id - 1]] if pages else []
            log_file = directory / f"node-{node_id}.log"
            self.nodes[node_id] = DemoNode(
                node_id, address, command=command, environment=environment, log_file=log_file
            )

    @property
    def addresses(self) -> list[str]:
        """Addresses of the nodes."""
        return [node.address for node in self.nodes.values()]

    async def start(self, node_id: int) -> None:
        """Start or restart a node."""
        await self.nodes[node_id].start(self._on_log_line)

    async def update_status(self) -> None:
        """Update the status of all nodes."""
        await asyncio.gather(*(node.update_status() for node in self.nodes.values() if node.is_running))

    @property
    def leader(self) -> DemoNode | None:
        """The node that leads in the newest term, or None."""
        leading = [n for n in self.nodes.values() if n.is_running and n.is_responding and n.status["role"] == "leader"]
        return max(leading, key=lambda node: int(node.status["term"]), default=None)

    async def close(self) -> None:
        """Kill all processes."""
        await asyncio.gather(*(node.close() for node in self.nodes.values()))


class Customer:
    """Places numbered orders, a few at a time, and records the outcome of each."""

    def __init__(
        self, name: str, addresses: list[str], order: Callable[[str, int], bytes], *, pause: float = 0.0
    ) -> None:
        """`pause`: seconds between an order and the next."""
        self.name = name
        self._pause = pause
        self._client = Client(addresses, timeout=20.0)
        self._order = order
        self._next = 0
        self.acknowledged: set[int] = set()
        self.unknown: set[int] = set()
        self.retried = 0
        self.last_acknowledged = 0.0
        self._stopping = False

    async def run(self) -> None:
        """Place orders until `stop`."""
        await asyncio.gather(*(self._place_orders() for _ in range(IN_FLIGHT)))

    async def _place_orders(self) -> None:
        while not self._stopping:
            number, self._next = self._next, self._next + 1
            await self._place(number)
            await asyncio.sleep(self._pause)

    async def _place(self, number: int) -> None:
        while True:
            try:
                await self._client.propose(self._order(self.name, number))
            except NotApplied:
                self.retried += 1  # certainly not applied, so the same order can be placed again
                await asyncio.sleep(0.01)
                continue
            except OutcomeUnknown:
                self.unknown.add(number)
                return
            self.acknowledged.add(number)
            self.last_acknowledged = time.monotonic()
            return

    def stop(self) -> None:
        """Finish the orders in flight and place no more."""
        self._stopping = True

    async def close(self) -> None:
        """Close the client."""
        await self._client.close()
