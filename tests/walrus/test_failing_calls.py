"""One call of the operating system fails: nothing acknowledged is lost, and `sync` returns only if all is durable."""

import contextlib
import errno
import os
import random

import pytest

from octopii.errors import CorruptLogError, LogClosed, LogFull, LogPoisoned
from octopii.sim.filesystem import DiskOperation, MemoryFile, MemoryFileSystem
from octopii.walrus import FsyncSchedule, NoFsync, SyncEach
from tests.walrus.crashing import DIRECTORY
from tests.walrus.random_steps import Program

CODES = (errno.ENOSPC, errno.EMFILE, errno.EIO, errno.EDQUOT)
SCHEDULES: dict[str, FsyncSchedule] = {"each": SyncEach(), "none": NoFsync()}


class FailingFileSystem(MemoryFileSystem):
    """Counts the calls that the system may refuse, and lets some of them fail from the chosen one on."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0
        self.first = 0
        self.code = 0
        self.faults.before = self.faults.before_read = self._count

    def open(self, path: str, *, create: bool = False, writable: bool = True) -> MemoryFile:
        self._fail(path)
        return super().open(path, create=create, writable=writable)

    def _count(self, operation: DiskOperation) -> None:
        if operation.kind != "store":  # a store into a mapping is no call
            self._fail(operation.path)

    def _fail(self, path: str) -> None:
        self.calls += 1
        # A table of descriptors stays full for a while.
        if self.first <= self.calls < self.first + (4 if self.code == errno.EMFILE else 1):
            raise OSError(self.code, os.strerror(self.code), path)


def _run(schedule: str, call: int, code: int) -> int:
    """Run a program in which this call fails; return how many calls it has made."""
    system = FailingFileSystem()
    system.make_directory(DIRECTORY)
    program = Program(system, SCHEDULES[schedule], seed=call % 5)
    system.first, system.code = system.calls + call if call else 1 << 60, code
    with contextlib.suppress(OSError, LogFull, LogPoisoned, CorruptLogError):
        program.run()
    calls = system.calls
    system.first = 1 << 60
    if program.log is not None:
        try:
            program.log.sync()
        except (LogPoisoned, LogClosed):
            program.log.close()
            program.log = None
    program.check()
    program.open().close()
    return calls


@pytest.mark.slow
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_failing_call(schedule: str) -> None:
    """A sample of all calls, each with an error of its own."""
    calls = _run(schedule, 0, 0)
    for number, call in enumerate(random.Random(2).sample(range(1, calls), 40)):
        _run(schedule, call, CODES[number % len(CODES)])


@pytest.mark.heavy
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("code", CODES, ids=errno.errorcode.get)
def test_every_failing_call(schedule: str, code: int) -> None:
    """Every call fails once with every error."""
    for call in range(1, _run(schedule, 0, 0)):
        _run(schedule, call, code)
