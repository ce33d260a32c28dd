"""A cluster of `octopii serve` processes, which can be killed, paused and replaced, and whose disks can be filled."""

import asyncio
import os
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Collection
from itertools import pairwise
from pathlib import Path
from typing import Any

from tests.chaos.disks import SmallDisk, may_mount
from tests.chaos.network import Network
from tests.support.processes import ProcessCluster, Server

ROOT = Path(__file__).resolve().parents[2]

ELECTION_SECONDS = 0.5
"""Election timeout of the nodes, in seconds."""

FREQUENT_SNAPSHOTS = {"snapshot_every_entries": 2_000, "log_keep_entries": 500}
"""With these, a run of minutes has many snapshots, and followers that need one from the leader."""

SETTINGS: dict[str, Any] = {
    "election_timeout": ELECTION_SECONDS,
    "heartbeat_interval": 0.05,
    "reconnect_delay_max": 0.5,
    "disk_low_water_bytes": 8 << 20,
    "disk_reserve_bytes": 256 << 10,
    **FREQUENT_SNAPSHOTS,
    "compact_interval": 5.0,
}


PREPARED = """
import sys
import octopii.cli.serve, tests.chaos.machine
from octopii.cli import main
print("prepared", flush=True)
if sys.stdin.readline():  # empty at the end of the run
    main()
"""
"""A node's process that has imported everything, and waits for a line on stdin before it opens its data directory."""


