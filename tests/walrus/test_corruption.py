"""Changed bytes, blocks and files.

In a log that was closed, every change of live data raises an error: on opening, on reading, or in `verify`. After a
crash, the last writes may be cut off instead, because nothing later confirms them. The log never shows a wrong entry,
and is never shortened without an error.
"""

import random
from collections.abc import Callable

import pytest

from octopii.errors import WalrusError
from octopii.sim.filesystem import MemoryFileSystem, survive_all
from tests.support.sampling import sample
from tests.walrus.crashing import DIRECTORY, SMALL_BLOCK_BYTES, CoreLog, play
from tests.walrus.model import Append, Batch, Commit, Delete, Model, Replace, Seen, Step, Trim, Truncate, absent
from tests.walrus.oracle_reader import Oracle

first_half: list[Step] = [
    *(Append("a", f"a{number}|".encode() * (number % 5 + 1)) for number in range(12)),
    *(Append("b", f"b{number}|".encode() * 20) for number in range(14)),
    Batch("ü", (b"one", b"", b"three" * 150, b"four")),
    Append("gone", b"short life"),
    Truncate("a", 10),
]
second_half: list[Step] = [
    Append("a", b"new ten"),
    Replace("b", 12, (b"new twelve", b"new thirteen", b"fourteen")),
    Trim("b", 11),
    Append("a", b"span" * 400),
    Commit("b", "a", 12),
    Delete("gone"),
    Append("ü", b"five"),
    Append("b", b"fifteen" * 30),
    Append("b", b"sixteen"),
]
last: Step = Append("b", b"the last one")
SHARES = 8
FREE_SAMPLE = 40
SLOT_BYTES = 128


class Subject:
    """A directory to corrupt, with its contents, and what the log may show."""

    def __init__(self, *, closed: bool) -> None:
        self.closed = closed
        system = MemoryFileSystem()
        system.make_directory(DIRECTORY)
        log = CoreLog(system)
        self.model = Model()
        play(log, self.model, first_half)
        self.earlier = system.clone()
        play(log, self.model, second_half)
        log.take(last)
        self.model.begin(last)  # the last group: nothing later vouches for it
        self.intact = log.look()
        if closed:
            log.close()
            self.model.settle()
        self.system = system.after_crash(survive_all)
        self.paths = [f"{DIRECTORY}/{name}" for name in self.system.list_directory(DIRECTORY) if name != "lock"]
        oracle = Oracle({path.rsplit("/", 1)[1]: bytes(self.system.contents(path)) for path in self.paths})
        self.live = {
            (f"{DIRECTORY}/{name}", position) for name, start, stop in oracle.extents for position in range(start, stop)
        }
        self.blocks = [
            (f"{DIRECTORY}/{name}", slice(start, start + SMALL_BLOCK_BYTES)) for name, start in oracle.places
        ]

    def judge(self, corrupt: MemoryFileSystem, *, live: bool) -> str | None:
        """Return None if live changes in a closed log are detected, and no wrong entry is shown."""
        complaint = ""
        shown: dict[str, Seen] = {}
        try:
            log = CoreLog(corrupt)
            shown = log.look()
            complaint = "".join(map(str, log.log.verify()[:1]))
        except WalrusError as error:
            complaint = repr(error)
        if not complaint:
            if self.closed and live:
                return "goes unnoticed"
            if self.closed and shown != self.intact:
                return f"changes what is shown: {shown}"
            try:
                self.model.check(shown)
            except AssertionError as error:
                return f"loses what was vouched for: {error}"
        for topic, seen in shown.items():
            whole = self.intact.get(topic, absent)
            entries = dict(enumerate(whole.items, whole.first))
            if any(entries.get(offset) != data for offset, data in enumerate(seen.items, seen.first)):
                return f"shows a wrong entry: {seen}"
        return None


@pytest.fixture(scope="module", params=[True, False], ids=["closed", "crashed"])
def subject(request: pytest.FixtureRequest) -> Subject:
    """Create a small log with several topics, which was closed or has crashed."""
    return Subject(closed=request.param)


def _report(problems: list[str]) -> None:
    assert not problems, f"{len(problems)} problems:\n" + "\n".join(problems[:10])


def _report_blocks(subject: Subject, problems: list[str]) -> None:
    """Report blocks. After a crash, the last block may be lost together with what only it confirms."""
    _report(problems if subject.closed else [problem for problem in problems if "loses" not in problem])


