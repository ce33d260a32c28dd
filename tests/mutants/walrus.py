"""Known bugs of write-ahead logs, which are put into Walrus one at a time.

The name of a mutant says what it breaks, and its number is that of its class. Pytest runs the tests of the log in a
separate process, where `plugin.py` adds the bug.
"""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from octopii.walrus.format import BEGIN, UNIT
from tests.mutants.planting import Mutant, locate

Function = Callable[..., Any]

ROOT = Path(__file__).resolve().parents[2]

SECONDS = 300
"""A run of the tests takes less; one that takes longer hangs because of the bug, which is then noticed."""


# --- the bugs ---------------------------------------------------------------------------------------------------


def seed_without(position: int) -> Callable[[Function], Function]:
    """The seed of a block's checksums lacks the topic, the segment, the block or the generation."""

    def build(right: Function) -> Function:
        def wrong(*place: int) -> int:
            return int(right(*place[:position], 0, *place[position + 1 :]))

        return wrong

    return build


def seed_without_the_place(right: Function) -> Function:
    """The seed lacks segment and block."""
    return lambda topic, _segment, _block, life: right(topic, 0, 0, life)


def take_a_hole_for_the_tail(right: Function) -> Function:
    """The log ends at the first corrupt place, as if no later data had been synced."""

    def wrong(recovery: Any) -> tuple[list[int], bool, int]:
        order, vouched, _ = right(recovery)
        return order, vouched, 0

    return wrong


def trust_every_commit(right: Function) -> Function:
    """The commit of a batch is not compared with the batch."""
    return staticmethod(lambda _fragment, _unit: True)


def count_units_without_commit(right: Function) -> Function:
    """Each entry of an incomplete batch counts."""

    def wrong(recovery: Any, fragment: Any) -> bool:
        return bool(right(recovery, msgspec.structs.replace(fragment, kind=fragment.kind & ~(UNIT | BEGIN))))

    return wrong


def reuse_at_once(right: Function) -> Function:
    """Blocks that a trim frees are reused before the trim is on disk."""

    def wrong(writer: Any, topic: Any, before: int) -> None:
        right(writer, topic, before)
        dropped, writer.dropped = writer.dropped, []
        writer.store.free(dropped)

    return wrong


def leave_torn_bytes(right: Function) -> Function:
    """Torn bytes stay in the log, where a later write may complete them."""
    return lambda _loaded: None


def never_vouch(right: Function) -> Function:
    """No mark records that the last entries of a topic are on disk."""
    return lambda _writer, _topic: None


def write_once(right: Function) -> Function:
    """An incomplete write counts as complete."""
    return lambda file, data, position: os.pwrite(file._open_descriptor(), data, position) and None


def write_parts_once(right: Function) -> Function:
    """The same for a write of several parts."""
    return lambda file, parts, position: os.pwritev(file._open_descriptor(), parts, position) and None


def read_once(right: Function) -> Function:
    """An incomplete read counts as complete."""
    return lambda file, size, position: os.pread(file._open_descriptor(), size, position)


def ignore_no_room(right: Function) -> Function:
    """The error that a segment does not fit on the disk is ignored."""

    def wrong(file: Any, size: int) -> None:
        try:
            right(file, size)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise

    return wrong


def ignore_failed_sync(right: Function) -> Function:
    """The error of a sync is ignored."""

    def wrong(ticket: Any) -> None:
        right(ticket)
        ticket.error = None
        ticket.is_done = True

    return wrong


def sync_again(right: Function) -> Function:
    """A failed `fdatasync` is repeated, and then succeeds."""

    def wrong(ticket: Any) -> None:
        right(ticket)
        if ticket.error is not None:
            ticket.error = None
            right(ticket)

    return wrong


def trust_the_cache(right: Function) -> Function:
    """Data that a process can read after a crash counts as synced."""
    return lambda _store, _segment, _data, _position: None


def forget_poison(right: Function) -> Function:
    """After a failed write or sync, the log accepts further writes."""

    def wrong(log: Any) -> None:
        log.poison = None
        right(log)

    return wrong


def save_cursors_early(right: Function) -> Function:
    """`AtLeastOnce` saves a cursor before the program has processed the entries."""

    def wrong(cursors: Any, catalog: Any, consistency: Any, current_consumer: Any) -> None:
        right(cursors, catalog, consistency, current_consumer)
        cursors._reads_again = False

    return wrong


def forget_the_interruption(_right: Function) -> Function:
    """What an interrupted call has left in memory counts as a whole change."""

    def wrong(log: Any) -> None:
        log.direct_bytes = log.max_direct_bytes

    return wrong


