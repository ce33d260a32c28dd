"""Processes that all have the same command line, apart from their address: `octopii serve --members`."""

import asyncio
import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from octopii import Client
from tests.chaos.clients import STAYING
from tests.cli.processes import invoke
from tests.node.cluster import TIMEOUT
from tests.support.processes import ProcessCluster, retried, toml
from tests.support.readiness import why_not_ready
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration


class Pods(ProcessCluster):
    """Processes by their position in the list. `listed` is the length of the list for those that start next."""

    def __init__(self, directory: Path, size: int) -> None:
        super().__init__(directory, size)
        self.listed = 3
        self.options: list[str] = []

    @property
    def names(self) -> list[str]:
        """The current list."""
        return self.all_addresses[: self.listed]

    def command(self, node_id: int) -> list[str]:
        """Return the command line, which has no id and no data directory."""
        settings = self.directory / f"node-{node_id}.toml"
        settings.write_text(toml(self._settings))
        options = ["--config", str(settings), "--members", ",".join(self.names), "--bind", self.addresses[node_id]]
        return [sys.executable, "-m", "octopii", "serve", *options, *self.options]

    def wipe(self, *positions: int) -> None:
        """Kill processes, and delete their data."""
        self.kill(*positions)
        for position in positions:
            shutil.rmtree(self.directory / f"octopii-{position}")

    async def status(self, position: int) -> dict:
        """Return the status of one process."""
        self.node(position).assert_running()
        async with Client([self.addresses[position]], limits=STAYING) as client:
            return await client.node_status(timeout=TIMEOUT)

    async def settled(self) -> list[int]:
        """Wait until the listed processes are ready and the only members. Return their ids."""
        ids: list[int] = []

        async def is_settled() -> bool:
            statuses = [await self.status(position) for position in range(1, self.listed + 1)]
            ids[:] = [status["id"] for status in statuses]
            wanted = {str(status["id"]): name for status, name in zip(statuses, self.names, strict=True)}
            return all(
                not why_not_ready(status)
                and {key: each["address"] for key, each in status["members"].items()} == wanted
                for status in statuses
            )

        await eventually(is_settled, "the listed nodes are the members")
        return ids

    async def run(self, *arguments: str) -> dict:
        """Run a command of `octopii`, and return its JSON."""
        result = await asyncio.to_thread(invoke, *arguments, "--cluster", ",".join(self.all_addresses[:3]), "--json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)


@pytest.fixture
def pods(tmp_path):
    """Five addresses, of which three are listed."""
    pods = Pods(tmp_path, 5)
    yield pods
    pods.kill()


def test_a_cluster_grows_shrinks_grows_again_and_replaces_a_lost_volume(pods):
    """Only shrinking, and taking back old data, need a command. The first three never get the long list."""

    async def play() -> None:
        await pods.start(1, 2, 3)
        assert await pods.settled() == [1, 2, 3]
        async with Client(pods.names) as client:
            await retried(client, b"SET key value")
        pods.listed = 5
        await pods.start(4, 5)
        assert await pods.settled() == [1, 2, 3, 4, 5]

        pods.listed = 3
        assert (await pods.run("member", "set", ",".join(pods.names)))["removed"] == pods.all_addresses[3:]
        assert await pods.settled() == [1, 2, 3]

        async def knows_remedy() -> bool:
            return "octopii member set" in (await pods.status(4))["warnings"].get("waiting", "")

        await eventually(knows_remedy, "the removed node names the remedy")
        await pods.end(5)
        pods.listed = 5
        await pods.start(5)
        assert (await pods.run("member", "set", ",".join(pods.names)))["added"] == pods.all_addresses[3:]
        assert await pods.settled() == [1, 2, 3, 6, 7]

        pods.wipe(1)
        await pods.start(1)
        assert await pods.settled() == [8, 2, 3, 6, 7]
        assert set((await pods.ask_each(b"GET key")).values()) == {b"value"}
        assert (await pods.run("member", "leave", pods.addresses[5]))["id"] == 7
        await pods.end()

    asyncio.run(play())


@pytest.mark.parametrize("source", [pytest.param("backup", marks=pytest.mark.heavy), "archive"])
def test_a_backup_is_restored_with_the_same_option_on_all_nodes(pods, source):
    """The option does no harm when the first node later returns with an empty volume, and finds two histories."""

    async def is_archived(histories: int) -> bool:
        return len({each.parents[1] for each in pods.directory.glob("archive/*/*/snapshot")}) == histories

    async def play() -> None:
        (pods.directory / "archive").mkdir()
        pods.listed, pods.options = 1, ["--archive", "archive"]
        await pods.start(1)
        async with Client(pods.names) as client:
            await retried(client, b"SET key saved")
        await pods.run("snapshot", "save", str(pods.directory / "backup"))
        await eventually(lambda: is_archived(1), "the archive has begun")
        await pods.end(1)
        shutil.rmtree(pods.directory / "octopii-1")
        pods.listed, pods.options = 3, [*pods.options, "--restore", source]
        await pods.start(1, 2, 3)
        assert await pods.settled() == [1, 2, 3]
        async with Client(pods.names) as client:
            await retried(client, b"SET later write")
        await eventually(lambda: is_archived(2), "the new cluster has a history")
        pods.wipe(1)
        await pods.start(1)
        assert await pods.settled() == [4, 2, 3]
        assert set((await pods.ask_each(b"GET key")).values()) == {b"saved"}
        assert set((await pods.ask_each(b"GET later")).values()) == {b"write"}

    asyncio.run(play())


def test_restore_on_one_emptied_node_warns_until_all_are_emptied(pods):
    """The other nodes keep the cluster going, so the status alone would look like a success."""

    async def play() -> None:
        await pods.start(1, 2, 3)
        async with Client(pods.names) as client:
            await retried(client, b"SET key saved")
            await pods.run("snapshot", "save", backup := str(pods.directory / "backup"))
            await retried(client, b"SET key mistaken")
        pods.wipe(1)
        pods.options = ["--restore", backup]
        await pods.start(1)
        await until(lambda: "has not restored" in pods.log_of(1), "the node warns")

        pods.wipe(1, 2, 3)
        await pods.start(1, 2, 3)
        assert await pods.settled() == [1, 2, 3]
        assert set((await pods.ask_each(b"GET key")).values()) == {b"saved"}
        await pods.end(1, 2, 3)
        assert "has not restored" not in pods.log_of(2)

        await pods.start(1)
        assert "before, and continues with its own data" in pods.log_of(1)

    asyncio.run(play())


def test_nodes_that_have_all_lost_their_volumes_wait_for_a_restore(pods):
    """They have `--no-bootstrap`, which can stay for the restore."""

    async def play() -> None:
        await pods.start(1, 2, 3)
        async with Client(pods.names) as client:
            await retried(client, b"SET key saved")
        backup = str(pods.directory / "backup")
        await pods.run("snapshot", "save", backup)
        pods.wipe(1, 2, 3)
        pods.options = ["--no-bootstrap"]
        await pods.start(1, 2, 3)

        async def says_why() -> bool:
            return "allow_bootstrap is off" in (await pods.status(1))["warnings"].get("waiting", "")

        await eventually(says_why, "the first node waits")
        await pods.end(1)
        pods.options += ["--restore", backup]
        await pods.start(1)
        assert await pods.settled() == [1, 2, 3]
        assert set((await pods.ask_each(b"GET key")).values()) == {b"saved"}

    asyncio.run(play())


async def lose_all_volumes_beside_an_archive(pods: Pods) -> None:
    """Archive a key, and start the nodes again without their data. Return when all have logged why they wait."""
    (pods.directory / "archive").mkdir()
    pods.options = ["--archive", "archive"]
    await pods.start(1, 2, 3)
    async with Client(pods.names) as client:
        await retried(client, b"SET key saved")
        index = await client.read_index()

    async def is_archived() -> bool:
        statuses = [await pods.status(position) for position in (1, 2, 3)]
        return any((status["archive"]["index"] or 0) >= index for status in statuses)

    await eventually(is_archived, "the archive has the key")
    pods.wipe(1, 2, 3)
    await pods.start(1, 2, 3)
    reason = "has the data of a cluster, so it creates no empty one"
    await until(lambda: all(reason in pods.log_of(position) for position in (1, 2, 3)), "all nodes say why they wait")


def test_empty_nodes_beside_an_archive_name_a_restore_that_works(pods):
    """Only the first node needs the option."""

    async def play() -> None:
        await lose_all_volumes_beside_an_archive(pods)
        (location,) = re.findall(r"octopii serve --restore (\S+)", (await pods.status(1))["warnings"]["waiting"])
        await pods.end(1)
        pods.options += ["--restore", location]
        await pods.start(1)
        assert await pods.settled() == [1, 2, 3]
        assert set((await pods.ask_each(b"GET key")).values()) == {b"saved"}

    asyncio.run(play())


def test_empty_nodes_beside_an_archive_begin_without_data_under_another_prefix(pods):
    """Their data directories can stay."""

    async def play() -> None:
        await lose_all_volumes_beside_an_archive(pods)
        await pods.end(1, 2, 3)
        (pods.directory / "archive-2").mkdir()
        pods.options = ["--archive", "archive-2"]
        await pods.start(1, 2, 3)
        assert await pods.settled() == [1, 2, 3]

    asyncio.run(play())
