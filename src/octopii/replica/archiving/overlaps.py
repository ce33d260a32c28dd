"""Finds the entries of which a history has two versions, because a copy of the cluster's volumes has written there too.

The log files of one cluster overlap after a lost reply, a new leader or a new generation, but they always agree. So the
names tell which few files to read, and only their contents prove that there were two clusters.
"""

import contextlib
from collections.abc import Iterator

import msgspec

from octopii.errors import CorruptLogError
from octopii.replica.archiving.layout import Generation, LogFile, Span, Store, read_log


class Overlap(msgspec.Struct, frozen=True):
    """Two log files with common entries. The other generation is the same one, or a later one."""

    generation: Generation
    file: LogFile
    other_generation: Generation
    other_file: LogFile


def find_overlaps(spans: list[Span]) -> Iterator[Overlap]:
    """Yield the files to compare, for generations of one history with the oldest first."""
    for count, span in enumerate(spans):
        furthest = None
        for file in span.files:
            if furthest and file.first <= furthest.last:
                yield Overlap(span.generation, furthest, span.generation, file)
            if not furthest or file.last > furthest.last:
                furthest = file

        if count:
            # Two logs never agree again once they differ, so the last common entry stands for all others.
            earlier = max(spans[:count], key=lambda each: each.last)
            index = min(earlier.last, span.last)
            if (old := _file_with(earlier, index)) and (new := _file_with(span, index)):
                yield Overlap(earlier.generation, old, span.generation, new)


def _file_with(span: Span, index: int) -> LogFile | None:
    return next((each for each in span.files if each.first <= index <= each.last), None)


def find_conflict(store: Store, overlap: Overlap) -> int | None:
    """Return the first entry whose state is in doubt; None if the files agree."""
    with contextlib.suppress(CorruptLogError, FileNotFoundError):  # a corrupt or pruned file proves nothing
        known = {each.index: each for each in read_log(store, overlap.generation, overlap.file).entries}
        for entry in read_log(store, overlap.other_generation, overlap.other_file).entries:
            if known.get(entry.index, entry) != entry:
                # The snapshot of a later generation may already belong to the other cluster.
                return entry.index if overlap.generation == overlap.other_generation else overlap.other_generation.index
    return None
