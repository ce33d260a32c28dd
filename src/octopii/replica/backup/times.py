"""The times by which an operator finds a state: UTC in whole milliseconds, exactly as `octopii history` prints them."""

from datetime import UTC, datetime, timedelta

from octopii.raft import Entry, EntryKind
from octopii.wire.entries import ReplicatedTime, decode_entry

_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)


def to_milliseconds(time: datetime | ReplicatedTime) -> int:
    """Return a time in milliseconds, rounded down."""
    return (time - _EPOCH) // _MILLISECOND if isinstance(time, datetime) else time.utc // 1_000_000


def from_milliseconds(time: int) -> datetime:
    """Return the date of a time in milliseconds."""
    return _EPOCH + time * _MILLISECOND


def format_time(time: int) -> str:
    """Return a time in milliseconds as ISO 8601."""
    return from_milliseconds(time).isoformat(timespec="milliseconds")


def time_of(entry: Entry) -> int:
    """Return the time of an entry in milliseconds; 0 for those of the Raft core, which have none."""
    return to_milliseconds(decode_entry(entry.data).time) if entry.kind is EntryKind.NORMAL and entry.data else 0
