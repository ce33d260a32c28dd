"""The commands that call a cluster: the real executable, with real nodes."""

import json
import os
import pty
import signal
import subprocess
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from octopii.machines import KvStateMachine
from octopii.version import __version__
from tests.cli.processes import invoke, one_line
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII, Servers, running_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """Start three nodes with the key-value store. Each test leaves unchanged what others rely on."""
    with running_cluster(tmp_path_factory.mktemp("cluster")) as servers:
        result("propose", "--cluster", servers.cluster, "SET ready yes")
        yield servers


def result(*arguments: object, data: bytes | None = None) -> bytes:
    """Return the output of a command that succeeds."""
    ran = invoke(*arguments, data=data)
    assert ran.returncode == 0, ran.stderr
    assert ran.stderr == b""
    return ran.stdout


def status(servers: Servers) -> "dict[str, object]":
    """Return the cluster's status from its JSON."""
    found: dict[str, object] = json.loads(result("status", "--cluster", servers.cluster, "--json"))
    return found


def test_results_are_their_bytes_alone(servers: Servers) -> None:
    """`propose` and `query` print only the bytes of the result, without a newline if there is no terminal."""
    assert result("propose", "--cluster", servers.cluster, "SET greeting hello  world") == b"OK"
    assert result("query", "--cluster", servers.cluster, "GET greeting") == b"hello  world"


@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
def test_queries_may_say_how_fresh(servers: Servers, consistency: str) -> None:
    """Queries with a guaranteed consistency see the write before them."""
    result("propose", "--cluster", servers.cluster, f"SET fresh {consistency}")
    ran = result("query", "--cluster", servers.cluster, "--consistency", consistency, "GET fresh")
    assert ran == consistency.encode()


def test_a_stale_query_asks_the_node_at_hand(servers: Servers) -> None:
    """A stale query returns a recent value."""
    assert invoke("query", "--cluster", servers.cluster, "--consistency", "stale", "GET nothing").stdout == b"NOT_FOUND"


def test_commands_come_from_standard_input(servers: Servers) -> None:
    """`-` as the command reads standard input byte for byte."""
    value = bytes(range(256))
    assert result("propose", "--cluster", servers.cluster, "-", data=b"SET bytes " + value) == b"OK"
    assert result("query", "--cluster", servers.cluster, "-", data=b"GET bytes") == value


def test_a_terminal_gets_a_newline(servers: Servers) -> None:
    """On a terminal, a newline follows the result."""
    result("propose", "--cluster", servers.cluster, "SET shown yes")
    controller, terminal = pty.openpty()
    command = [str(OCTOPII), "query", "--cluster", servers.cluster, "GET shown"]
    subprocess.run(command, stdout=terminal, stdin=subprocess.DEVNULL, timeout=40, check=True)
    os.close(terminal)
    assert os.read(controller, 100) == b"yes\r\n"
    os.close(controller)


def test_the_cluster_may_come_from_the_environment(servers: Servers) -> None:
    """OCTOPII_CLUSTER replaces `--cluster`."""
    ran = invoke("query", "GET nothing", environment={"OCTOPII_CLUSTER": servers.cluster})
    assert ran.stdout == b"NOT_FOUND"


def test_a_rejected_command_is_status_5(servers: Servers) -> None:
    """The error of the state machine is printed in one line, and the exit status is 5."""
    ran = invoke("propose", "--cluster", servers.cluster, "NONSENSE")
    assert ran.returncode == 5
    assert "unknown command" in one_line(ran)


def test_too_large_a_command_is_status_3(servers: Servers) -> None:
    """A command over `max_command_bytes` was not applied. The exit status is 3, and the error names the limit."""
    ran = invoke("propose", "--cluster", servers.cluster, "-", data=b"SET big " + bytes(2 << 20))
    assert ran.returncode == 3
    assert "max_command_bytes" in one_line(ran)


def test_no_leader_is_status_3() -> None:
    """If no node responds, the call was not applied, and the error says what to check."""
    ran = invoke("propose", "--cluster", free_addresses(1)[0], "--timeout", 1, "SET a 1")
    assert ran.returncode == 3
    assert "--cluster" in one_line(ran)


@pytest.mark.parametrize("command", [["propose", "x"], ["query", "x"], ["status"], ["member", "list"], ["compact"]])
def test_a_bad_address_is_status_2(command: list[str]) -> None:
    """The error names the invalid address at once."""
    ran = invoke(*command, "--cluster", "nonsense")
    assert ran.returncode == 2
    assert "'nonsense'" in one_line(ran)


def agreed_status(servers: Servers) -> dict[str, Any]:
    """Wait until every node knows the leader, and return the status."""

    def read() -> dict[str, Any]:
        return json.loads(invoke("status", "--cluster", servers.addresses[2], "--json").stdout)

    def if_agreed() -> dict[str, Any] | None:
        status = read()
        return status if all(node.get("leader") == status["leader"] != 0 for node in status["nodes"]) else None

    return wait_until(if_agreed, "every node knows the leader", detail=read)


def test_status_shows_every_node(servers: Servers) -> None:
    """The JSON has each node once, with all fields. One address is enough to find the others."""
    ran = agreed_status(servers)
    assert ran["leader"] in servers.addresses
    assert [node["id"] for node in ran["nodes"]] == [1, 2, 3]
    for node in ran["nodes"]:
        assert node["address"] == servers.addresses[node["id"]]
        assert node["role"] in ("leader", "follower")
        assert node["leader"] == ran["leader"]
        assert (node["fsync_schedule"], node["version"], node["warnings"]) == ("sync-each", __version__, {})
        assert all(
            isinstance(node[name], int) for name in ("term", "commit_index", "applied_index", "lag", "protocol_version")
        )
        assert node["snapshot"].keys() == {"index", "bytes"}
        assert node["disk"]["free"] > 0


