"""Runs nodes and clients of earlier releases beside those of the present code."""

import contextlib
import json
import os
import subprocess
import sys
from unittest import mock

import pytest

from tests.cli.processes import invoke
from tests.releases.commits import COMMITS, unpack_source
from tests.releases.history import require_history
from tests.support.processes import Servers
from tests.support.waiting import wait_until

PROGRAM = """
from octopii import TypedStateMachine, command

class Tally(TypedStateMachine{keyword}):
    counts: dict[str, int]

    @command
    def add(self, name: str) -> int:
        self.counts[name] = self.counts.get(name, 0) + 1
        return self.counts[name]
"""

KEYWORDS = {"2.0": ", transactional=False", "present": ", transactional=True"}
"""What the class of `PROGRAM` chooses, in the releases that demand a choice."""


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    """The environment that selects each release, with the module `tally`."""

    class Releases(dict):
        def __missing__(self, name):  # most modules need only two of them
            return self.setdefault(name, unpack(name, tmp_path_factory.mktemp("release")))

    return Releases()


def unpack(name, directory):
    """Put a release and the module `tally` into a directory, and return the environment that selects them."""
    release = {"PYTHONPATH": str(directory)}
    (directory / "tally.py").write_text(PROGRAM.format(keyword=KEYWORDS.get(name, "")))
    if name in COMMITS:
        require_history(name)
        unpack_source(name, directory)
        assert python(release, "import octopii; print(octopii.__file__)").startswith(str(directory))
    return release


def python(release, code):
    """Run code with a release, and return all that it prints."""
    ran = subprocess.run(
        [sys.executable, "-c", code], env=os.environ | release, capture_output=True, text=True, check=False, timeout=60
    )
    return ran.stdout + ran.stderr


def servers(directory, size=3, *extra):
    directory.mkdir(exist_ok=True)
    settings = directory / "settings.toml"
    settings.write_text("digest_interval = 0.2\nlog_keep_entries = 0\n")
    return contextlib.closing(
        Servers(directory, size, extra=("--state-machine", "tally:Tally", "--config", settings, *extra))
    )


def start(cluster, node_id, release):
    """Start a node with a release, or restart it."""
    server = cluster.servers[node_id]
    assert server.process is None or server.end() == 0
    with mock.patch.dict(os.environ, release):
        server.start()


def statuses(cluster):
    """Return the status of each node."""
    return json.loads(invoke("status", "--json", "--cluster", cluster.cluster).stdout)["nodes"]


def add(release, address):
    """Call with the client of a release."""
    code = f"import octopii, tally\nwith octopii.BlockingClient({address!r}) as c: print(c.call(tally.Tally.add, 'x'))"
    return int(python(release, code))


def assert_agreement(cluster, client, *, version):
    """All nodes have this cluster version, and the same digests."""
    wait_until(lambda: [each.get("cluster_version") for each in statuses(cluster)] == [version] * len(cluster.servers))
    index = client.read_index()
    client.kv.put("compare", "now")
    wait_until(lambda: all(each["digest"]["agreed_index"] > index for each in statuses(cluster)))
    assert not [each for each in statuses(cluster) if each["failure"] or each["digest"]["diverged"]]


def versions(cluster):
    return [cluster.status(node_id)["cluster_version"] for node_id in cluster.servers]
