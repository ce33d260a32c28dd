"""Clusters of `octopii serve` processes, for tests that need processes, such as `kill -9`."""

import asyncio
import contextlib
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

from octopii import Client, NotApplied, OutcomeUnknown
from octopii.testing.cluster import FAST_SETTINGS
from tests.node.cluster import TIMEOUT, free_addresses
from tests.readiness import NodeProcess, has_crashed_unnoticed, wait_until_ready
from tests.waiting import SlowStart, eventually, until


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
        self.processes: dict[int, subprocess.Popen[str]] = {}

    @property
    def all_addresses(self) -> list[str]:
        """Return the addresses of all nodes."""
        return list(self.addresses.values())

    def log_of(self, node_id: int) -> str:
        """Return the log output of a node."""
        return (self.directory / f"node-{node_id}.log").read_text()

    async def start(self, *node_ids: int) -> None:
        """Start some nodes, or all, and wait until they listen."""
        chosen = node_ids or tuple(self.addresses)
        for node_id in chosen:
            self._spawn(node_id)
        loop = asyncio.get_running_loop()
        for node_id in chosen:
            output = self.processes[node_id].stdout
            assert output is not None
            line = loop.run_in_executor(None, output.readline)
            await until(
                line.done,
                f"node {node_id} listens",
                self.start_seconds,
                detail=partial(self.log_of, node_id),
                error=SlowStart,
            )
            assert "listens on" in line.result(), self.log_of(node_id)

    def command(self, node_id: int) -> list[str]:
        """Return the command that starts a node."""
        settings = self.directory / f"node-{node_id}.toml"
        settings.write_text(toml(self._settings))
        command = [sys.executable, "-c", "from octopii.cli import main; main()", "serve", "--config", str(settings)]
        command += [
            "--node-id",
            str(node_id),
            "--bind",
            self.addresses[node_id],
            "--state-machine",
            self._state_machine,
        ]
        command += ["--data-dir", str(self.directory / f"node-{node_id}")]
        for peer, address in self.addresses.items():
            if peer != node_id:
                command += ["--peer", f"{peer}={address}"]
        if node_id == 1:
            command.append("--initial-leader")
        return command

    def _spawn(self, node_id: int) -> None:
        command = self.command(node_id)
        with (self.directory / f"node-{node_id}.log").open("a") as log:
            self.processes[node_id] = subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=log, text=True, cwd=self.directory
            )

    def kill(self, *node_ids: int) -> None:
        """Kill some nodes, or all, with SIGKILL."""
        for node_id in node_ids or tuple(self.processes):
            process = self.processes.pop(node_id)
            process.kill()
            process.wait(TIMEOUT)
            if process.stdout is not None:
                process.stdout.close()

    async def end(self, *node_ids: int) -> None:
        """Shut down some nodes, or all, and check that they exit."""
        chosen = node_ids or tuple(self.processes)
        for node_id in chosen:
            self.processes[node_id].terminate()
        loop = asyncio.get_running_loop()
        for node_id in chosen:
            process = self.processes[node_id]
            assert await loop.run_in_executor(None, process.wait, TIMEOUT) == 0, self.log_of(node_id)
            del self.processes[node_id]
            if process.stdout is not None:
                process.stdout.close()

    def node(self, node_id: int) -> NodeProcess:
        """Return a started node in the form that `wait_until_ready` takes."""
        return NodeProcess(self.addresses[node_id], self.processes[node_id], partial(self.log_of, node_id))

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
        crashed = [node_id for node_id, process in cluster.processes.items() if has_crashed_unnoticed(process)]
        cluster.kill()
        assert not crashed, f"node {crashed[0]} has crashed:\n{cluster.log_of(crashed[0])}"


async def retried(client: Client, command: bytes) -> bytes:
    """Propose a command until it was certainly applied. It may be applied twice."""
    results: list[bytes] = []

    async def done() -> bool:
        with contextlib.suppress(NotApplied, OutcomeUnknown):
            results.append(await client.propose(command, timeout=5.0))
        return bool(results)

    await eventually(done, f"{command!r} is applied")
    return results[0]
