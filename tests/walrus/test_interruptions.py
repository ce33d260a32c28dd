"""Signal handlers that raise exceptions during calls: no acknowledged entry is lost, and no call hangs."""

import random
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from octopii.errors import LogPoisoned
from octopii.sim.filesystem import DiskOperation, MemoryFileSystem
from octopii.walrus import FsyncSchedule, Log, Milliseconds, NoFsync, SyncEach, Walrus
from tests.walrus import signal_storm
from tests.walrus.crashing import DIRECTORY
from tests.walrus.interrupting import Interrupter
from tests.walrus.random_steps import Program

SCHEDULES: dict[str, FsyncSchedule] = {"each": SyncEach(), "milliseconds": Milliseconds(2), "none": NoFsync()}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
@pytest.mark.parametrize(
    ("schedule", "share"),
    [
        *(pytest.param(name, 0.003, marks=() if name == "each" else pytest.mark.integration) for name in SCHEDULES),
        *(pytest.param(name, 1, marks=[pytest.mark.heavy, pytest.mark.timeout(7200)]) for name in SCHEDULES),
    ],
)
def test_interrupted_calls(schedule: str, share: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """An exception at any point of a program affects only the call that it interrupts."""
    monkeypatch.setattr("octopii.walrus.walrus._run_background", lambda *_arguments: None)  # forks copy no threads
    system = MemoryFileSystem()
    system.make_directory(DIRECTORY)
    program = Program(system, SCHEDULES[schedule], seed=5)
    rng = random.Random(1)
    interrupter = Interrupter(lambda: rng.random() < share)
    interrupter.run(program.run, program.check)
    program.check()
    program.open().close()
    assert interrupter.passed > 3000
    assert interrupter.failures == []


def _storm(directory: Path, schedule: str, *, threads: int, exceptions: int) -> None:
    """Run a program under real signals, and compare the log with what was acknowledged."""
    command = [sys.executable, signal_storm.__file__, directory, schedule, threads, exceptions]
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=3600, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    acknowledged = [tuple(map(int, line.split())) for line in done.stdout.splitlines()]
    assert len({thread for thread, _, _ in acknowledged}) == threads
    with Walrus(directory) as log:
        assert log.verify() == []
        entries = [entry.data for entry in log.read_from("t", 0, 1 << 40)]
    for thread, number, offset in acknowledged:
        assert entries[offset : offset + 3] == signal_storm.batch(thread, number)
    found = [tuple(map(int, data.split()[:3])) for data in entries]
    assert found == [(*found[start][:2], part) for start in range(0, len(found), 3) for part in range(3)]
    assert len(set(found)) == len(found)


@pytest.mark.slow_variants
@pytest.mark.parametrize("threads", [1, 4])
def test_real_signals(tmp_path: Path, threads: int) -> None:
    """Signals that interrupt one thread lose no entry of any thread, and leave no incomplete batch."""
    _storm(tmp_path / "log", "milliseconds", threads=threads, exceptions=150)


@pytest.mark.heavy
@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_many_real_signals(tmp_path: Path, schedule: str, threads: int) -> None:
    """The same for a longer time and for every schedule."""
    for _ in range(10):  # new logs, because each recovery reads all that was never synced
        _storm(tmp_path / "log", schedule, threads=threads, exceptions=200)
        shutil.rmtree(tmp_path / "log")


# --- one case each --------------------------------------------------------------------------------------------------


def _raise(error: BaseException) -> Callable[..., None]:
    def raise_it(*_arguments: object) -> None:
        raise error

    return raise_it


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_signal_handler_cannot_use_the_log(schedule: str) -> None:
    """It would wait for the call that it has interrupted. Otherwise it can use the log."""
    system = MemoryFileSystem()
    system.make_directory(DIRECTORY)
    log = Walrus(DIRECTORY, vfs=system, fsync_schedule=SCHEDULES[schedule])
    refused = []

    def handle(_operation: DiskOperation) -> None:
        system.faults.before = None
        for call in (lambda: log.append_for_topic("t", b"handler"), log.sync, log.close):
            with pytest.raises(RuntimeError, match="cannot use the log whose call it has interrupted"):
                call()
            refused.append(call)

    system.faults.before = handle
    log.batch_append_for_topic("t", [b"x", bytes(100_000)])  # writes to the file while it holds the lock
    assert len(refused) == 3
    if schedule == "each":
        log.append_for_topic("t", b"y")
        system.faults.before = lambda operation: handle(operation) if operation.kind == "datasync" else None
        log.append_for_topic("t", b"z")
        assert len(refused) == 6
    assert b"handler" not in [entry.data for entry in log.read_from("t", 0, 1 << 20)]
    log.close()


def test_entries_that_recovery_does_not_find() -> None:
    """If the disk has lost entries from before the interrupted call, the log reports it, and `sync` never succeeds."""
    system = MemoryFileSystem()
    system.make_directory(DIRECTORY)
    log = Walrus(DIRECTORY, vfs=system, fsync_schedule=NoFsync())
    log.append_for_topic("t", b"kept")
    log.sync()
    log.append_for_topic("t", b"gone")
    contents = system.contents(f"{DIRECTORY}/segment-00000001.wal")
    contents[contents.index(b"gone")] ^= 1
    with pytest.raises(KeyboardInterrupt):
        log.verify(_raise(KeyboardInterrupt()))
    for _ in range(2):
        with pytest.raises(LogPoisoned, match="have disappeared since they were written"):
            log.sync()
    assert [entry.data for entry in log.read_from("t", 0, 100)] == [b"kept"]
    log.close()


@pytest.mark.parametrize("kind", [Log, Walrus])
def test_a_log_that_nobody_uses_any_more(tmp_path: Path, kind: type[Log] | type[Walrus]) -> None:
    """If a log is deleted without `close`, its directory is free at once, and the next open recovers it."""
    log = kind(tmp_path / "log")
    log.append_for_topic("t", b"x")
    del log
    with Walrus(tmp_path / "log") as again:
        assert [entry.data for entry in again.read_from("t", 0, 100)] == [b"x"]
