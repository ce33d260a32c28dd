"""The catalog: topic names and cursors, stored as entries of an internal topic with number 0.

Each entry is one record: kind (1 byte), topic number (4), and then:

    1 CREATE   name in UTF-8
    2 DELETE   nothing
    3 CURSOR   offset (8), the topic's last seq when the cursor was saved (8), name in UTF-8
    4 NEXT     nothing; all lower topic numbers have been used

Later records override earlier ones. When the catalog has grown, it is rewritten as one unit that replaces everything
before it, so that reading all of it on opening stays cheap.

`StrictlyAtOnce` saves a cursor before a read returns its entries. `AtLeastOnce` saves it only for entries that a later
call has shown to be processed, after every n of them. A read shows that only for the thread or task that makes it.
"""

import contextlib
import struct
from collections.abc import Callable
from typing import Final

import msgspec

from octopii.errors import InvalidTopic, LogFull
from octopii.walrus.topic import ConsumerRef, Cursor, Topic
from octopii.walrus.writer import Writer

MAX_NAME_BYTES: Final = 1024  # of a topic or cursor name in UTF-8

_MIN_BLOCKS: Final = 4  # a catalog of up to this many blocks is not rewritten

MAX_OVERTAKING_ENTRIES: Final = 100_000
"""Entries that others may read after a consumer's last read, before that read counts as processed all the same.

An idle thread of a pool looks like one at work, and may never read again. Without a limit, it would keep the cursor
from being saved and the topic from being trimmed. With this one, an entry may take 100 s while 1,000 a second pass.
"""

MAX_OVERTAKING_BATCHES: Final = 100
"""The same in multiples of that read, if this is more. Otherwise a few large batches would reach the limit at once."""

_HEAD = struct.Struct("<BI")
_CURSOR = struct.Struct("<BIQQ")
_CREATE, _DELETE, _SET_CURSOR, _NEXT = 1, 2, 3, 4


class SavedCursor(msgspec.Struct):
    """A cursor in the catalog: its offset, and the topic's last seq at that time."""

    offset: int
    seq: int


class CatalogContents(msgspec.Struct):
    """The contents of the catalog."""

    names: dict[int, str] = {}
    cursors: dict[int, dict[str, list[SavedCursor]]] = {}
    """By topic number and name: all records since the last rewrite, because a crash may have lost what the last saw."""
    next_number: int = 1
    deleted: set[int] = set()
    has_gaps: bool = False
    """Whether records are missing because the catalog is corrupt."""

    def take(self, record: bytes) -> None:
        """Apply one record; raises `ValueError` if it is invalid."""
        if len(record) < _HEAD.size:
            raise ValueError("a catalog record is too short")
        kind, number = _HEAD.unpack_from(record)
        if kind == _CREATE:
            self.names[number] = record[_HEAD.size :].decode("utf-8")
            self.cursors[number] = {}
        elif kind == _DELETE:
            self.deleted.add(number)
            self.names.pop(number, None)
            self.cursors.pop(number, None)
        elif kind == _SET_CURSOR:
            if len(record) < _CURSOR.size:
                raise ValueError("a catalog record is too short")
            _, _, offset, seq = _CURSOR.unpack_from(record)
            if number in self.cursors:
                name = record[_CURSOR.size :].decode("utf-8")
                self.cursors[number].setdefault(name, []).append(SavedCursor(offset, seq))
        elif kind != _NEXT:
            raise ValueError(f"a catalog record of unknown kind {kind}")
        self.next_number = max(self.next_number, number + (kind != _NEXT))

    def restore(self, number: int) -> None:
        """Add a topic whose name is lost."""
        name = f"recovered-{number}"
        while name in self.names.values():
            name += "-again"
        self.names[number] = name
        self.cursors.setdefault(number, {})
        self.next_number = max(self.next_number, number + 1)


def create_record(number: int, name: str) -> bytes:
    """Return the record that creates a topic."""
    return _HEAD.pack(_CREATE, number) + name.encode("utf-8")


def delete_record(number: int) -> bytes:
    """Return the record that deletes a topic."""
    return _HEAD.pack(_DELETE, number)


def cursor_record(topic: Topic, name: str, offset: int) -> bytes:
    """Return the record of a cursor's position."""
    return _CURSOR.pack(_SET_CURSOR, topic.number, offset, topic.seq) + name.encode("utf-8")


