"""The driver of real and simulated nodes: one pass, and a graceful shutdown."""

import random
from collections.abc import Callable

import pytest

from octopii.config import Config
from octopii.replica.disk.data_directory import DataDirectory
from octopii.replica.driver import ReplicaDriver
from octopii.replica.replica import Replica
from octopii.sim.filesystem import MemoryFileSystem
from octopii.walrus import SyncTicket
from tests.replica.parts import idle_connections


class Recorder:
    """The environment of a driver, which records all calls."""

    def __init__(self) -> None:
        config = Config(node_id=1, is_initial_leader=True, data_dir="/node-1")
        directory = DataDirectory(config, vfs=MemoryFileSystem(), storage_id=b"s" * 16)
        self.replica = Replica(
            config, directory, idle_connections(), rng=random.Random(1), secret=b"secret", now=0.0, wall=0
        )
        self.syncs: list[SyncTicket] = []
        self.calls: list[str] = []
        self.driver = ReplicaDriver(
            self.replica,
            send=lambda _peer, _messages: None,
            reply=lambda _replies: False,
            start_work=lambda _items: self.calls.append("work"),
            start_sync=self.syncs.append,
            close_where=lambda _condition: self.calls.append("close unwanted"),
        )

    async def until(self, condition: Callable[[], bool]) -> None:
        """Record whether the condition was true."""
        self.calls.append(f"until {condition()}")

    async def disconnect(self) -> None:
        """Record the call."""
        self.calls.append("disconnect")

    async def finish_work(self) -> None:
        """Record the call."""
        self.calls.append("finish work")

    def stop(self) -> None:
        """Run a shutdown, which never waits here."""
        stop = self.driver.stop(until=self.until, disconnect=self.disconnect, finish_work=self.finish_work)
        try:
            stop.send(None)
        except StopIteration:
            return
        raise AssertionError("the stop waits for something")


def test_a_pass_closes_the_clients_of_a_node_that_has_joined_a_cluster() -> None:
    """The sync of the new cluster's first entries begins in the same pass."""
    recorder = Recorder()
    recorder.replica.tick(0.1, 10**8)
    recorder.driver.run_pass()
    assert recorder.calls == ["close unwanted"]
    assert recorder.driver.is_syncing
    assert len(recorder.syncs) == 1


def test_a_stop_accepts_nothing_more_before_it_waits_for_the_disk() -> None:
    """The data directory is closed at the end, and another process can open it."""
    recorder = Recorder()
    recorder.driver.run_pass()
    recorder.stop()
    assert recorder.calls == ["disconnect", "until True", "finish work"]
    assert recorder.driver.is_stopped
    assert recorder.replica.availability.refusal is not None


def test_a_stop_leaves_the_log_open_while_its_disk_hangs() -> None:
    """Closing it would need the disk. The next start recovers as after a crash."""
    recorder = Recorder()
    recorder.replica.tick(0.1, 10**8)
    recorder.driver.run_pass()
    recorder.stop()
    assert recorder.calls[-2:] == ["until False", "finish work"]
    assert recorder.replica.availability.refusal is None


@pytest.mark.parametrize(
    ("is_sick", "reason"),
    [
        (False, "earlier work did not end in time; raise stop_timeout"),
        (True, "it is stuck in earlier work"),
    ],
)
def test_a_stop_says_why_earlier_work_has_prevented_its_snapshot(
    is_sick: bool, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Only a node that is not sick gets the advice to raise `stop_timeout`."""
    recorder = Recorder()
    recorder.replica.tick(0.1, 10**8)
    recorder.driver.run_pass()  # begins a sync that never ends
    recorder.replica.core.pipeline.applied_index = 1
    recorder.replica.availability.is_sick = is_sick
    recorder.stop()
    assert f"stops without a snapshot ({reason}" in caplog.text
