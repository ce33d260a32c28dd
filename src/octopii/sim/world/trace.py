"""The trace of a simulation: a digest of all events, and the last events of each node.

The digest is an XXH3-64 over (time, node, bytes) of all events in order. Two runs of one seed have the same digest, in
every process. If they differ, something depends on more than the seed. Text is not part of the digest, so a change of
wording or of names in the code does not change it. Equal digests therefore prove equal behaviour.
"""

import struct
from collections import deque

import msgspec
import xxhash

EVENTS_KEPT = 16
"""Number of events per node in the report of a failure. People have to read it."""

_HEAD = struct.Struct("<dqI")


class Event(msgspec.Struct, frozen=True):
    """One event of a node (0 for the cluster as a whole). `detail` is text, or the bytes of a message."""

    time: float
    node: int
    kind: str
    detail: str | bytes


class Trace:
    """The record of a simulation: a digest of all events, and the most recent events in detail."""

    def __init__(self) -> None:
        self.count: int = 0
        self._digest = xxhash.xxh3_64()
        self._last: dict[int, deque[tuple[float, int, str, str | bytes]]] = {}

    def note(self, time: float, node: int, kind: str, detail: str | bytes = b"", *, quiet: bool = False) -> None:
        """Record an event. A `quiet` one is part of the digest, but not of reports."""
        self.count += 1
        data = b"" if isinstance(detail, str) else detail
        update = self._digest.update
        update(_HEAD.pack(time, node, len(data)))
        update(data)
        if not quiet:
            last = self._last.get(node)
            if last is None:
                last = self._last[node] = deque(maxlen=EVENTS_KEPT)
            last.append((time, node, kind, detail))

    @property
    def digest(self) -> str:
        """The digest of all events so far, in hexadecimal."""
        return self._digest.hexdigest()

    def last_events(self) -> dict[int, list[Event]]:
        """Return the last events of each node, oldest first."""
        return {node: [Event(*event) for event in events] for node, events in sorted(self._last.items())}
