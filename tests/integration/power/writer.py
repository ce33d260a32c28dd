"""A program whose threads append to a write-ahead log, read it and trim it, until the program is killed.

Usage: writer.py DIRECTORY sync-each|no-fsync

It prints `EVENT TOPIC OFFSET` after each call, and also before a trim. The event covers all entries below the offset.
"""

import itertools
import os
import random
import sys
import threading
import traceback

from octopii.walrus import NoFsync, StrictlyAtOnce, SyncEach, Walrus

BATCH_ENTRIES = {"orders": 1, "payments": 1, "batches": 4}
"""Entries in each append, by topic. Each topic has a thread, so that writes share syncs."""

ENTRY_BYTES = (0, 30, 700, 10_000, 140_000)
"""Entries are empty, fit into a sector, or span sectors, pages or blocks."""

SEGMENT_BLOCKS = 16
"""Segments are small, so that the log often needs a new segment."""

APPENDS_PER_TRIM = 10
"""Even a short run trims."""


def payload(topic: str, offset: int) -> bytes:
    """Return the data of an entry."""
    rng = random.Random(f"{topic} {offset}")
    return rng.randbytes(rng.choice(ENTRY_BYTES))


def _report(event: str, topic: str, offset: int) -> None:
    os.write(sys.stdout.fileno(), f"{event} {topic} {offset}\n".encode())


def _write(log: Walrus, topic: str) -> None:
    may_trim = isinstance(log.fsync_schedule, SyncEach)  # even under `NoFsync`, the log syncs to reuse trimmed blocks
    for appends in itertools.count(1):
        start = log.stats(topic).next_offset
        offsets = log.extend(topic, [payload(topic, start + each) for each in range(BATCH_ENTRIES[topic])])
        _report("appended", topic, offsets.stop)

        cursor = log.read_next(topic, True).offset + 1
        _report("read", topic, cursor)

        if may_trim and appends % APPENDS_PER_TRIM == 0:
            _report("trimming", topic, cursor)
            log.trim(topic, cursor)
            _report("trimmed", topic, cursor)


def _exit_on_error(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main(directory: str, schedule_name: str) -> None:
    """Write to all topics."""
    threading.excepthook = _exit_on_error
    schedule = {"sync-each": SyncEach(), "no-fsync": NoFsync()}[schedule_name]
    log = Walrus(directory, consistency=StrictlyAtOnce(), fsync_schedule=schedule, segment_blocks=SEGMENT_BLOCKS)
    for topic in BATCH_ENTRIES:
        threading.Thread(target=_write, args=(log, topic)).start()
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
