"""The power fails while threads append to a write-ahead log, read it and trim it."""

import collections
import subprocess

import pytest

from octopii.walrus import Walrus
from tests.checks.tidy import ROOT
from tests.integration.power import writer
from tests.integration.power.cuts import cut_power
from tests.integration.power.tracing import Trace
from tests.support.waiting import wait_long

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("mounts"), pytest.mark.timeout(600)]

ANY_OPERATION = ""
SEGMENT_SYNC = r"datasync .*\.wal$"
SEGMENT_CHANGE = r"\.(allocate|release|truncate|remove|sync_directory) |/superblock"


class LogOnVolume:
    """A write-ahead log, and the record of what it has acknowledged to its writers."""

    def __init__(self, volume, name="log", schedule="sync-each"):
        self._volume = volume
        self._directory = volume.directory / name / "wal"  # the log has to make its parent durable too
        self._schedule = schedule
        self._events = volume.image.with_name(f"{name}.events")
        self.trace = Trace(volume.image.with_name(f"{name}.trace"))

    def cut_power_at(self, pattern, count, write_back=None):
        """Run a writer up to a breakpoint, and cut the power there."""
        self.trace.set_breakpoint(pattern, count)
        command = [*self.trace.command, writer.__file__, self._directory, self._schedule]
        with self._events.open("ab") as events, subprocess.Popen(command, stdout=events, cwd=ROOT) as process:
            try:
                wait_long(lambda: self.trace.has_stopped() or process.poll() is not None)
                cut_power([self._volume], [process], write_back=write_back)
            finally:
                process.kill()
        self.trace.clear_breakpoint()

    def reported(self, event):
        """Return the last offset that a writer has reported for an event, by topic."""
        offsets = collections.Counter()
        for name, topic, offset in map(str.split, self._events.read_text().splitlines()):
            if name == event:
                assert int(offset) > offsets[topic], f"{event} twice: offset {offset} of {topic}"
                offsets[topic] = int(offset)
        return offsets

    def check(self):
        """Assert that the log opens intact, with whole batches and every acknowledged append, read and trim."""
        with Walrus(self._directory, segment_blocks=writer.SEGMENT_BLOCKS) as log:
            assert not log.corruption
            assert not log.verify()
            for topic, appended in self.reported("appended").items():
                assert log.stats(topic).next_offset >= appended, "acknowledged entries are lost"

            for topic, batch_entries in writer.BATCH_ENTRIES.items():
                stats = log.stats(topic)
                assert stats.next_offset % batch_entries == 0
                assert stats.cursors.get("default", 0) >= self.reported("read")[topic]
                assert stats.first_offset >= self.reported("trimmed")[topic]
                assert stats.first_offset <= self.reported("trimming")[topic]
                intact = [each.offset for each in log.read(topic) if each.data == writer.payload(topic, each.offset)]
                assert intact == list(range(stats.first_offset, stats.next_offset))


def test_a_log_syncs_through_the_real_file_system(volume):
    """These tests run the code that the simulator replaces."""
    log = LogOnVolume(volume)
    log.cut_power_at(SEGMENT_SYNC, 10)
    assert log.trace.operations() >= {"RealFile.datasync", "RealFileSystem.sync_directory"}


def test_a_log_without_syncs_loses_entries(volume):
    """This is the control: under `NoFsync`, the check of the other tests finds a loss."""
    log = LogOnVolume(volume, schedule="no-fsync")
    log.cut_power_at(r"\.allocate ", 4)
    with pytest.raises(AssertionError, match="acknowledged entries are lost"):
        log.check()


@pytest.mark.parametrize("is_torn", [False, True], ids=["dropped", "torn"])
def test_a_log_keeps_what_it_has_acknowledged(volume, rng, is_torn):
    """Appends, reads and trims survive, whatever happens to the writes that are waiting for a sync."""
    log = LogOnVolume(volume)
    for _ in range(3):
        log.cut_power_at(SEGMENT_SYNC, rng.randint(100, 200), write_back=rng if is_torn else None)
        log.check()
    assert log.reported("trimmed")


def test_a_log_survives_a_cut_during_its_creation(volume, rng):
    """The log opens after a cut before any of the operations that precede its first acknowledgement."""
    for count in range(1, 50):
        log = LogOnVolume(volume, f"log-{count}")
        log.cut_power_at(ANY_OPERATION, count, write_back=rng)
        log.check()
        if log.reported("appended"):
            return
    pytest.fail("no writer has reached its first acknowledgement")


def test_a_log_survives_a_cut_while_its_segments_change(volume, rng):
    """Nothing acknowledged is lost while the log allocates space or updates its superblock."""
    log = LogOnVolume(volume)
    for count in rng.sample(range(10, 30), 4):
        log.cut_power_at(SEGMENT_CHANGE, count, write_back=rng)
        log.check()
    assert log.reported("appended")


def test_a_log_survives_a_cut_during_its_recovery(volume, rng):
    """Nothing acknowledged is lost if the power fails again in the first operations after a cut."""
    log = LogOnVolume(volume)
    for count in range(1, 5):
        log.cut_power_at(SEGMENT_SYNC, rng.randint(20, 40), write_back=rng)
        log.cut_power_at(ANY_OPERATION, count, write_back=rng)
        log.check()
    assert log.reported("appended")
