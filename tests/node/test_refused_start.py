"""A start that fails leaves the data directory to the program that wrote it."""

import socket

import pytest

from octopii import BlockingNode, Config, ConfigError, TypedStateMachine, command
from octopii.machines import CounterStateMachine, KvStateMachine
from octopii.program import description
from octopii.replica.disk.storage import TOPIC_PREFIX
from octopii.walrus import Log
from tests.node.cluster import free_addresses
from tests.support.waiting import wait_until


class Shop(TypedStateMachine, transactional=True):
    total: int = 0

    @command
    def buy(self, price: int) -> int:
        self.total += price
        return self.total


class Store(Shop):
    """The same under another name."""


class Dearer(Shop):
    """Makes another state of the same log."""

    @command
    def buy(self, price: int) -> int:
        return super().buy(price + 1)


@pytest.fixture
def config(tmp_path):
    (address,) = free_addresses(1)
    times = {"election_timeout": 0.1, "heartbeat_interval": 0.02}
    return Config(bind_addr=address, data_dir=tmp_path, is_initial_leader=True, **times)


def buy_without_a_snapshot(config, monkeypatch):
    with monkeypatch.context() as patch, BlockingNode(config, Shop()) as node:
        patch.setattr(node._thread.driver.replica.snapshots.snapshotter, "begin_at_stop", lambda: False)
        node.propose(Shop.buy.encode(10))  # without a description of its types, as from 1.0


def test_a_new_name_that_cannot_restore_the_snapshot(config):
    """The error says that the earlier program can still start, and it can."""
    with BlockingNode(config, KvStateMachine()) as node:
        node.propose(b"SET a 1")
    with pytest.raises(ConfigError, match="the program that wrote it can still start"):
        BlockingNode(config, CounterStateMachine(), renamed_from="KvStateMachine").start()
    with BlockingNode(config, KvStateMachine()) as node:
        assert node.query(b"GET a") == b"1"
    with pytest.raises(ConfigError, match="belongs to state machine KvStateMachine, not CounterStateMachine"):
        BlockingNode(config, CounterStateMachine()).start()


def test_an_unrelated_class_is_advised_to_use_an_empty_directory(config, tmp_path_factory):
    """It starts there."""
    with BlockingNode(config, CounterStateMachine()) as node:
        node.propose(b"INC a")
    with pytest.raises(ConfigError, match="for a new cluster, give every node an empty data directory"):
        BlockingNode(config, Shop()).start()
    with BlockingNode(config.replace(data_dir=tmp_path_factory.mktemp("empty")), Shop()) as node:
        assert node.call(Shop.buy, 10) == 10


class Unreadable(KvStateMachine):
    def restore(self, data):
        raise ValueError("a bug")


def test_a_class_that_cannot_restore_its_own_snapshot_is_told_to_correct_that(config):
    """No earlier program could start."""
    with BlockingNode(config, Unreadable()) as node:
        node.propose(b"SET a 1")
    with pytest.raises(ConfigError, match=r"The same code wrote this snapshot, so correct its restore\(\)"):
        BlockingNode(config, Unreadable()).start()


@pytest.mark.parametrize("is_code_known", [True, False])
def test_a_new_name_whose_replay_differs(config, monkeypatch, is_code_known):
    """The node halts and names the earlier code as the remedy, which needs no option."""
    if not is_code_known:
        monkeypatch.setattr(description, "code_hash", lambda _: "")
    buy_without_a_snapshot(config, monkeypatch)
    with BlockingNode(config, Dearer(), renamed_from="Shop") as node:
        wait_until(lambda: node.status["failure"] is not None)
    with BlockingNode(config, Shop()) as node:
        assert node.call(Shop.buy, 1) == 11


def test_a_new_command_in_a_directory_without_a_checkpoint(config, monkeypatch):
    """Release 1.0 has written none, and no shapes. A program that could not even listen has logged nothing."""
    with monkeypatch.context() as patch:
        patch.setattr(description, "CommandShapes", lambda _: None)
        buy_without_a_snapshot(config, monkeypatch)
    with Log(config.data_dir) as log:
        log.delete_topic(f"{TOPIC_PREFIX}/checkpoint")

    def refund(self) -> None:
        self.total = 0

    later = type("Shop", (Shop,), {"refund": command(refund)})
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
        BlockingNode(config.replace(bind_addr=f"127.0.0.1:{taken.getsockname()[1]}"), later()).start()
    with BlockingNode(config, Shop()) as node:
        assert node.call(Shop.buy, 1) == 11


@pytest.mark.slow
@pytest.mark.parametrize("is_code_known", [True, False])
def test_the_earlier_name_is_refused_once_the_new_one_has_served(config, monkeypatch, is_code_known):
    """The new name needs its option only once, however brief that start is."""
    if not is_code_known:
        monkeypatch.setattr(description, "code_hash", lambda _: "")
    with BlockingNode(config, Shop()) as node:
        node.call(Shop.buy, 10)
    with BlockingNode(config, Store(), renamed_from="Shop"):
        pass
    with BlockingNode(config, Store()) as node:
        assert node.call(Store.buy, 1) == 11
    with pytest.raises(ConfigError, match="belongs to state machine Store, not Shop"):
        BlockingNode(config, Shop()).start()