def catalog_records(topics: list[Topic], next_number: int) -> list[bytes]:
    """Return the records of a rewritten catalog."""
    records = [_HEAD.pack(_NEXT, next_number)]
    for topic in topics:
        records.append(create_record(topic.number, topic.name))
        records += [
            cursor_record(topic, name, cursor.saved) for name, cursor in topic.cursors.items() if is_saved(cursor)
        ]
    return records


def is_saved(cursor: Cursor) -> bool:
    """Return whether the catalog has a record of the cursor."""
    return cursor.saved >= 0


def check_name(name: object) -> str:
    """Return the name of a topic or cursor; raises `InvalidTopic` if it is empty, too long or not a string."""
    if not isinstance(name, str):
        raise InvalidTopic(f"a name has to be a string, not {type(name).__name__}", topic=name)
    try:
        size = len(name.encode("utf-8"))
    except UnicodeEncodeError as error:
        raise InvalidTopic(f"the name {name!r} cannot be encoded in UTF-8", topic=name) from error
    if not 1 <= size <= MAX_NAME_BYTES:
        raise InvalidTopic(f"a name has to have 1 to {MAX_NAME_BYTES} bytes in UTF-8, not {size}", topic=name)
    return name


class Catalog:
    """The catalog of an open log. It writes records, and rewrites itself when it has grown."""

    def __init__(self, writer: Writer, topic: Topic, topics: dict[str, Topic], next_number: int) -> None:
        self.writer = writer
        self.topic = topic
        self.topics = topics
        self.next_number: int = next_number
        self._limit = _MIN_BLOCKS

    def create(self, name: str, *, urgent: bool) -> Topic:
        """Create an empty topic."""
        self._append(create_record(self.next_number, name), urgent=urgent)
        topic = self.topics[name] = Topic(self.next_number, name)
        self.next_number += 1
        return topic

    def delete(self, topic: Topic) -> None:
        """Delete a topic with its entries and cursors."""
        self._append(delete_record(topic.number), urgent=True)
        del self.topics[topic.name]
        self.writer.drop_all(topic)

    def save(self, topic: Topic, name: str, offset: int) -> None:
        """Save the position of a cursor."""
        self._append(cursor_record(topic, name, offset), urgent=True)
        topic.cursors[name].saved = offset

    def _append(self, record: bytes, *, urgent: bool) -> None:
        if len(self.topic.chain) > self._limit:
            self.rewrite()
        self.writer.append(self.topic, [record], [len(record)], urgent=urgent)

    def rewrite(self) -> bool:
        """Write the current contents as one unit that replaces everything before; return False if the disk is full."""
        records = catalog_records(list(self.topics.values()), self.next_number)
        try:
            self.writer.reset(self.topic, self.topic.next_offset, records)
        except LogFull:
            self._limit = len(self.topic.chain) * 2
            return False
        self._limit = max(_MIN_BLOCKS, 3 * len(self.topic.chain))
        return True


# --- cursors ---------------------------------------------------------------------------------------------------------


class StrictlyAtOnce(msgspec.Struct, frozen=True):
    """Save a cursor before a read returns its entries, as durably as the schedule allows. No entry is read twice.

    A crash loses the entries of the last read if the program had not processed them yet. A read that is cancelled or
    interrupted may lose its entries too.
    """


class AtLeastOnce(msgspec.Struct, frozen=True):
    """Save a cursor only after the program has processed the entries. A crash loses none, but some are read again.

    Entries count as processed when you read again with the same cursor, call `commit`, or close the log while no
    exception is being handled. The cursor is saved after every `persist_every` processed entries. So a crash repeats
    the last read, and fewer than `persist_every` entries before it.

    If threads or tasks share a cursor, a crash repeats everything from the oldest of their last reads. Such a read
    counts as processed when its own thread or task reads again or ends, even with an exception. An idle thread may do
    neither, so the read also counts once the others have read 100,000 further entries, and 100 times as many as it has
    returned. `commit` and `close` confirm the reads of all threads and tasks.
    """

    persist_every: int

    def __post_init__(self) -> None:
        every = self.persist_every
        if isinstance(every, bool) or not isinstance(every, int) or every < 1:
            raise ValueError(f"persist_every has to be a whole number of at least 1, not {every!r}")


Consistency = StrictlyAtOnce | AtLeastOnce


