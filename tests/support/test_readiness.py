"""The fixture for clusters of processes returns when all nodes are ready, and tells a crash from a timeout."""

import os
import signal

import pytest

from tests.http.requests import request
from tests.support.linux import require_linux
from tests.support.processes import Server, running_cluster
from tests.support.readiness import why_not_ready


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({}, ""),
        ({"not_ready": ["it knows no leader"]}, "it knows no leader"),
        ({"id": 4}, "it is not a voter"),
        ({"caught_up": False}, "it has not caught up"),
    ],
)
def test_readiness_needs_a_voter_that_serves_and_has_caught_up(change, reason):
    """A learner is not ready for a test, although `/readyz` may accept it."""
    status = {"id": 1, "not_ready": [], "caught_up": True, "conf_state": {"voters": [1, 2, 3]}}
    assert why_not_ready(status | change) == reason


@pytest.mark.integration
def test_running_cluster_yields_ready_nodes_and_kills_them(tmp_path):
    """The first probe of each node succeeds, although two nodes had to restart with the cluster's hash seed."""
    with running_cluster(tmp_path, has_http=True, has_member_list=True, has_own_seeds=True) as cluster:
        assert [request(url, "/readyz").status for url in cluster.urls.values()] == [200] * 3
    assert [server.process.returncode for server in cluster.servers.values()] == [-signal.SIGKILL] * 3


@pytest.mark.integration
def test_waits_fail_with_the_log_of_a_node_that_has_exited(start_cluster):
    """The failure is a plain `AssertionError`, not a timeout."""
    cluster = start_cluster(1)
    server = cluster.servers[1]
    server.end(signal.SIGKILL)
    for wait in (cluster.wait_until_all_ready, cluster.agree, lambda: server.wait_for_log("never logged")):
        with pytest.raises(AssertionError, match="has exited with status -9") as failure:
            wait()
        assert failure.type is AssertionError
        assert server.log in str(failure.value)


@pytest.mark.integration
def test_start_cluster_fails_with_the_log_of_a_node_that_cannot_start(start_cluster):
    """The failure is a plain `AssertionError`, not a timeout."""
    with pytest.raises(AssertionError, match="no_such_module") as failure:
        start_cluster(1, extra=("--state-machine", "no_such_module:Shop"))
    assert failure.type is AssertionError


def test_server_fails_the_test_at_its_end_if_it_has_crashed(tmp_path):
    """Otherwise the test would only fail with a call's timeout, and could be repeated."""
    require_linux("waitid")
    server = Server((), tmp_path / "log", prefix=["sh", "-c", "echo a bug >&2; exit 70"])
    server.spawn()
    os.waitid(os.P_PID, server.process.pid, os.WEXITED | os.WNOWAIT)
    with pytest.raises(AssertionError, match=r"crashed with status 70:\s+a bug"):
        server.close()
