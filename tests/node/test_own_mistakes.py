"""Mistakes of the program that uses a node: each raises an error with a remedy, and no state is lost."""

import asyncio
import threading
from pathlib import Path

import pytest

from octopii import (
    BlockingNode,
    Config,
    ConfigError,
    NoCluster,
    OctopiiError,
    OctopiiNode,
    TypedStateMachine,
    command,
    query,
)
from octopii.machines import KvStateMachine
from octopii.node.driver import NodeDriver
from tests.node.cluster import TIMEOUT, running


class Shop(TypedStateMachine, transactional=False):
    done: dict[str, int]

    @command
    def mark(self, name: str, count: int) -> None:
        if name == "wrong":
            dict.__setitem__(self.done, name, count > 0)  # past the check, as some functions written in C write
        else:
            self.done[name] = count

    @query
    def count(self) -> int:
        return len(self.done)


def config(directory: Path, **changes: object) -> Config:
    """Return settings for a cluster of one node."""
    settings: dict[str, object] = {"is_initial_leader": True, "log_keep_entries": 0, "election_timeout": 0.2}
    settings |= {"heartbeat_interval": 0.05, "data_dir": str(directory / "node")}
    return Config(bind_addr="127.0.0.1:0", **(settings | changes))  # type: ignore[arg-type]


def test_a_state_that_no_snapshot_can_hold_stays_in_the_log(tmp_path: Path) -> None:
    """If no snapshot can store a value, the node reports it, keeps its log, and can restart."""

    async def play() -> None:
        async with OctopiiNode(config(tmp_path), Shop()) as node:
            await node.call(Shop.mark, "a", 1)
            await node.force_snapshot()
            await node.call(Shop.mark, "wrong", 1)
            with pytest.raises(OctopiiError, match="field 'done' does not match its type"):
                await node.force_snapshot()
            assert "it keeps its log" in node.status["warnings"]["snapshot"]
        async with OctopiiNode(config(tmp_path), Shop()) as node:
            assert await node.call(Shop.count) == 2

    asyncio.run(play())


@pytest.mark.parametrize("at", ["before it begins", "while it starts"])
def test_a_cancelled_start_gives_the_directory_back(tmp_path: Path, at: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a timeout or Ctrl-C during the start, another node can use the directory at once."""
    opened = threading.Event()
    start = NodeDriver.start

    async def never_ready(engine: NodeDriver) -> None:
        await start(engine)
        opened.set()
        await asyncio.Event().wait()

    async def play() -> None:
        with monkeypatch.context() as patch:
            if at == "while it starts":
                patch.setattr(NodeDriver, "start", never_ready)
            first = OctopiiNode(config(tmp_path), Shop())
            starting = asyncio.create_task(first.start())
            await asyncio.sleep(0)
            if at == "while it starts":
                await asyncio.to_thread(opened.wait)
            starting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await starting
        async with OctopiiNode(config(tmp_path), Shop()) as node:
            await node.call(Shop.mark, "a", 1)
        assert not [each.name for each in {*threading.enumerate()} - before if each.name.startswith("octopii-")]

    before = {*threading.enumerate()}  # an HTTP application of an earlier test keeps one until it is collected
    asyncio.run(play())


def test_a_node_starts_once(tmp_path: Path) -> None:
    """Starting a node again raises an error with the remedy. So does using its state machine again."""

    async def play() -> None:
        state_machine = Shop()
        node = OctopiiNode(config(tmp_path), state_machine)
        await node.start()
        await node.start()  # it runs
        other = OctopiiNode(config(tmp_path), Shop())
        with pytest.raises(OctopiiError, match="in use"):
            await other.start()
        await node.shutdown()
        for ended in (node, other):
            with pytest.raises(RuntimeError, match="create a new node with a new state machine"):
                await ended.start()
        with pytest.raises(ValueError, match=r"create a new one with Shop\(...\)"):
            OctopiiNode(config(tmp_path), state_machine)

    asyncio.run(play())


def test_a_node_without_a_usable_certificate_leaves_the_directory_alone(tmp_path: Path) -> None:
    """When the files have been corrected, the node starts in the same process."""
    wrong = tmp_path / "wrong.pem"
    wrong.write_text("no certificate")
    files = {name: str(wrong) for name in ("tls_ca_file", "tls_certificate_file", "tls_key_file")}
    with pytest.raises(ConfigError, match="CA file"):
        BlockingNode(config(tmp_path, **files), Shop()).start()
    with BlockingNode(config(tmp_path), Shop()) as node:
        node.call(Shop.mark, "a", 1)


def test_a_node_that_is_no_initial_leader_and_knows_nobody_says_so_at_once(tmp_path: Path) -> None:
    """It may be wiped or new, so it never creates a cluster, and its calls fail at once."""
    with BlockingNode(config(tmp_path, is_initial_leader=False), Shop()) as node:
        for call in (lambda: node.call(Shop.mark, "a", 1), lambda: node.call(Shop.count)):
            with pytest.raises(NoCluster, match="set is_initial_leader=True in its Config"):
                call()
        assert "octopii member add 1" in node.status["warnings"]["waiting"]


class Renamed(TypedStateMachine, transactional=False):
    """A later version of `Shop` in which a method was renamed by mistake."""

    done: dict[str, int]

    @command
    def mark_done(self, name: str, count: int) -> None:
        self.done[name] = count


class Kept(Renamed):
    """The correct later version."""

    @command(name="mark")
    def mark_done(self, name: str, count: int) -> None:
        self.done[name] = count

    @query
    def count(self) -> int:
        return len(self.done)


Renamed.__name__ = Kept.__name__ = "Shop"


@pytest.mark.slow
def test_a_rolling_upgrade_loses_no_command(tmp_path: Path) -> None:
    """Without a switch, the logged calls of a renamed method would be rejected. So the first new node is refused."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Shop, rolling_deploys=False) as cluster:
            leader = await cluster.leader()
            await asyncio.gather(*(leader.call(Shop.mark, f"{number}", number) for number in range(100)))
            await cluster.stop(3)
            cluster.state_machine = Renamed
            with pytest.raises(ConfigError, match="Shop has no command 'mark'"):
                await cluster.start(3)
            await cluster.stop(3)
            cluster.state_machine = Kept
            for node_id in (3, 2, 1):
                await cluster.stop(node_id)
                await cluster.start(node_id)
                assert await cluster.nodes[node_id].call(Kept.count.options(timeout=TIMEOUT)) == 100

    asyncio.run(play())


def test_another_class_does_not_take_the_state(tmp_path: Path) -> None:
    """Another class raises an error, unless the node is started with the old name once."""

    async def play() -> None:
        async with OctopiiNode(config(tmp_path), Shop()) as node:
            await node.call(Shop.mark, "a", 1)
        with pytest.raises(ConfigError, match="belongs to state machine Shop, not KvStateMachine"):
            await OctopiiNode(config(tmp_path), KvStateMachine()).start()

    asyncio.run(play())
