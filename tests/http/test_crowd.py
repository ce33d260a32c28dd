"""Crowds of bad HTTP clients do not disturb the cluster."""

import contextlib
import json
import resource
import subprocess
import sys
from collections.abc import Callable

import pytest

from octopii import TypedStateMachine, command
from octopii.http import HttpServer, server
from octopii.testing.cluster import LocalCluster


class Counter(TypedStateMachine, transactional=False):
    """A number."""

    total: int = 0

    @command
    def add(self, count: int = 1) -> int:
        """Add to the number."""
        self.total += count
        return self.total


PROBES = 20

MAX_MEMORY_KIB = 160 << 10
"""What the nodes and the server may need while the crowd is there: the room for large bodies, and some buffers."""


def start_crowd(url: str, count: int, *kinds: str) -> "subprocess.Popen[bytes]":
    """Start `count` clients of each kind."""
    return subprocess.Popen([sys.executable, "-m", "tests.http.crowd", url, str(count), *kinds], stdout=subprocess.PIPE)


@pytest.mark.parametrize("count", [20, pytest.param(660, marks=pytest.mark.heavy)])
def test_a_crowd_costs_the_leader_nothing(
    count: int, octopii_cluster: Callable[..., LocalCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With many more clients than places, most of them hostile, every probe is answered, and the leader keeps leading.

    A large body gets 413, and whoever says nothing gets 408. The memory that they can use is limited.
    """
    if 3 * count < server.MAX_CONNECTIONS:
        monkeypatch.setattr(server, "MAX_CONNECTIONS", count // 2)
        monkeypatch.setattr(server, "HURRIED_CLIENT_SECONDS", 0.2)
        monkeypatch.setattr(server, "CLIENT_SECONDS", 1.0)
    cluster = octopii_cluster(Counter)
    leader = cluster.leader
    term = leader.status["term"]
    memory_before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with HttpServer(leader) as running:
        hostile = start_crowd(running.url, count, "silent", "deaf", "large")
        polite = start_crowd(running.url, PROBES, "polite")
        calls = 0
        while hostile.poll() is None or polite.poll() is None:
            leader.call(Counter.add)
            calls += 1
            with contextlib.suppress(subprocess.TimeoutExpired):
                hostile.wait(0.05)
        ends = json.loads(hostile.communicate()[0]) | json.loads(polite.communicate()[0])
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - memory_before < MAX_MEMORY_KIB
    assert ends["polite"] == {"200": PROBES}, ends
    assert ends["silent"] == {"408": count}, ends
    assert ends["large"].keys() <= {"413", "408"}, ends
    assert ends["deaf"].keys() <= {"200", "disconnected", "closed"}, ends
    assert {node.status["term"] for node in cluster.nodes.values()} == {term}
    assert leader.call(Counter.add) == calls + 1
