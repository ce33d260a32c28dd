"""On real nodes, every way to take a backup outlasts its timeout while the snapshot makes progress."""

import time

import pytest

from octopii import BlockingClient, CallTimeout
from octopii.machines import KvStateMachine

pytestmark = pytest.mark.integration

TIMEOUT = 2.0


class Slow(KvStateMachine):
    """Its snapshot takes three times the timeout, in steps of `pause` seconds."""

    pause = 0.1

    def snapshot(self):
        return self._chunks

    def _chunks(self):
        for _ in range(round(3 * TIMEOUT / self.pause)):
            time.sleep(self.pause)
            yield b"x"

    def verify_snapshot(self, data):
        """Nothing restores these bytes."""


@pytest.fixture
def cluster(octopii_cluster, monkeypatch):
    monkeypatch.setattr("octopii.client.client.CLOSE_SECONDS", 1.0)
    monkeypatch.setattr("octopii.node.thread.REPLY_SECONDS", 1.0)
    cluster = octopii_cluster(Slow, nodes=1)
    cluster.nodes[1].propose(b"SET a 1")
    yield cluster
    monkeypatch.setattr(Slow, "snapshot", KvStateMachine.snapshot)


def test_a_blocking_client_waits(cluster):
    """`octopii snapshot save` and `.backup` use one."""
    with BlockingClient(cluster.addresses[1], timeout=TIMEOUT) as client:
        assert client.force_snapshot() > 0


def test_a_blocking_node_waits(cluster):
    """Its own calls use no connection."""
    assert cluster.nodes[1].force_snapshot(timeout=TIMEOUT) > 0


def test_a_longer_timeout_helps_if_one_step_takes_too_long(cluster, monkeypatch):
    """The error names that remedy."""
    monkeypatch.setattr(Slow, "pause", 3 * TIMEOUT)
    with BlockingClient(cluster.addresses[1], timeout=TIMEOUT) as client:
        with pytest.raises(CallTimeout, match=r"no progress.*raise the timeout"):
            client.force_snapshot()
        assert client.force_snapshot(timeout=60) > 0