@pytest.mark.slow
@pytest.mark.parametrize("share", sample(range(SHARES), 0))
def test_flipped_bytes(subject: Subject, share: int) -> None:
    """Flip one bit of each live byte, of each header byte, and of one in forty other bytes."""
    rng = random.Random(7)
    problems = []
    number = 0
    for path in subject.paths:
        for position in range(len(subject.system.contents(path))):
            live = (path, position) in subject.live
            bit = 1 << rng.randrange(8)
            if live or rng.randrange(FREE_SAMPLE) == 0:
                number += 1
                if number % SHARES == share:
                    corrupt = subject.system.clone()
                    corrupt.contents(path)[position] ^= bit
                    problem = subject.judge(corrupt, live=live)
                    if problem:
                        problems.append(f"{path} byte {position} bit {bit}: {problem}")
    assert number > 1000
    _report(problems)


def test_swapped_blocks(subject: Subject) -> None:
    """Two exchanged blocks are detected."""
    problems = []
    for index, (path, place) in enumerate(subject.blocks):
        for other_path, other in subject.blocks[:index]:
            corrupt = subject.system.clone()
            one, two = corrupt.contents(path), corrupt.contents(other_path)
            if bytes(one[place]) == bytes(two[other]):
                continue
            one[place], two[other] = bytes(two[other]), bytes(one[place])
            live = (path, place.start) in subject.live or (other_path, other.start) in subject.live
            problem = subject.judge(corrupt, live=live)
            if problem:
                problems.append(f"{path} {place.start} and {other_path} {other.start}: {problem}")
    _report_blocks(subject, problems)


def _changed(subject: Subject, change: Callable[[bytearray, str, slice], None]) -> list[str]:
    """Change one block after the other, and check the live ones of a closed log strictly."""
    problems = []
    for path, place in subject.blocks:
        corrupt = subject.system.clone()
        before = bytes(corrupt.contents(path)[place])
        change(corrupt.contents(path), path, place)
        after = bytes(corrupt.contents(path)[place])
        if after == before:
            continue
        live = any(
            (path, place.start + at) in subject.live
            for at, (old, new) in enumerate(zip(before, after, strict=True))
            if old != new
        )
        problem = subject.judge(corrupt, live=live)
        if problem:
            problems.append(f"{path} block at {place.start}: {problem}")
    return problems


def test_zeroed_blocks(subject: Subject) -> None:
    """A block of zeros is detected."""

    def zero(data: bytearray, _path: str, place: slice) -> None:
        data[place] = bytes(SMALL_BLOCK_BYTES)

    _report_blocks(subject, _changed(subject, zero))


def test_stale_blocks(subject: Subject) -> None:
    """In a closed log, a block with old contents is detected."""

    def restore(data: bytearray, path: str, place: slice) -> None:
        if subject.earlier.exists(path):
            data[place] = subject.earlier.contents(path)[place]

    _report_blocks(subject, _changed(subject, restore))


def test_stale_slots(subject: Subject) -> None:
    """A slot with old contents is detected, unless it belongs to the last writes before a crash."""
    problems = []
    for path in subject.paths:
        if not path.endswith(".wal") or not subject.earlier.exists(path):
            continue
        first_block = min(place.start for block_path, place in subject.blocks if block_path == path)
        for start in range(0, first_block, SLOT_BYTES):
            corrupt = subject.system.clone()
            slot = slice(start, start + SLOT_BYTES)
            live = (path, start) in subject.live
            if not live or corrupt.contents(path)[slot] == subject.earlier.contents(path)[slot]:
                continue
            corrupt.contents(path)[slot] = subject.earlier.contents(path)[slot]
            problem = subject.judge(corrupt, live=live)
            if problem:
                problems.append(f"{path} slot at {start}: {problem}")
    _report(problems)


def test_missing_files(subject: Subject) -> None:
    """If a file is missing, the log cannot be opened or read."""
    problems = []
    for path in subject.paths:
        corrupt = subject.system.clone()
        corrupt.remove(path)
        if not _refusal(corrupt):
            problems.append(f"{path} is gone and goes unnoticed")
    _report(problems)


def test_truncated_files(subject: Subject) -> None:
    """A truncated file is detected. After a crash, one complete copy of the superblock is enough."""
    problems = []
    for path in subject.paths:
        size = len(subject.system.contents(path))
        for keep in sorted({0, 1, 100, size // 2, size - SMALL_BLOCK_BYTES, size - 1}):
            corrupt = subject.system.clone()
            del corrupt.contents(path)[keep:]
            spared = not subject.closed and path.endswith("superblock") and keep >= size // 2
            if not spared and not _refusal(corrupt):
                problems.append(f"{path} cut to {keep} goes unnoticed")
            elif spared and (problem := subject.judge(corrupt, live=False)):
                problems.append(f"{path} cut to {keep}: {problem}")
    _report(problems)


def _refusal(corrupt: MemoryFileSystem) -> str:
    try:
        log = CoreLog(corrupt)
        log.look()
        return "".join(map(str, log.log.verify()[:1]))
    except WalrusError as error:
        return repr(error)
