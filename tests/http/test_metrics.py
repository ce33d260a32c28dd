"""Metrics for Prometheus."""

import sys
from collections.abc import Callable

import pytest
from prometheus_client.parser import text_string_to_metric_families

from octopii import CommandError
from octopii.http import HttpServer, status_reader
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.http.requests import request
from tests.support.linux import require_linux


def samples(url: str) -> dict[tuple[str, str], float]:
    """Return all values of `/metrics` by name and first label."""
    text = request(url, "/metrics").body.decode()
    return {
        (sample.name, next(iter(sample.labels.values()), "")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


@pytest.mark.slow
def test_metrics_say_what_the_cluster_does(
    octopii_cluster: Callable[..., LocalCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader's metrics have its calls by outcome, the time of each stage, and the lag of each peer."""
    monkeypatch.setattr(status_reader, "MAX_AGE_SECONDS", 0.0)
    cluster = octopii_cluster(KvStateMachine)
    leader = cluster.leader
    with HttpServer(leader) as server:
        before = samples(server.url)
        for _ in range(3):
            leader.propose(b"SET a b")
        try:
            leader.propose(b"NONSENSE")
        except CommandError:
            pass
        leader.query(b"GET a")
        now = samples(server.url)

    def grown(name: str, label: str = "") -> float:
        return now[f"octopii_{name}", label] - before[f"octopii_{name}", label]

    assert grown("commands_total", "succeeded") == 3
    assert grown("commands_total", "rejected") == 1
    assert grown("queries_total", "succeeded") == 1
    assert grown("applied_commands_total") == 4
    for name in ("command", "queue", "replicate", "apply", "sync"):
        assert grown(f"{name}_duration_seconds_count") >= 4
        assert (
            now[f"octopii_{name}_duration_seconds_bucket", "+Inf"] == now[f"octopii_{name}_duration_seconds_count", ""]
        )
    assert 0 < grown("command_duration_seconds_sum") < 4 * 10
    assert now["octopii_is_leader", ""] == now["octopii_has_leader", ""] == 1
    assert {peer for name, peer in now if name == "octopii_peer_lag_entries"} == {
        str(node_id) for node_id in cluster.nodes if node_id != leader.id
    }
    assert now["octopii_cluster_info", leader.status["cluster_id"]] == 1
    if sys.platform == "linux":  # the metrics of the process come from /proc
        assert now["process_open_fds", ""] > 0


def test_a_node_that_does_not_run_has_the_metrics_of_its_process(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """Prometheus can still scrape it, and sees that the node's own metrics are absent."""
    require_linux("/proc")
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    with HttpServer(cluster.nodes[1]) as server:
        cluster.kill(1)
        found = samples(server.url)
    assert ("process_resident_memory_bytes", "") in found
    assert not any(name.startswith("octopii_") for name, _ in found)
