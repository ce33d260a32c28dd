"""The times by which an operator finds a state: UTC in whole milliseconds, exactly as `octopii history` prints them."""

from datetime import UTC, datetime, timedelta

from octopii.raft import Entry, EntryKind
from octopii.wire.entries import ReplicatedTime, decode_entry

MAX_AHEAD_SECONDS = 2.0
"""Seconds by which a date may have been ahead and still count as right. The clocks of hosts differ by less."""

MAX_DRIFT = 0.001
"""The share by which the rates of right clocks may differ. NTP corrects a clock by at most half of that."""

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


def time_from_entry(entry: Entry) -> ReplicatedTime | None:
    """Return the replicated time of an entry; None for those of the Raft core."""
    return decode_entry(entry.data).time if entry.kind is EntryKind.NORMAL and entry.data else None


def date_shift(time: ReplicatedTime, later: ReplicatedTime) -> int:
    """Return by how many nanoseconds the date has outrun the monotonic clock; 0 if right clocks can explain it.

    The shift is negative if the date was ahead at first, because it then runs at half speed.
    """
    passed = later.monotonic - time.monotonic
    shift = later.utc - time.utc - passed
    return shift if abs(shift) > MAX_AHEAD_SECONDS * 1e9 + MAX_DRIFT * passed else 0
