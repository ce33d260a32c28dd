"""What an operator sees if a command stops every node, and the remedy that `status` names."""

import json
import re
from pathlib import Path

import pytest

from tests.cli.processes import invoke, octopii, one_line
from tests.support.processes import Servers

POISON = """
from octopii import StateMachine


class Poison(StateMachine):
    def __init__(self):
        self.names = []

    def apply(self, command):
        if command == b"poison":
            open("/nofile").read()
        self.names.append(command)
        return b"%d" % len(self.names)

    def snapshot(self):
        return b"\\n".join(self.names)

    def restore(self, data):
        self.names = bytes(data).split(b"\\n") if data else []
"""


@pytest.fixture
def servers(tmp_path: Path, start_cluster) -> Servers:
    """Start three nodes with a state machine that a command can stop."""
    (tmp_path / "poison.py").write_text(POISON)
    return start_cluster(extra=("--state-machine", "poison:Poison"), cwd=tmp_path)


@pytest.mark.integration
def test_a_command_that_stops_every_node(servers: Servers) -> None:
    """Calls fail soon, there are no more elections, `status` begins with the reason, and `--skip-entry` on every node
    helps.
    """
    assert invoke("propose", "one", "--cluster", servers.cluster, "--timeout", 20).returncode == 0
    poison = invoke("propose", "poison", "--cluster", servers.cluster, "--timeout", 20)
    assert poison.returncode == 4, poison.stderr
    assert "the cluster has halted" in one_line(poison)
    # The test does not wait for this timeout, so only the refusal can end the call.
    after = octopii("propose", "two", "--cluster", servers.cluster, "--timeout", 3600)
    assert after.returncode == 3, after.stderr
    found = re.search(r"start every node with --skip-entry (\d+)", one_line(after))
    assert found is not None

    shown = invoke("status", "--cluster", servers.cluster)
    assert shown.returncode == 1
    lines = shown.stdout.decode().splitlines()
    assert "the cluster has halted" in lines[0]
    assert f"has stopped applying at entry {found[1]}" in lines[0]
    assert [", halted" in line for line in lines[2:5]] == [True] * 3
    ran = json.loads(invoke("status", "--cluster", servers.cluster, "--json").stdout)
    assert {node["halted_at"] for node in ran["nodes"]} == {int(found[1])}
    assert max(node["term"] for node in ran["nodes"]) < 10

    for server in servers.servers.values():
        server.end()
        server.add("--skip-entry", found[1])
    servers.start()
    assert invoke("propose", "three", "--cluster", servers.cluster, "--timeout", 20).stdout.strip() == b"2"