def test_status_is_a_table_for_people(servers: Servers) -> None:
    """Without `--json`, the output is a table with a row for each node."""
    lines = result("status", "--cluster", servers.cluster).decode().splitlines()
    assert lines[0].split()[:7] == ["node", "address", "role", "term", "leader", "commit", "applied"]
    assert [line.split()[:2] for line in lines[1:4]] == [[str(i), a] for i, a in servers.addresses.items()]


def test_status_of_nobody_is_status_3() -> None:
    """If no node responds, one line names the address."""
    address = free_addresses(1)[0]
    ran = invoke("status", "--cluster", address, "--timeout", 1)
    assert ran.returncode == 3
    assert address in one_line(ran)


def test_members_are_listed(servers: Servers) -> None:
    """`member list` prints ids, addresses and roles."""
    listed = json.loads(result("member", "list", "--cluster", servers.cluster, "--json"))
    assert [(one["id"], one["address"], one["role"]) for one in listed] == [
        (node_id, address, "voter") for node_id, address in servers.addresses.items()
    ]
    assert servers.addresses[3] in result("member", "list", "--cluster", servers.cluster).decode()


def test_leadership_is_handed_over(servers: Servers) -> None:
    """`transfer-leader` returns when the node has become the leader."""
    successor = 1 + status(servers)["leader"] % 3  # type: ignore[operator]
    assert result("transfer-leader", "--cluster", servers.cluster, successor) == f"node {successor} leads\n".encode()
    assert status(servers)["leader"] == successor


def test_compaction_and_snapshots_are_asked_for(servers: Servers) -> None:
    """`compact` and `snapshot create` print the index of the entry."""
    assert result("compact", "--cluster", servers.cluster).startswith(b"compacted at entry ")
    index = int(result("snapshot", "create", "--cluster", servers.cluster).split()[-1])
    assert index in [node["snapshot"]["index"] for node in status(servers)["nodes"]]  # type: ignore[attr-defined]
    lines = result("snapshot", "create", "--every-node", "--cluster", servers.cluster).decode().splitlines()
    assert [line.partition(":")[0] for line in lines] == ["node 1", "node 2", "node 3"]
    taken = [node["snapshot"]["index"] for node in status(servers)["nodes"]]  # type: ignore[attr-defined]
    assert min(taken) >= index


def test_addresses_of_two_clusters_are_status_6(servers: Servers, start_cluster) -> None:
    """If the nodes belong to two clusters, `status` says which node belongs to which."""
    other = start_cluster(1)
    assert result("propose", "--cluster", other.cluster, "SET other yes") == b"OK"
    ran = invoke("status", "--cluster", f"{servers.addresses[1]},{other.cluster}")
    assert ran.returncode == 6
    assert f"{other.cluster} belongs to cluster" in one_line(ran)


def test_a_node_that_is_gone_cannot_lead(start_cluster) -> None:
    """`transfer-leader` to a voter that is down fails at once with status 3, and the leader stays."""
    servers = start_cluster()
    result("propose", "--cluster", servers.cluster, "SET ready yes")
    agreed = agreed_status(servers)
    gone = 1 + agreed["leader"] % 3
    servers.servers[gone].end(signal.SIGKILL)
    result("propose", "--cluster", servers.cluster, "SET noticed yes")
    ran = invoke("transfer-leader", "--cluster", servers.cluster, gone)
    assert ran.returncode == 3
    assert f"node {gone} is not connected to the leader" in one_line(ran)
    assert result("propose", "--cluster", servers.cluster, "SET still led") == b"OK"
    shown = result("status", "--cluster", servers.cluster).decode()
    assert f"node {gone} at {servers.addresses[gone]}: Connection refused" in shown


def test_a_stranger_cannot_be_promoted(servers: Servers) -> None:
    """The error names the node that is not a member."""
    ran = invoke("member", "promote", "--cluster", servers.cluster, 9)
    assert ran.returncode == 2
    assert "node 9" in one_line(ran)


def test_a_voter_cannot_replace_another_one(servers: Servers) -> None:
    """The command does not take this for a replacement that is complete already."""
    ran = invoke("member", "replace", "--cluster", servers.cluster, 3, "--with", 2, servers.addresses[2])
    assert ran.returncode == 2
    assert "octopii member remove 3" in one_line(ran)


def test_a_command_says_at_once_that_it_waits() -> None:
    """If no node is reachable, the command waits for its timeout and says so at once."""
    [address] = free_addresses(1)
    command = [str(OCTOPII), "propose", "--cluster", address, "--timeout", "60", "SET a 1"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        line = process.stderr.readline()
        waits = process.poll() is None
        process.kill()
    assert f"{address}: Connection refused" in line
    assert waits


@pytest.mark.parametrize(("command", "text", "count"), [("propose", "SET a 1", 1), ("query", "GET a", 0)])
def test_a_timeout_says_once_that_a_command_may_have_been_applied(octopii_cluster, command, text, count) -> None:
    """A query changes nothing, so its line does not say so at all."""
    finish = threading.Event()

    class Slow(KvStateMachine):
        def apply(self, _command: bytes) -> bytes:
            finish.wait(30)
            return b""

        query = apply

    address = octopii_cluster(Slow, nodes=1).addresses[1]
    line = one_line(invoke(command, text, "--cluster", address, "--timeout", "1s"))
    finish.set()
    assert "timed out" in line
    assert (line.count("may have been applied"), line.count("before you repeat it")) == (count, count), line
