"""The snapshot at the stop of an embedded node does not hold up the stop, nor the end of the program."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from octopii import BlockingNode, Config
from octopii.machines import KvStateMachine
from octopii.net.clock import boot_time
from octopii.node.driver import LAST_SYNC_SECONDS
from tests.node.cluster import free_addresses
from tests.support.sampling import sample
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def config(directory):
    (address,) = free_addresses(1)
    return Config(node_id=1, bind_addr=address, data_dir=directory, is_initial_leader=True, election_timeout=0.3)


def snapshot_files(directory):
    return sorted(path.name for path in directory.glob("snapshot-*"))


class StopClock:
    """The clock of a node during its stop. Only the test advances it, so a stop that waits too long never ends."""

    def __init__(self):
        self.seconds = 0.0
        self._began = 0.0

    def _now(self):
        return self._began + self.seconds

    def stop_node(self, node):
        """Shut a node down on this clock."""
        self._began = boot_time()
        with ThreadPoolExecutor(1) as pool, mock.patch("octopii.node.driver.boot_time", self._now):
            stopping = pool.submit(node.shutdown)
            wait_until(stopping.done, "the node has stopped")
            stopping.result()


@pytest.mark.parametrize("form", sample(["call", "generator", "frozen view"], "generator"))
def test_an_endless_snapshot_is_abandoned(tmp_path, caplog, form):
    """The next node has the state from the log. If the snapshot ends after all, it leaves the directory alone."""
    clock = StopClock()
    release = threading.Event()
    stuck = []

    def join(timeout=None):
        if not release.is_set():
            assert timeout is not None, "the stop would wait for the snapshot forever"
            clock.seconds += timeout
        threading.Thread.join(stuck[0], timeout)

    def wait():
        stuck.append(threading.current_thread())
        stuck[0].join = join
        clock.seconds += settings.stop_timeout - LAST_SYNC_SECONDS / 2  # only the last sync has time left
        release.wait(60.0)
        return b"late"

    def chunks():
        yield b"early"
        yield wait()

    class Stuck(KvStateMachine):
        def snapshot(self):
            if release.is_set():
                return super().snapshot()
            return {"call": wait, "generator": chunks, "frozen view": lambda: chunks}[form]()

        def verify_snapshot(self, data):
            return None

    settings = config(tmp_path).replace(stop_timeout=1)
    try:
        with BlockingNode(settings, Stuck()) as node:
            node.propose(b"SET a 1")
            clock.stop_node(node)
        assert clock.seconds < 4.0
        assert "stops without a snapshot (it did not end in time; raise stop_timeout, which is 1 s)" in caplog.text
        assert snapshot_files(tmp_path) == []
        with BlockingNode(settings, Stuck()) as node:
            assert node.query(b"GET a") == b"1"
            release.set()
            stuck[0].join()
            assert snapshot_files(tmp_path) == []
    finally:
        release.set()


def test_a_stop_waits_for_the_snapshot_of_a_large_state(tmp_path):
    """A million records take over five seconds. The stop ends with the snapshot, long before its timeout."""
    clock = StopClock()

    class Large(KvStateMachine):
        def snapshot(self):
            clock.seconds += 6.0
            time.sleep(6.0)  # the waits for threads use the real clock
            return super().snapshot()

    with BlockingNode(config(tmp_path), Large()) as node:
        node.propose(b"SET a 1")
        clock.stop_node(node)
    assert len(snapshot_files(tmp_path)) == 1


def test_a_node_that_fails_during_its_stop_waits_no_longer(tmp_path, caplog):
    """It runs no more passes, so its snapshot would never end."""

    class Failing(KvStateMachine):
        def snapshot(self):
            driver._from_thread(driver.fail, OSError("the disk is gone"))
            return super().snapshot()

    with BlockingNode(config(tmp_path).replace(stop_timeout=20), Failing()) as node:
        node.propose(b"SET a 1")
        driver = node._thread.driver
        StopClock().stop_node(node)
    assert "stop_timeout" not in caplog.text


PROGRAM = """
import atexit, sys, time
from octopii import BlockingNode, Config
from octopii.machines import KvStateMachine

class Endless(KvStateMachine):
    def snapshot(self):
        return lambda: time.sleep(1000)

is_endless = sys.argv[3] == "True"
config = Config(node_id=1, bind_addr=sys.argv[1], data_dir=sys.argv[2], is_initial_leader=True, election_timeout=0.3)
node = BlockingNode(config.replace(stop_timeout=1 if is_endless else 5), Endless() if is_endless else KvStateMachine())
node.start()
node.propose(b"SET a 1")
node.shutdown() if is_endless else atexit.register(node.shutdown)
"""


@pytest.mark.parametrize("is_endless", [False, pytest.param(True, marks=pytest.mark.heavy)])
def test_the_interpreter_ends(tmp_path, is_endless):
    """A stop in an `atexit` function takes the snapshot, and an abandoned one is not waited for."""
    command = [sys.executable, "-c", PROGRAM, free_addresses(1)[0], tmp_path, str(is_endless)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=30.0, check=True)
    assert "Traceback" not in ran.stderr
    assert len(snapshot_files(tmp_path)) == (not is_endless)