class ChaosCluster(ProcessCluster):
    """Nodes as processes, by id. The id of a removed node is not used again."""

    start_seconds = 120.0  # several interpreters start at once, maybe on a busy host
    election_seconds = ELECTION_SECONDS

    def __init__(self, directory: Path, network: Network, size: int) -> None:
        super().__init__(directory, 0, state_machine="tests.chaos.machine:ChaosStateMachine", **SETTINGS)
        self.network = network
        self.size = size
        self.disks: dict[int, SmallDisk] = {}
        self.paused: set[int] = set()
        self._standby: dict[int, list[Server]] = {}
        self.next_id = 1
        self._founder = 1
        self._restore: Path | None = None
        self._mounts = may_mount(directory / "probe")

    def wipe(self, *node_ids: int) -> None:
        """Delete the data directories of stopped nodes."""
        for node_id in node_ids:
            shutil.rmtree(self._data(node_id), ignore_errors=True)

    def _data(self, node_id: int) -> Path:
        return self.disks[node_id].directory / "log" if node_id in self.disks else self.directory / f"node-{node_id}"

    async def save(self, path: Path) -> None:
        """Save a snapshot of the cluster to a file."""
        command = [sys.executable, "-m", "octopii", "snapshot", "save", "--cluster", ",".join(self.all_addresses)]
        done = await asyncio.to_thread(
            subprocess.run, [*command, str(path)], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr

    async def rebuild(self, saved: Path | None, pause: float) -> None:
        """Replace the cluster by a new one at the same addresses, empty or with a saved state."""
        self.kill()
        self.wipe(*self.addresses)
        self._founder = min(self.addresses)
        await self.start(*(node_id for node_id in self.addresses if node_id != self._founder))
        await asyncio.sleep(pause)
        self._restore = saved
        await self.start(self._founder)
        self._restore = None
        await self.all_joined()

    async def found(self) -> None:
        """Start the initial members, and wait until all have joined."""
        for _ in range(self.size):
            await self.place()
        await self.start()
        await self.all_joined()

    async def place(self) -> int:
        """Assign an id, an address and a directory to a new node.

        If mounting is allowed, every second node gets a small disk.
        """
        node_id = self.next_id
        self.next_id += 1
        await self.network.attach(node_id)
        self.addresses[node_id] = self.network.address(node_id)
        if self._mounts and node_id % 2 == 0:
            self.disks[node_id] = SmallDisk(self.directory / f"disk-{node_id}")
        return node_id

    def command(self, node_id: int) -> list[str]:
        """Return the command line of a node, with the addresses of its network."""
        command = super().command(node_id)
        command[command.index("--bind") + 1] = self.network.bind_address(node_id)
        command += ["--advertise", self.network.address(node_id), "--insecure"]
        command[command.index("--data-dir") + 1] = str(self._data(node_id))
        command = [word for word in command if word != "--initial-leader"]
        if node_id == self._founder:
            command += ["--initial-leader"] if self._restore is None else ["--restore", str(self._restore)]
        return self.network.prefix(node_id) + command

    def _spawn(self, node_id: int) -> Server:
        return self._spawn_command(node_id, self.command(node_id), subprocess.DEVNULL)

    def _spawn_command(self, node_id: int, command: list[str], stdin: int) -> Server:
        server = Server.from_command(command, self.log_path(node_id), cwd=ROOT)
        server.spawn(stdin=stdin)
        return server

    async def prepare(self, node_id: int) -> None:
        """Start a second process of a node, which waits before it opens the data directory."""
        command = self.command(node_id)
        command[command.index("-c") + 1] = PREPARED
        server = self._spawn_command(node_id, command, subprocess.PIPE)
        self._standby.setdefault(node_id, []).append(server)
        line = await asyncio.to_thread(server.read_line, "the process is prepared", self.start_seconds)
        assert line == "prepared\n", self.log_of(node_id)

    async def replace(self, node_id: int) -> None:
        """Kill a node, and let the prepared process continue at once."""
        self.kill(node_id)
        server = self.servers[node_id] = self._standby[node_id].pop()
        with self.processes[node_id].stdin as stdin:
            stdin.write(b"go\n")
        await asyncio.to_thread(server.wait_until_listening, self.start_seconds)

    def kill(self, *node_ids: int) -> None:
        """Kill nodes with SIGKILL, including paused ones. Without ids, kill all of them."""
        super().kill(*node_ids)
        if not node_ids:
            for standby in self._standby.values():
                for server in standby:
                    server.end(signal.SIGKILL)
            self._standby.clear()
        self.paused.difference_update(node_ids or tuple(self.paused))

    def pause(self, node_id: int) -> None:
        """Pause a node with SIGSTOP."""
        self.processes[node_id].send_signal(signal.SIGSTOP)
        self.paused.add(node_id)

    def resume(self) -> None:
        """Resume all paused nodes."""
        for node_id in self.paused:
            self.processes[node_id].send_signal(signal.SIGCONT)
        self.paused.clear()

    def forget(self, node_id: int) -> None:
        """Remove the process and the disk of a node that has left the cluster."""
        if node_id in self.processes:
            self.kill(node_id)
        del self.addresses[node_id]
        if node_id in self.disks:
            self.disks.pop(node_id).close()

    async def ended(self, node_id: int, seconds: float) -> int | None:
        """Wait until a node's process ends by itself. Returns its exit code, or None after `seconds`."""
        process = self.processes[node_id]
        try:
            code = await asyncio.get_running_loop().run_in_executor(None, process.wait, seconds)
        except subprocess.TimeoutExpired:
            return None
        self.kill(node_id)
        return code

    def dead(self) -> dict[int, int]:
        """Return the exit codes of processes that have ended by themselves."""
        codes = {node_id: process.poll() for node_id, process in self.processes.items()}
        return {node_id: code for node_id, code in codes.items() if code is not None}

    def cpu_seconds(self) -> float:
        """Return the CPU time of all nodes in seconds, including those that have ended."""
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        ticks = 0
        for process in self.processes.values():
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
        return ended.ru_utime + ended.ru_stime + ticks / os.sysconf("SC_CLK_TCK")

    async def close(self) -> None:
        """Stop all processes, and remove disks and network."""
        self.kill()
        for disk in self.disks.values():
            disk.close()
        await self.network.close()


def complaints(directory: Path, expected: Collection[str] = ()) -> list[str]:
    """Return lines of the log output in a directory that indicate a bug: tracebacks and failed assertions.

    A traceback does not count if the line before it has one of the `expected` texts.
    """
    found = []
    for path in sorted(directory.glob("*.log")):
        for before, line in pairwise(["", *path.read_text().splitlines()]):
            is_expected = any(text in before for text in expected)
            if ("Traceback" in line and not is_expected) or "AssertionError" in line:
                found.append(f"{path.stem}: {line[:200]}")
    return found
