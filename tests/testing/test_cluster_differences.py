"""A test with `octopii_cluster` fails if its nodes differ, and no other test does."""

import sys

import pytest

from octopii.testing import cluster

pytestmark = pytest.mark.integration

HEAD = """
import copy
import json
import threading
from pathlib import Path
from unittest import mock
from uuid import uuid4
import pytest
from octopii import OctopiiError, Replicated, command
from tests.support.waiting import wait_until

def price():
    return 1

def has_halted(node):
    return node._thread.run_on_driver(lambda driver: driver.replica.availability.failure is not None)

def is_plain(status):
    copies = [copy.copy(status), copy.deepcopy(status), status.copy(), json.loads(json.dumps(status))]
    return all(type(each) is dict and each == status for each in copies)

class Shop(Replicated):
    orders: list[str]

    @command
    def order(self) -> None:
        self.orders.append(str(uuid4()))

    @command
    def order_with(self, number: str) -> None:
        self.orders.append(str((number, self.rng.random(), self.clock.now())))

    @command
    def buy(self) -> None:
        self.orders.append(str(price()))

    @command
    def load(self) -> None:
        Path("/nonexistent").read_text()

def test_it(octopii_cluster, monkeypatch):
    cluster = octopii_cluster(Shop, nodes={nodes})
    call = cluster.client.call
    {body}
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Return a function that runs one test, and returns the output of pytest."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    # A busy host must not hide a difference, and a needless wait has to show as a timeout of the test.
    monkeypatch.setattr(cluster, "COMPARE_SECONDS", 3600.0)

    def run(body, nodes=3):
        (tmp_path / "test_shop.py").write_text(HEAD.format(body=body, nodes=nodes))
        pytest.main(
            ["-q", "--assert=plain", "--import-mode=importlib", "-pno:cacheprovider", "-poctopii.pytest_plugin"]
        )
        del sys.modules["test_shop"]
        return capsys.readouterr().out

    return run


@pytest.mark.parametrize(
    "body",
    [
        "call(Shop.order)",
        "call(Shop.order); call(Shop.buy)",
        "cluster.kill(3); call(Shop.order)",
        "cluster.pause(3); call(Shop.order)",
        "octopii_cluster(Shop).client.call(Shop.order)",
        "call(Shop.order); wait_until(lambda: has_halted(cluster.nodes[2])); cluster.nodes[2].status['applied_index']",
    ],
)
def test_a_stored_uuid_fails_the_test(run, body):
    output = run(body).partition("Captured")[0]
    assert "the nodes of octopii_cluster differ" in output
    assert "in the field 'orders'" in output
    assert "use self.clock and self.rng, or pass the value as an argument" in output


CORRECT = {
    "replicated values": "call(Shop.order_with, str(uuid4()))",
    "monkeypatch": "monkeypatch.setattr('test_shop.price', lambda: 5); call(Shop.buy)",
    "killed leader": "call(Shop.buy); cluster.kill_leader()",
    "paused leader": "call(Shop.buy); cluster.pause(cluster.leader.id)",
    "no majority": "call(Shop.buy); cluster.kill(1); cluster.pause(2)",
    "stopped node": "cluster.nodes[3].shutdown(); call(Shop.buy)",
    "removed node": "cluster.leader.remove_node(3); call(Shop.buy)",
    "restart": "call(Shop.buy); cluster.restart(1, 2, 3)",
    "closed": "call(Shop.buy); cluster.close()",
    "halted cluster": "with pytest.raises(OctopiiError): call(Shop.load)",
    "expected difference": "call(Shop.order); wait_until(lambda: cluster.nodes[2].status['failure'])",
    "halt seen with get": "call(Shop.order); wait_until(lambda: cluster.nodes[2].status.get('failure'))",
    "status as plain data": (
        "call(Shop.order); node = cluster.nodes[2]; wait_until(lambda: node.status['failure']); "
        "assert is_plain(node.status)"
    ),
}


@pytest.mark.parametrize("body", CORRECT.values(), ids=CORRECT)
def test_a_correct_test_passes(run, body):
    assert "1 passed in" in run(body)


def test_a_mock_around_one_call_works_on_one_node(run):
    assert "1 passed in" in run("with mock.patch('test_shop.price', return_value=5): call(Shop.buy)", nodes=1)


BLOCKS_A_FOLLOWER = """cluster.kill(3)
    call(Shop.buy)
    wait_until(lambda: cluster.nodes[2].status["applied_index"] == cluster.nodes[1].status["applied_index"])
    ended, close = threading.Event(), cluster.close
    cluster.close = lambda: (ended.set(), close())
    monkeypatch.setattr("test_shop.price", lambda: ended.wait() and 1)
    cluster.restart(3)
"""


def test_a_follower_that_the_test_has_blocked_is_not_awaited_for_long(run, monkeypatch):
    """The command returns there only when the test's fixtures end."""
    monkeypatch.setattr(cluster, "COMPARE_SECONDS", 0.1)
    assert "1 passed in" in run(BLOCKS_A_FOLLOWER)
