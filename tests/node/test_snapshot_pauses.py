"""The check of a new snapshot pauses for other threads, unless a stop or a deploy waits for it."""

import pytest

from octopii import BlockingNode, Config
from octopii.machines import KvStateMachine
from octopii.node import workers
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.gate import ActiveProgram, Standing
from tests.node.cluster import free_addresses

pytestmark = pytest.mark.slow


@pytest.fixture
def threads(monkeypatch):
    """The apply threads that have started. Each one has `pauses`, the seconds that it has waited in each step."""
    found, initialize = [], workers.ApplyThread.__init__

    def record(thread, *arguments, **options):
        initialize(thread, *arguments, **options)
        thread.pauses = []
        thread._stopping.wait = thread.pauses.append
        found.append(thread)

    monkeypatch.setattr(workers.ApplyThread, "__init__", record)
    monkeypatch.setattr(workers, "READ_BACK_RUN_SECONDS", 0)
    return found


@pytest.fixture
def node(threads, tmp_path):
    (address,) = free_addresses(1)
    with BlockingNode(Config(node_id=1, bind_addr=address, data_dir=tmp_path, is_initial_leader=True)) as node:
        node.propose(b"SET a 1")
        yield node


def test_a_serving_node_pauses(node, threads):
    """Commands need the GIL meanwhile."""
    node.force_snapshot()
    assert set(threads[0].pauses) == {workers.READ_BACK_PAUSE_SECONDS}


def test_a_stopping_node_does_not_pause(node, threads):
    """Its connections are closed."""
    node.shutdown()
    assert set(threads[0].pauses) == {0}


def test_a_node_that_holds_commands_does_not_pause(threads):
    """The commands wait for this snapshot."""
    applier = Applier(KvStateMachine(), timer=float)
    applier.state.gate.standing = Standing(ActiveProgram("old", held_at=5, held_for="new"))
    thread = workers.ApplyThread(applier, None, name="held", on_result=print, on_brief_result=print, on_error=print)
    thread._pause()
    thread.stop()
    assert thread.pauses == [0]
