"""Reads single records of a stopped node. `octopii serve` does that before it loads a node, so this imports little."""

import contextlib
from collections.abc import Callable
from typing import TypeVar

from octopii.errors import UnknownFormatError
from octopii.replica.disk.identity import Identity, decode_identity
from octopii.replica.disk.storage import TOPIC_PREFIX
from octopii.walrus.filesystem import FileSystem
from octopii.walrus.inspect import ReadOnlyLog, TopicStats

T = TypeVar("T")


def read_identity(directory: str, *, vfs: FileSystem) -> Identity | None:
    """Return which node and cluster a data directory belongs to; None if it has no log."""
    try:
        with contextlib.closing(ReadOnlyLog(directory, vfs=vfs)) as log:
            return last_record(log, "identity", decode_identity)
    except UnknownFormatError as error:
        if error.version is not None:
            raise
        return None


def find_topic(log: ReadOnlyLog, name: str) -> TopicStats | None:
    """Return the topic with this full name, if the log has it."""
    return next((each for each in log.topics() if each.name == name), None)


def last_record(log: ReadOnlyLog, name: str, decode: Callable[[bytes], T]) -> T | None:
    """Return the newest record of a topic. Raises `CorruptLogError`."""
    topic = find_topic(log, f"{TOPIC_PREFIX}/{name}")
    if topic is None or not topic.entries:
        return None
    return decode(log.read_from(topic.name, topic.next_offset - 1, 0)[0].data)
