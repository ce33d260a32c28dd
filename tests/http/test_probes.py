"""What load balancers and people learn about a node: `/livez`, `/readyz` and `/v1/status`."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from octopii import BlockingNode, Config
from octopii.http import HttpServer
from octopii.machines import KvStateMachine
from octopii.testing.cluster import FAST_SETTINGS, LocalCluster
from tests.http.event_streams import Events
from tests.http.raw_clients import Clients, read_all
from tests.http.requests import problem, request, wait_until_ready
from tests.support.waiting import wait_until

StartCluster = Callable[..., LocalCluster]


@pytest.fixture
def new_node(tmp_path: Path) -> Iterator[BlockingNode]:
    """A node that was not started, and whose peer does not exist."""
    peers = {2: "127.0.0.1:1"}
    config = Config(bind_addr="127.0.0.1:0", peers=peers, data_dir=tmp_path, is_initial_leader=True, **FAST_SETTINGS)
    node = BlockingNode(config, KvStateMachine())
    yield node
    node.shutdown()


@pytest.mark.slow
def test_a_node_of_a_healthy_cluster_is_live_and_ready(octopii_cluster: StartCluster) -> None:
    """Both probes succeed on every node, and `/v1/status` has the same content as the node's own status."""
    cluster = octopii_cluster(KvStateMachine)
    wait_until(lambda: all(node.status["caught_up"] for node in cluster.nodes.values()), "all have caught up")
    for node in cluster.nodes.values():
        with HttpServer(node) as server:
            assert request(server.url, "/livez").status == 200
            wait_until_ready(server.url)
            status = request(server.url, "/v1/status")
            assert status.headers["cache-control"] == "no-store"
            assert status.json.keys() == node.status.keys()
            assert status.json["leader"] == cluster.leader.id


def test_a_node_without_a_leader_is_not_ready(new_node: BlockingNode) -> None:
    """`/readyz` says what is missing, before the node starts and while it waits. A restart would not help: it lives."""
    with HttpServer(new_node) as server:
        before = problem(request(server.url, "/readyz"))
        assert before["detail"] == "node 1 is not running"
        new_node.start()
        answer = request(server.url, "/readyz")
        assert problem(answer)["missing"] == ["it does not belong to a cluster yet"]
        assert answer.headers["retry-after"] == "1"
        assert request(server.url, "/livez").status == 200


def test_a_failed_node_is_not_live(octopii_cluster: StartCluster) -> None:
    """After an error that the node cannot recover from, `/livez` fails, and the text has the reason."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    node = cluster.nodes[1]
    with HttpServer(node) as server:
        cluster.kill(1)
        assert "the test killed node 1" in problem(request(server.url, "/livez"))["detail"]


def test_errors_of_the_server_are_problems(new_node: BlockingNode) -> None:
    """Unknown paths and methods get `application/problem+json` as well."""
    with HttpServer(new_node) as server:
        assert problem(request(server.url, "/unknown"))["status"] == 404
        answer = request(server.url, "/livez", method="DELETE")
        assert problem(answer)["status"] == 405
        assert "GET" in answer.headers["allow"]


def test_the_checks_of_haproxy_are_probes(new_node: BlockingNode, octopii_cluster: StartCluster) -> None:
    """`option httpchk` sends OPTIONS in HTTP/1.0, by default for `/`, which then stands for `/readyz`."""

    def statuses(url: str) -> list[bytes]:
        with Clients(url) as clients:
            paths = (b"/", b"/readyz", b"/livez")
            return [read_all(clients.connect(b"OPTIONS %b HTTP/1.0\r\n\r\n" % path)).split()[1] for path in paths]

    with HttpServer(new_node) as waiting, HttpServer(octopii_cluster(KvStateMachine, nodes=1).nodes[1]) as ready:
        wait_until_ready(ready.url)
        assert (statuses(waiting.url), statuses(ready.url)) == ([b"503", b"503", b"200"], [b"200"] * 3)


def test_the_status_warns_of_the_limits_of_http(octopii_cluster: StartCluster, monkeypatch) -> None:
    """Like the node's own limits, they have a warning above 80 %."""
    monkeypatch.setattr("octopii.http.watches.MAX_WATCHES", 1)
    with HttpServer(octopii_cluster(KvStateMachine, nodes=1).nodes[1]) as server:
        assert not any("http" in name for name in request(server.url, "/v1/status").json["warnings"])
        with contextlib.closing(Events(server.url, "a")):
            status = request(server.url, "/v1/status").json
            assert status["limits"]["http_watches"] == {"used": 1, "max": 1}
            assert "1 of 1 watches are in use" in status["warnings"]["limit-http_watches"]
            assert b'octopii_warning{warning="limit-http_watches"} 1.0' in request(server.url, "/metrics").body
