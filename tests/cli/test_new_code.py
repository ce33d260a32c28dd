"""The procedure of docs/other-ways.md, with real processes and callers that do not retry."""

import json
import signal
import threading

import pytest

from octopii import BlockingClient, TypedStateMachine, command
from tests.cli.processes import invoke, one_line
from tests.manual.documents import BLOCKS

pytestmark = pytest.mark.integration

SOURCE = """
from octopii import TypedStateMachine, command

class Till(TypedStateMachine, transactional=True):
    total: int = 0

    @command
    def sell(self) -> int:
        self.total += 1
        return self.total
"""
EDITED = SOURCE.replace("+= 1", "+= 1000")


class Till(TypedStateMachine, transactional=False):
    @command
    def sell(self) -> int: ...


@pytest.fixture
def servers(tmp_path, start_cluster, request):
    (tmp_path / "till.py").write_text(SOURCE)
    return start_cluster(request.param, extra=("--state-machine", "till:Till"), cwd=tmp_path)


def ready_nodes(servers):
    """Wait until all nodes serve, and return their status."""
    servers.wait_until_all_ready()
    return json.loads(invoke("status", "--cluster", servers.cluster, "--json").stdout)["nodes"]


@pytest.mark.parametrize("servers", [3], indirect=True)
def test_commands_change_at_one_index_and_callers_only_wait(servers):
    """One node is killed instead of stopped. A lock is held throughout."""
    (block,) = [each for each in BLOCKS if each.page == "docs/other-ways.md" and "deploy pause" in each.text]
    pause, resume = ([*line.split()[1:], "--cluster", servers.cluster] for line in block.commands)
    totals, is_done = [], threading.Event()

    def sell():
        while not is_done.wait(0.005):
            totals.append(client.call(Till.sell))

    with BlockingClient(servers.cluster, timeout=120) as client, client.lock("report") as lock:
        totals.append(client.call(Till.sell))
        callers = [threading.Thread(target=sell) for _ in range(4)]
        for caller in callers:
            caller.start()
        try:
            assert invoke(*pause).returncode == 0
            (servers.directory / "till.py").write_text(EDITED)
            for node_id, server in servers.servers.items():
                if node_id == 2:
                    assert "different code" in one_line(invoke(*resume))
                    assert len({node["state_machine"]["code"] for node in ready_nodes(servers)}) == 2
                server.end(signal.SIGKILL if node_id == 2 else signal.SIGTERM)
                server.start()
                servers.wait_until_all_ready()
                client.kv.put("restarted", str(node_id))
            before = len(totals)
            assert invoke(*resume).returncode == 0
            totals.append(client.call(Till.sell))
        finally:
            is_done.set()
            for caller in callers:
                caller.join()
        lock.check()
    after = len(totals) - before
    assert after > len(callers)
    assert sorted(totals) == [*range(1, before + 1), *range(before + 1000, before + 1000 * after + 1, 1000)]
    assert not [node["warnings"] for node in ready_nodes(servers) if node["failure"]]


@pytest.mark.parametrize("servers", [1], indirect=True)
def test_an_edit_after_a_crash_is_refused_until_the_flag_accepts_it(servers):
    """The new code then applies the acknowledged command too."""
    (server,) = servers.servers.values()
    call = ("call", "till:Till.sell", "--cluster", servers.cluster)
    with BlockingClient(servers.cluster) as client:
        assert client.call(Till.sell) == 1
    server.end(signal.SIGKILL)
    (servers.directory / "till.py").write_text(EDITED)
    server.start()
    server.wait_for_log("has stopped applying")
    assert "--accept-replay" in one_line(invoke(*call, cwd=servers.directory))
    server.end()
    server.add("--accept-replay")
    server.start()
    with BlockingClient(servers.cluster) as client:
        assert client.call(Till.sell) == 2000