WALRUS = "octopii.walrus."
MUTANTS = [
    Mutant(
        "hole taken for the tail", 17, WALRUS + "recovery:TopicRecovery._read_unconfirmed", take_a_hole_for_the_tail
    ),
    Mutant("last records not confirmed", 17, WALRUS + "writer:Writer.mark", never_vouch),
    Mutant("torn bytes stay", 17, WALRUS + "opening:repair_log", leave_torn_bytes),
    Mutant("generation left out of checksums", 17, WALRUS + "format:block_seed", seed_without(3)),
    Mutant("topic left out of checksums", 17, WALRUS + "format:block_seed", seed_without(0)),
    Mutant("position left out of checksums", 17, WALRUS + "format:block_seed", seed_without_the_place),
    Mutant("block reused before its trim is durable", 17, WALRUS + "writer:Writer.trim", reuse_at_once),
    Mutant("commit not compared with its batch", 17, WALRUS + "recovery:TopicRecovery._commits", trust_every_commit),
    Mutant("batch counts without its commit", 17, WALRUS + "recovery:TopicRecovery._take", count_units_without_commit),
    Mutant("short write taken for whole", 18, WALRUS + "filesystem:RealFile.write_at", write_once),
    Mutant("short write of parts taken for whole", 18, WALRUS + "filesystem:RealFile.write_parts_at", write_parts_once),
    Mutant("short read taken for whole", 18, WALRUS + "filesystem:RealFile.read_at", read_once),
    Mutant("ENOSPC at allocation ignored", 18, WALRUS + "filesystem:RealFile.allocate", ignore_no_room),
    Mutant("EIO of fdatasync ignored", 18, WALRUS + "sync_ticket:SyncTicket.run", ignore_failed_sync),
    Mutant("fdatasync tried again", 18, WALRUS + "sync_ticket:SyncTicket.run", sync_again),
    Mutant("failed sync trusted after a restart", 22, WALRUS + "segments:SegmentStore.write_back", trust_the_cache),
    Mutant(
        "cursor saved before its entries are processed", 17, WALRUS + "catalog:Cursors.__init__", save_cursors_early
    ),
    Mutant(
        "interrupted call taken for complete", 17, WALRUS + "calls:ExclusiveCalls._recover", forget_the_interruption
    ),
    Mutant("log goes on after a failed write", 18, WALRUS + "log:Log.check_open", forget_poison),
]


# --- what may catch them ----------------------------------------------------------------------------------------

CATCHERS = {
    "interrupted call taken for complete": "interruptions.py::test_interrupted_calls",
    "hole taken for the tail": "corruption.py::test_flipped_bytes",
    "last records not confirmed": "sense.py::test_closed_log_refuses_what_makes_no_sense",
    "torn bytes stay": "crash.py::test_crash_at_every_operation",
    "generation left out of checksums": "recovery.py::test_what_a_cut_block_held_never_returns",
    "topic left out of checksums": "oracle.py",
    "position left out of checksums": "oracle.py",
    "block reused before its trim is durable": "crash.py::test_crash_with_many_segments",
    "commit not compared with its batch": "sense.py::test_crashed_log_ends_before_what_makes_no_sense",
    "batch counts without its commit": "sense.py::test_crashed_log_ends_before_what_makes_no_sense",
    "short write taken for whole": "filesystem.py::test_short_writes_are_completed",
    "short write of parts taken for whole": "filesystem.py::test_short_writes_are_completed",
    "short read taken for whole": "filesystem.py::test_short_reads_are_completed",
    "ENOSPC at allocation ignored": "filesystem.py::test_no_room_for_a_segment_is_said_when_it_is_made",
    "EIO of fdatasync ignored": "errors.py::test_failed_sync_poisons",
    "fdatasync tried again": "errors.py::test_a_sync_that_failed_once_is_never_tried_again",
    "failed sync trusted after a restart": "recovery.py::test_a_failed_sync_is_not_trusted_after_a_restart",
    "cursor saved before its entries are processed": "cursors.py::test_a_killed_reader",
    "log goes on after a failed write": "errors.py::test_failed_sync_poisons",
}
"""The tests of `tests/walrus/test_*` that are there to catch each."""


def first_failure(mutant: Mutant, *, harmless: bool = False) -> str | None:
    """Run the tests with the bug, or without it if `harmless`. Returns the name of the first failing test."""
    locate(mutant.target)  # a mutant of nothing would be an error in every test, and seem caught
    options = ["-x", "-q", "-n", "0", "--timeout", "0", "-p", "no:randomly", "-p", "tests.mutants.plugin"]
    options += ["-m", "not heavy"]  # a known bug has to be caught before a release, and not only at night
    command = [sys.executable, "-m", "pytest", *options, f"tests/walrus/test_{CATCHERS[mutant.name]}"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PLANTED_MUTANT": "" if harmless else mutant.name}
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, cwd=ROOT, env=environment, timeout=SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        return f"no test ends within {SECONDS} s"
    if done.returncode == 0:
        return None
    failed = re.search(r"^(?:FAILED|ERROR) tests/walrus/\S+?::(\S+)", done.stdout, re.MULTILINE)
    if done.returncode != 1 or failed is None:
        raise RuntimeError(f"pytest itself failed for {mutant.name}:\n{done.stdout}\n{done.stderr}")
    return "named: " + failed[1].partition("[")[0].removeprefix("test_")
