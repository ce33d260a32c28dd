"""The cluster that is attacked: `octopii serve` with TLS, the default limits, and a limit on file descriptors."""

import asyncio
import contextlib
import re
import resource
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from octopii import Client
from octopii.wire.access import ClientRole
from tests.node.certificates import Certificates
from tests.node.cluster import TIMEOUT
from tests.support.processes import ProcessCluster

ROOT = Path(__file__).resolve().parents[2]

WAVE_SECONDS = 10.0
"""Seconds after which a lasting attack drops its connections and begins again."""

FEW_DESCRIPTORS = 1024
"""The usual limit of a process, which is too low for all connections of an attack."""

MANY_DESCRIPTORS = min(65_536, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
"""A limit under which a node's own settings decide how many connections it takes."""


class Target(ProcessCluster):
    """Nodes that cannot open more than `descriptors` files each."""

    def __init__(self, directory: Path, size: int, descriptors: int, **settings: object) -> None:
        super().__init__(directory, size)
        # A large cache would fill with the honest client's entries, and hide whether memory returns.
        self._settings = {"entry_cache_bytes": 1 << 18, **settings}
        self._descriptors = descriptors
        self._certificates = Certificates(directory / "certs")
        self._certificates.issue("node-9")
        self._certificates.issue("client-reader", role=ClientRole.READ)
        self._certificates.issue("client-writer", role=ClientRole.WRITE)
        self._honest = self._certificates.client("client-honest")

    def command(self, node_id: int) -> list[str]:
        """Return the command that starts a node."""
        certificate, key = self._certificates.issue(f"node-{node_id}")
        limited = ["sh", "-c", f'ulimit -n {self._descriptors} && exec "$@"', "sh", *super().command(node_id)]
        return [*limited, "--tls-ca", self._certificates.ca, "--tls-cert", certificate, "--tls-key", key]

    def client(self, *addresses: str, **options: Any) -> Client:
        """Return a new honest client, by default of all nodes."""
        return Client(addresses or self.all_addresses, timeout=TIMEOUT, **self._honest, **options)

    def memory(self, field: str) -> list[float]:
        """Return a size in the kernel's status of each node, in MiB."""
        texts = [Path(f"/proc/{process.pid}/status").read_text() for process in self.processes.values()]
        return [int(re.findall(rf"{field}:\s+(\d+)", text)[0]) / 1024 for text in texts]

    @contextlib.asynccontextmanager
    async def attacked(self, attack: str, *, leader: int, wave_seconds: float) -> AsyncIterator[asyncio.StreamReader]:
        """Run an attacker. Its output has a line for each wave."""
        addresses = sorted(self.all_addresses, key=lambda address: address != self.addresses[leader])
        command = [
            sys.executable,
            "-m",
            "tests.attacks.attacker",
            attack,
            str(wave_seconds),
            str(self._certificates.directory),
        ]
        attacker = await asyncio.create_subprocess_exec(*command, *addresses, stdout=asyncio.subprocess.PIPE, cwd=ROOT)
        assert attacker.stdout is not None
        try:
            yield attacker.stdout
            assert attacker.returncode is None, "the attacker has failed"
        finally:
            with contextlib.suppress(ProcessLookupError):
                attacker.kill()
            await attacker.communicate()


@contextlib.asynccontextmanager
async def running_target(directory: Path, *, size: int, descriptors: int, **settings: object) -> AsyncIterator[Target]:
    """Run a cluster with a value of 1 MB. No node may end by itself."""
    target = Target(directory, size, descriptors, **settings)
    try:
        await target.start()
        async with target.client() as client:
            await client.propose(b"SET large " + b"x" * 1_000_000)
        yield target
        for node_id, process in target.processes.items():
            assert process.poll() is None, target.log_of(node_id)
            assert "Traceback" not in target.log_of(node_id), target.log_of(node_id)
    finally:
        target.kill()


async def write_and_read(client: Client, number: int) -> None:
    """Do what an honest client does."""
    await client.propose(b"SET honest %d" % number)
    assert await client.query(b"GET honest") == b"%d" % number


async def keep_calling(client: Client, seconds: float) -> float:
    """Make one call after the other, and return the calls per second. None may fail."""
    start, calls = time.monotonic(), 0
    while time.monotonic() - start < seconds:
        await write_and_read(client, calls)
        calls += 2
    return calls / (time.monotonic() - start)