class Cursors:
    """Moves cursors and saves them in the catalog."""

    def __init__(self, catalog: Catalog, consistency: Consistency, current_consumer: Callable[[], ConsumerRef]) -> None:
        self._catalog = catalog
        self._current_consumer = current_consumer
        self._reads_again = isinstance(consistency, AtLeastOnce)
        self._every = consistency.persist_every if isinstance(consistency, AtLeastOnce) else 1

    def position(self, topic: Topic, name: str) -> int:
        """Return the offset of the entry that the cursor reads next."""
        cursor = topic.cursors.get(name)
        if cursor is None:
            check_name(name)
            return topic.trim_offset
        return max(cursor.offset, topic.trim_offset)

    def is_settled(self, topic: Topic, name: str) -> bool:
        """Return whether all entries that were read with this cursor are known to have been processed."""
        cursor = topic.cursors.get(name)
        return cursor is None or cursor.processed == cursor.offset

    def advance(self, topic: Topic, name: str, start: int, stop: int) -> None:
        """Move a cursor from its `position`, `start`, past the entries that a read is about to return.

        The cursor is saved when that is due.
        """
        cursor = topic.cursors.get(name)
        if cursor is None:
            cursor = topic.cursors[name] = Cursor(topic.trim_offset, -1)
        if self._reads_again:
            # Whoever reads on has processed what its own last read returned. What this one returns can still get lost.
            consumer = self._current_consumer()
            last_reads = cursor.last_reads
            last_reads.pop(consumer, None)
            processed = _release_finished_reads(last_reads, topic.trim_offset, start) if last_reads else start
        else:
            processed = stop

        # The save comes before the move. If it fails, the caller gets an error instead of the entries.
        if processed - max(cursor.saved, topic.trim_offset) >= self._every:
            self._catalog.save(topic, name, processed)
        elif cursor.saved < 0:
            # If a crash lost a new cursor, `processed_offset` would no longer wait for its reader. The read itself
            # does not need this record, so a full disk leaves it to the next read.
            with contextlib.suppress(LogFull):
                self._catalog.save(topic, name, processed)
        cursor.processed = processed
        cursor.offset = stop
        if stop > start and self._reads_again:
            last_reads[consumer] = range(start, stop)

    def commit(self, topic: Topic, name: str, offset: int) -> None:
        """Set a cursor, and save it. The program decides here what is processed, whichever consumer has read it."""
        cursor = topic.cursors.get(name)
        if cursor is None:
            cursor = topic.cursors[name] = Cursor(topic.trim_offset, -1)  # it stays there if the disk is full
        self._catalog.save(topic, name, offset)
        cursor.offset = cursor.processed = offset
        cursor.last_reads.clear()

    def on_truncate(self, topic: Topic, offset: int) -> None:
        """Move cursors beyond `offset` back to it, because the entries from there on were dropped."""
        for name, cursor in topic.cursors.items():
            cursor.offset = min(cursor.offset, offset)
            cursor.processed = min(cursor.processed, offset)
            cursor.last_reads = {
                consumer: range(read.start, min(read.stop, offset))
                for consumer, read in cursor.last_reads.items()
                if read.start < offset
            }
            if cursor.saved > offset:
                self._catalog.save(topic, name, offset)

    def reset(self, topic: Topic, offset: int) -> None:
        """Move all cursors to `offset`. Those below it already count as being at the first entry."""
        self.on_truncate(topic, offset)

    def trim(self, topic: Topic, before: int) -> tuple[str, ...]:
        """Return the names of the cursors that a trim has moved up, from `before` or later.

        The move happens when a cursor is read (`position`), and is never saved. Otherwise the saved cursor could
        survive a crash that loses the trim, and would skip entries.
        """
        first = topic.trim_offset
        return tuple(sorted(name for name, cursor in topic.cursors.items() if max(cursor.offset, before) < first))

    def save_all(self, *, processed: bool) -> None:
        """Save every cursor; `processed` says that the program has processed all that it has read."""
        for topic in self._catalog.topics.values():
            for name, cursor in topic.cursors.items():
                if processed:
                    cursor.processed = cursor.offset
                if cursor.processed != cursor.saved:
                    self._catalog.save(topic, name, cursor.processed)


def _release_finished_reads(last_reads: dict[ConsumerRef, range], first_offset: int, position: int) -> int:
    """Forget the oldest reads that count as processed. Return the first offset still in work, or else `position`.

    The search ends at the first read in work, so that its cost does not grow with the number of consumers.
    """
    while last_reads:
        reference, read = next(iter(last_reads.items()))
        consumer = reference()
        is_alive = consumer is not None and not consumer.done()
        is_trimmed = read.stop <= first_offset
        is_overtaken = position - read.stop >= max(MAX_OVERTAKING_ENTRIES, MAX_OVERTAKING_BATCHES * len(read))
        if is_alive and not is_trimmed and not is_overtaken:
            return max(read.start, first_offset)
        del last_reads[reference]
    return position
