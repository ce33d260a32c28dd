"""A network of Linux network namespaces, one per node, connected by a bridge. It needs root and `ip`.

To cut one direction of a link, the sender gets a wrong entry in its neighbour table. Its packets then go to an Ethernet
address that does not exist, without any error, as with a broken cable. `tc netem` adds delay and loss, if the kernel
supports it.
"""

import asyncio
import contextlib
import os
import shutil
import subprocess
from pathlib import Path

PORT = 5001
MOST_NODES = 253
"""Number of addresses in a /24 without the bridge's own. With one replaced member per minute, they last four hours."""

BRIDGE_HOST = 254
NOBODY = "02:00:00:00:de:ad"
_DIRECTORY = Path("/run/netns")
_PREFIX = "octopii-chaos-"


def _run(*command: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)


def must(*command: str) -> str:
    """Run a command, and return its output. Raises `OSError` if it fails."""
    done = _run(*command)
    if done.returncode:
        raise OSError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


def available() -> bool:
    """Whether this process may create network namespaces and a bridge."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        return False
    probe, bridge = f"{_PREFIX}{os.getpid()}-probe", f"opb{os.getpid() % 100_000}"
    try:
        ready = _run("ip", "netns", "add", probe).returncode == 0
        return ready and _run("ip", "link", "add", bridge, "type", "bridge").returncode == 0
    finally:
        _run("ip", "link", "del", bridge)
        _run("ip", "netns", "del", probe)


def remove_leftovers() -> None:
    """Remove what earlier runs left behind after a SIGKILL."""
    for name in os.listdir(_DIRECTORY) if _DIRECTORY.exists() else []:
        owner = name.removeprefix(_PREFIX).partition("-")[0]
        if name.startswith(_PREFIX) and owner.isdigit() and not Path(f"/proc/{owner}").exists():
            _run("ip", "netns", "del", name)
            _run("ip", "link", "del", _bridge_name(int(owner)))


def _bridge_name(pid: int) -> str:
    return f"opc{pid % 1_000_000}"


class NamespaceNetwork:
    """Nodes in network namespaces on a bridge. The clients reach them from outside over the bridge."""

    name = "network namespaces"
    can_strand = False

    def __init__(self) -> None:
        """Create the bridge. Raises `OSError`."""
        pid = os.getpid()
        self._bridge = _bridge_name(pid)
        self._subnet = f"10.{100 + pid // 250 % 100}.{pid % 250}"  # a private range for each run
        self._namespaces: dict[int, str] = {}
        self._cuts: set[tuple[int, int]] = set()
        self._slowed: set[int] = set()
        must("ip", "link", "add", self._bridge, "type", "bridge")
        try:
            must("ip", "addr", "add", f"{self._ip(BRIDGE_HOST)}/24", "dev", self._bridge)
            must("ip", "link", "set", self._bridge, "up")
            netem = _run("tc", "qdisc", "add", "dev", self._bridge, "root", "netem", "delay", "1ms")
            self.can_slow = netem.returncode == 0
            if self.can_slow:
                must("tc", "qdisc", "del", "dev", self._bridge, "root")
        except BaseException:
            _run("ip", "link", "del", self._bridge)
            raise

    def _ip(self, node_id: int) -> str:
        return f"{self._subnet}.{node_id}"

    def _port(self, node_id: int) -> str:
        return f"{self._bridge}n{node_id}"

    async def attach(self, node_id: int) -> None:
        if node_id > MOST_NODES:
            raise OSError(f"no address left for node {node_id}; run with fewer minutes")
        namespace, outside = f"{_PREFIX}{os.getpid()}-{node_id}", self._port(node_id)
        must("ip", "netns", "add", namespace)
        self._namespaces[node_id] = namespace
        must("ip", "link", "add", outside, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        must("ip", "link", "set", outside, "master", self._bridge, "up")
        must("ip", "-n", namespace, "addr", "add", f"{self._ip(node_id)}/24", "dev", "eth0")
        must("ip", "-n", namespace, "link", "set", "eth0", "up")
        must("ip", "-n", namespace, "link", "set", "lo", "up")

    def bind_address(self, node_id: int) -> str:
        return self.address(node_id)

    def address(self, node_id: int) -> str:
        return f"{self._ip(node_id)}:{PORT}"

    def prefix(self, node_id: int) -> list[str]:
        return ["ip", "netns", "exec", self._namespaces[node_id]]

    async def cut(self, source: int, target: int) -> None:
        self._cuts.add((source, target))
        entry = ["ip", "-n", self._namespaces[source], "neigh", "replace", self._ip(target), "lladdr", NOBODY]
        await asyncio.to_thread(must, *entry, "dev", "eth0", "nud", "permanent")

    async def slow(self, node_id: int, *, delay: float, loss: float) -> None:
        self._slowed.add(node_id)
        rules = ["netem", "delay", f"{delay * 1e3:.0f}ms", f"{delay * 5e2:.0f}ms", "loss", f"{loss * 100:.1f}%"]
        await asyncio.to_thread(
            must, "tc", "-n", self._namespaces[node_id], "qdisc", "replace", "dev", "eth0", "root", *rules
        )

    async def slow_link(self, node_id: int, delay: float) -> None:
        raise OSError("network namespaces can only delay everything that a node sends")

    def strand(self, node_id: int) -> None:
        raise OSError("network namespaces cannot hold back data, as the kernel controls retransmissions")

    def deliver(self, node_id: int) -> None:
        """Do nothing, because no data is held back here."""

    async def heal(self) -> None:
        for source, target in self._cuts:
            entry = ["ip", "-n", self._namespaces[source], "neigh", "del", self._ip(target), "dev", "eth0"]
            await asyncio.to_thread(must, *entry)
        for node_id in self._slowed:
            await asyncio.to_thread(must, "tc", "-n", self._namespaces[node_id], "qdisc", "del", "dev", "eth0", "root")
        self._cuts.clear()
        self._slowed.clear()

    async def close(self) -> None:
        with contextlib.suppress(OSError):
            for node_id, namespace in self._namespaces.items():
                # Connections of a killed node can keep its namespace for minutes, and the next run needs this name.
                _run("ip", "link", "del", self._port(node_id))
                _run("ip", "netns", "del", namespace)
        _run("ip", "link", "del", self._bridge)
