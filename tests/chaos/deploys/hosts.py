"""Three `octopii serve` processes with one archive, each of which runs the release that is installed on its host."""

import asyncio
import subprocess
import sys
from itertools import cycle, islice
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from tests.chaos.cluster import SETTINGS
from tests.chaos.deploys import shop
from tests.chaos.nemesis import RECOVERY_SECONDS, info_of
from tests.sql.tables.new_scripts import KINDS, numbered
from tests.support.processes import ProcessCluster, Server, toml
from tests.support.waiting import eventually

MAX_COMMAND_BYTES = 16 << 10
"""Small, so that a transaction of a few times this size sends its statements ahead."""

QUICK_SETTLING = "import octopii.replica.archiving.uploader as u; u.SETTLE_SECONDS = 2.0; u.RECENT_SECONDS = 10.0"
"""The restarts of a run look like a crash loop, after which the archive would wait many minutes with its snapshot."""

OCTOPII = [sys.executable, "-c", f"{QUICK_SETTLING}; from octopii.cli import main; main()"]


class Release(NamedTuple):
    """A version of `shop.py`. A release cannot load the state of a release with a higher `snapshot_version`.

    The same goes for more `scripts`, which only a class with tables gets.
    """

    number: int = 0
    snapshot_version: int = 1
    scripts: int = 0

    def __str__(self) -> str:
        scripts = f" ({self.scripts} new scripts)" if self.scripts else ""
        return f"release {self.number}{scripts}" + " with the migration" * (self.snapshot_version > 1)

    def install(self, directory: Path, program: ModuleType = shop) -> Path:
        """Write the source below a directory, and return the directory of this release."""
        source = Path(program.__file__).read_text(encoding="utf-8")
        source = source.replace("\nRELEASE = 0\n", f"\nRELEASE = {self.number}\n")
        source = source.replace("\nSNAPSHOT_VERSION = 1\n", f"\nSNAPSHOT_VERSION = {self.snapshot_version}\n")
        if self.scripts:
            schema = f"(TABLES, *{numbered(islice(cycle(KINDS), self.scripts))!r})"
            source = source.replace("(TABLES, NEW_COLUMN)[:SNAPSHOT_VERSION]", schema)
        home = directory / f"release-{self.number}-{self.snapshot_version}-{self.scripts}"
        if not home.exists():
            home.mkdir()
            (home / "shop.py").write_text(source, encoding="utf-8")
        return home


class Hosts(ProcessCluster):
    """The nodes of one cluster. `options` are further options of `octopii serve`."""

    def __init__(self, directory: Path, release: Release, *options: str, size: int = 3) -> None:
        directory.mkdir()
        settings = SETTINGS | {"snapshot_every_entries": 500, "log_keep_entries": 200}
        super().__init__(directory, size, max_command_bytes=MAX_COMMAND_BYTES, **settings)
        (directory / "node.toml").write_text(toml(self._settings))
        self._options = options
        self.installed = dict.fromkeys(self.addresses, release)
        self.programs: dict[str, Release] = {}
        """The release of each program that a node has reported."""

    def command(self, node_id: int) -> list[str]:
        """Return the command that starts a node."""
        return [
            *OCTOPII, "serve", "--state-machine", "shop:Shop", "--config", str(self.directory / "node.toml"),
            "--members", ",".join(self.all_addresses), "--bind", self.addresses[node_id],
            "--data-dir", str(self.directory / f"node-{node_id}"), *self._options,
        ]  # fmt: skip

    def start_stopped(self) -> None:
        """Start the nodes that have no process, as a supervisor does. Does not wait for them."""
        for node_id in self.addresses.keys() - self.processes.keys():
            self.start_node(node_id)

    def install(self, node_id: int) -> Path:
        """Write the source that a node shall run, and return its directory."""
        return self.installed[node_id].install(self.directory)

    def start_node(self, node_id: int) -> None:
        """Start one node. Does not wait for it."""
        home = self.install(node_id)
        with self.log_path(node_id).open("a") as log:
            print(f"--- starting {self.installed[node_id]}", file=log, flush=True)
        server = Server.from_command(self.command(node_id), self.log_path(node_id), cwd=home)
        server.spawn(stdout=subprocess.DEVNULL)
        self.servers[node_id] = server

    async def start_and_wait(self) -> None:
        """Start the nodes that have no process, and wait until all nodes serve."""
        self.start_stopped()
        name = self.directory.name

        async def are_ready() -> bool:
            assert all(process.poll() is None for process in self.processes.values()), f"a node of {name} has ended"
            statuses = (await self.statuses()).values()
            serving = [each for each in statuses if not each["not_ready"] and each["deploy"]["state"] == "active"]
            return len(serving) == len(self.addresses)

        await eventually(are_ready, f"the nodes of {name} are ready", RECOVERY_SECONDS)

    async def wait_for_archive(self, index: int) -> None:
        """Wait until the archive has an entry."""

        async def has_arrived() -> bool:
            archives = [status["archive"] for status in (await self.statuses()).values()]
            return any((archive["index"] or 0) >= index for archive in archives)

        await eventually(has_arrived, f"the archive has entry {index}", RECOVERY_SECONDS)

    async def statuses(self) -> dict[int, dict[str, Any]]:
        """Return the status of each node that answers."""
        installed = dict(self.installed)  # an aimed kill may install another release meanwhile
        replies = await asyncio.gather(*map(info_of, self.all_addresses))
        statuses = {node_id: status for node_id, status in zip(self.addresses, replies) if status}
        self.programs |= {status["deploy"]["program"]: installed[node_id] for node_id, status in statuses.items()}
        return statuses
