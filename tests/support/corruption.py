"""Flips bits in the files of a data directory, in every kind of file and record."""

import random
import re
from collections.abc import Mapping

import msgspec

from octopii.walrus.format import HEADER_BYTES
from octopii.walrus.inspect import ReadOnlyLog
from octopii.walrus.salvage import read_intact

TOPICS = ("log", "hard_state", "identity", "membership", "snapshots")
"""The topics of a data directory."""

KINDS = (*TOPICS, "log", "segment", "table", "superblock", "snapshot")
"""What is hit, by frequency: records of the topics, the tables of the segments, and other files.

"segment" is any byte that was written to one, which includes the catalog, commits and trims.
"""

TABLE_BYTES = 4096
"""The beginning of a segment, where its table is."""

MIN_RECORD_BYTES = 16
"""Size of the smallest record that is searched for."""


class Place(msgspec.Struct, frozen=True):
    """A bit of a file."""

    kind: str
    path: str
    position: int
    mask: int


def choose_place(kind: str, log: ReadOnlyLog, files: Mapping[str, bytes], rng: random.Random) -> Place | None:
    """Choose a bit of this kind in `files`, which have the contents by path; None if there is none."""
    mask = 1 << rng.randrange(8)
    if kind in TOPICS:
        topic = next((topic for topic in log.topics() if topic.name == f"group-1/{kind}"), None)
        if topic is None or not topic.entries:
            return None
        records = [each.data for part in read_intact(log, topic) if not isinstance(part, range) for each in part]
        record = rng.choice([each for each in records if len(each) >= MIN_RECORD_BYTES])  # others are not unique
        for path, data in files.items():
            at = data.rfind(record)
            if at >= 0 and path.endswith(".wal"):
                return Place(kind, path, rng.randrange(at - HEADER_BYTES, at + len(record)), mask)
        return None
    names = {"segment": ".wal", "table": ".wal", "superblock": "/superblock", "snapshot": ""}
    for path, data in rng.sample(sorted(files.items()), len(files)):
        if path.endswith(names[kind]) and (kind != "snapshot" or "/snapshot-" in path):
            written = re.finditer(rb"[^\0]", data[: TABLE_BYTES if kind == "table" else None])
            if used := [byte.start() for byte in written]:
                return Place(kind, path, rng.choice(used), mask)
    return None
