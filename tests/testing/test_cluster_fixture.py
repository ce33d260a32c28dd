"""The fixture `octopii_cluster` gives a test real nodes, and their failures."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from octopii import CallTimeout, NotApplied, OctopiiError, TooLarge, TypedStateMachine, command
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.manual.documents import blocks
from tests.node.cluster import free_addresses

pytestmark = pytest.mark.integration

StartCluster = Callable[..., LocalCluster]


def test_acknowledged_writes_survive_every_failure(octopii_cluster: StartCluster) -> None:
    """A killed leader, a paused one and a restart of all nodes lose nothing, and each time another node leads."""
    cluster = octopii_cluster(KvStateMachine, nodes=3)
    assert cluster.client.propose(b"SET a 1") == b"OK"
    killed = cluster.kill_leader()
    assert killed not in cluster.nodes
    assert cluster.client.query(b"GET a") == b"1"
    cluster.restart()
    assert cluster.nodes.keys() == {1, 2, 3}
    paused = cluster.leader.id
    cluster.pause(paused)
    assert cluster.client.propose(b"SET b 2") == b"OK"
    assert cluster.leader.id != paused
    cluster.resume()
    cluster.restart(1, 2, 3)
    assert cluster.client.query(b"GET a") == b"1"
    assert cluster.client.query(b"GET b") == b"2"


def test_a_paused_majority_answers_nothing(octopii_cluster: StartCluster) -> None:
    """With two of three nodes paused, a write does not end; after they continue, the next one does."""
    cluster = octopii_cluster(KvStateMachine)
    for node_id in (2, 3):
        cluster.pause(node_id)
    with pytest.raises((CallTimeout, NotApplied)):
        cluster.client.propose(b"SET a 1", timeout=0.5)
    cluster.resume()
    assert cluster.client.propose(b"SET a 2") == b"OK"


def test_pause_returns_once_the_node_has_stopped(octopii_cluster: StartCluster) -> None:
    """A callback that was already due could otherwise answer a later request."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    rounds, has_ended = [], False

    def work() -> None:
        time.sleep(0.02)
        rounds.append(None)
        if not has_ended:
            asyncio.get_running_loop().call_soon(work)

    cluster.nodes[1]._thread.run_on_driver(lambda _driver: work())
    cluster.pause(1)
    before, has_ended = len(rounds), True
    time.sleep(0.1)
    assert len(rounds) == before


def test_settings_and_size_can_be_chosen(octopii_cluster: StartCluster) -> None:
    """One node is a cluster, too, and settings of `Config` reach every node; two clusters run side by side."""
    one, other = (octopii_cluster(KvStateMachine, nodes=1, max_command_bytes=size) for size in (100, 200))
    assert [list(cluster.nodes) for cluster in (one, other)] == [[1], [1]]
    assert one.addresses != other.addresses
    for cluster, size in ((one, 100), (other, 200)):
        assert cluster.leader.propose(b"SET b ".ljust(size, b"x")) == b"OK"
        with pytest.raises(TooLarge):
            cluster.leader.propose(b"SET b ".ljust(size + 1, b"x"))
    one.client.propose(b"SET a 1")
    assert other.client.query(b"GET a") != b"1"


def test_a_halt_advises_what_a_test_can_do(octopii_cluster):
    """The fixture has no way to skip an entry, and a test has no data to save."""

    class Prices(TypedStateMachine, transactional=False):
        @command
        def load(self) -> None:
            Path("/nonexistent").read_text()

    with pytest.raises(OctopiiError, match="correct the command, and run the test again") as raised:
        octopii_cluster(Prices, nodes=1).client.call(Prices.load)
    assert "skip" not in str(raised.value)


def test_an_instance_in_place_of_the_class_is_explained(octopii_cluster: StartCluster) -> None:
    """A single node takes an instance, so the mistake is an easy one."""
    with pytest.raises(TypeError, match="pass the class KvStateMachine, not the instance"):
        octopii_cluster(KvStateMachine())


def run_pytest(directory: Path, *arguments: str, **variables: str) -> str:
    """Return the output of a project's tests, which have to pass."""
    command = [sys.executable, "-m", "pytest", "-q", "-Werror", "--assert=plain", "-poctopii.pytest_plugin", *arguments]
    log = directory / "pytest.log"
    command.append(f"--log-file={log}")
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | variables
    ran = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "Warning: " not in log.read_text()  # Octopii logs most of its warnings instead of raising them
    return ran.stdout + ran.stderr


def example(page: str, words: str) -> str:
    """Return the only Python block of a page of the manual that contains these words."""
    (text,) = (text for kind in ("py", "python") for text in blocks(f"docs/{page}.md", kind) if words in text)
    return text


def test_the_manual_s_test_of_determinism_passes(tmp_path: Path) -> None:
    """It checks the first class of the guide."""
    (tmp_path / "inventory.py").write_text(example("guide", "def count"))
    (tmp_path / "test_inventory.py").write_text(example("application-tests", "command_sequences"))
    assert "1 passed" in run_pytest(tmp_path)


def test_the_manual_s_test_of_an_application_passes(tmp_path: Path) -> None:
    """None of its modules needs OCTOPII_CLUSTER, and without the variable there is no warning."""
    (tmp_path / "shop.py").write_text(example("develop", "class Shop"))
    (tmp_path / "web.py").write_text(example("develop", "Flask(__name__)"))
    (tmp_path / "test_web.py").write_text(example("application-tests", "import create_app"))
    assert "OCTOPII_CLUSTER" not in run_pytest(tmp_path)


EACH_TEST_SETS_ITS_FLAG = """
@pytest.mark.parametrize(("flag", "page"), [("on", b"hello, new shop"), ("off", b"hello")])
def test_the_page(cluster, flag, page):
    cluster.client.kv.put("flags/new-shop", flag)
    assert flags.app({}, lambda *_head: None) == [page]
    assert flags.client().kv.get("flags/new-shop").value == flag.encode()
"""


def test_the_manual_s_fixture_replaces_a_cached_client(tmp_path: Path) -> None:
    """The second test must not get the client or the mirror of the first one."""
    (tmp_path / "flags.py").write_text(example("index", "# flags.py"))
    (tmp_path / "test_flags.py").write_text(example("application-tests", "cache_clear") + EACH_TEST_SETS_ITS_FLAG)
    assert "2 passed" in run_pytest(tmp_path)


REMOVES_THE_VARIABLE = """
import os
import pytest

os.environ["OCTOPII_CLUSTER"] = os.environ["OTHER"]

@pytest.fixture(autouse=True)
def too_late(monkeypatch):
    monkeypatch.delenv("OCTOPII_CLUSTER")

@pytest.mark.parametrize("number", range(2))
def test_with_a_cluster(octopii_cluster, number): ...

def test_without_one(): ...
"""


@pytest.mark.parametrize(("arguments", "count"), [([], 1), (["-pxdist", "-n1"], 1), (["-k", "without"], 0)])
def test_the_terminal_names_the_other_cluster(tmp_path: Path, arguments: list[str], count: int) -> None:
    """It does so once, even if the tests remove the variable: a client that was created at import has read it."""
    (tmp_path / "test_it.py").write_text(REMOVES_THE_VARIABLE)
    (other,) = free_addresses(1)
    assert run_pytest(tmp_path, *arguments, OTHER=other).count(f"another cluster, {other}") == count
