"""Idempotency keys with real processes, from release 1.0 to a restored backup."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii.version import CLUSTER_VERSION
from tests.cli.processes import octopii
from tests.support.mixed_releases import add, releases, servers, start, statuses  # noqa: F401  (a fixture)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.mark.timeout(300)
def test_a_key_is_refused_beside_1_0_and_then_outlives_kills_and_a_restore(tmp_path, releases):  # noqa: F811
    """Each call comes from a process of its own."""
    old, new, backup = releases["1.0"], releases["present"], tmp_path / "backup"

    def call(addresses):
        options = "--cluster", addresses, "--timeout", 30, "--idempotency-key", "k"
        ran = octopii("call", *options, "tally:Tally.add", "name=x", environment=new)
        return ran.returncode, (ran.stderr if ran.returncode else ran.stdout).decode().strip()

    with servers(tmp_path / "first") as cluster, ThreadPoolExecutor(3) as pool:
        for node_id, release in enumerate((old, new, new), 1):
            start(cluster, node_id, release)
        assert add(new, cluster.cluster) == 1
        for leader, reason in [(1, "a node runs Octopii 1.0"), (2, "node 1 has version 1")]:
            assert octopii("transfer-leader", leader, "--cluster", cluster.cluster).returncode == 0
            code, text = call(cluster.addresses[leader])
            assert (code, reason in text) == (3, True), text
        start(cluster, 1, new)
        wait_until(lambda: [each.get("cluster_version") for each in statuses(cluster)] == [CLUSTER_VERSION] * 3)
        assert list(pool.map(call, cluster.addresses.values())) == [(0, "2")] * 3
        for killed in ([2], [1, 2, 3]):
            for node_id in killed:
                cluster.servers[node_id].end(signal.SIGKILL)
                cluster.servers[node_id].process = None
            waiting = pool.submit(call, cluster.cluster)
            for node_id in killed:
                start(cluster, node_id, new)
            assert waiting.result() == (0, "2")
        assert octopii("snapshot", "save", backup, "--cluster", cluster.cluster).returncode == 0
    with servers(tmp_path / "second", 1, "--restore", backup) as cluster:
        start(cluster, 1, new)
        assert call(cluster.cluster) == (0, "2")
        assert add(new, cluster.cluster) == 3
