"""A program that takes random steps on a log, for tests that interrupt its calls or let them fail."""

import random

from octopii.errors import LogClosed
from octopii.sim.filesystem import MemoryFileSystem, survive_none
from octopii.walrus import FsyncSchedule, Walrus
from tests.walrus.crashing import DIRECTORY, SMALL_BLOCK_BYTES, SMALL_SEGMENT_BLOCKS, ShellLog
from tests.walrus.model import Model, Read, Sizes, random_step

SIZES = Sizes(small=300, spanning=3000)
STEPS = 30


class Program:
    """Takes random steps on a log, and knows the expected contents."""

    def __init__(self, system: MemoryFileSystem, schedule: FsyncSchedule, seed: int) -> None:
        self.system = system
        self.schedule = schedule
        self.rng = random.Random(seed)
        self.model = Model()
        self.log: ShellLog | None = None

    def open(self) -> ShellLog:
        """Open the log if it is not open."""
        if self.log is None:
            walrus = Walrus(
                DIRECTORY,
                vfs=self.system,
                fsync_schedule=self.schedule,
                block_bytes=SMALL_BLOCK_BYTES,
                segment_blocks=SMALL_SEGMENT_BLOCKS,
            )
            self.log = ShellLog(walrus)
        return self.log

    def run(self, steps: int = STEPS) -> None:
        """Open the log, take steps, and close it."""
        log = self.open()
        for number in range(steps):
            self.take(log, number)
        log.close()
        self.log = None

    def take(self, log: ShellLog, number: int) -> None:
        """Take one step, which an exception may interrupt."""
        model = self.model
        step = random_step(self.rng, model, topics=("a", "b"), sizes=SIZES, tag=f"{number}")
        before = model.topic(step.topic).cursor(step.cursor) if isinstance(step, Read) else 0
        model.begin(step)
        entries = log.take(step)
        if isinstance(step, Read):
            model.finish_read(step, before, [bytes(entry.data) for entry in entries])
        model.settle()

    def check(self) -> None:
        """Check the contents of the log, also after a power loss, and that it still works."""
        log = self.open()
        try:
            log.sync()
        except LogClosed:  # `close` was interrupted
            log.close()
            self.log = None
            log = self.open()
        shown = log.look()
        self.model.check(shown)
        self.model.adopt(shown)
        after = Program(self.system.after_crash(survive_none), self.schedule, 0)
        self.model.check(after.open().look())
        assert log.log.verify() == []
        self.run(3)
        self.model.check(self.open().look())
