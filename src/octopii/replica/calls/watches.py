"""Watches of the built-in store: every change of the watched keys, once, in order, without a gap.

Changes come from the store's history, so nothing is stored for a watch but where it is:

    current   It has got everything up to `_revision`, like all current ones. After new changes, the history is read
              once from there on for all of them, and only those whose keys have changed get something.
    behind    It is new, or it had no room when something changed. The history is read for it alone, from `after` on.
    stalled   It has no room, and becomes behind when its client has read or acknowledged something.

One work item reads the history for all, so it sees one state. Whoever was read to the end is current afterwards.

A result is encoded once for all watches that get the same changes.
"""

from collections import Counter

import msgspec

from octopii.replica.apply.work import HistoryRead, WatchResult, WatchWork
from octopii.replica.calls.events import EventQueue
from octopii.replica.calls.subscription import Subscription
from octopii.replica.core.actions import ActionQueue, Origin
from octopii.store.messages import RESERVED, Change, WatchedChanges, encode

MAX_READS_PER_WORK_ITEM = 100
"""Watches that are read for alone in one work item, because commands wait for its end."""

MAX_EVENT_BYTES = 256 << 10
"""Bytes of changes after which a result ends, at the end of a transaction."""

MAX_ENCODED_BYTES = 16 << 20
"""Bytes of changes that are encoded at once for current watches; the others fall behind. The whole history has no more,
but a change is encoded again for each of its prefixes that is watched."""

READ_SECONDS = 0.005
"""Time after which a work item begins no further read."""


class WatchSubscription(Subscription):
    """A subscription to changes of the built-in store. `target.after` counts only while it is not current."""

    target: HistoryRead


class Watches:
    """The watches that have begun."""

    def __init__(self, outbox: ActionQueue, events: EventQueue) -> None:
        self._outbox = outbox
        self._events = events
        self._revision = 0
        self._newest = 0  # the store's revision, as far as this node has applied
        self._keys: dict[str, dict[WatchSubscription, None]] = {}  # current watches by key, and by prefix
        self._prefixes: dict[str, dict[WatchSubscription, None]] = {}
        self._prefix_lengths: Counter[int] = Counter()  # how many prefixes have each length
        self._behind: dict[WatchSubscription, None] = {}
        self._stalled: dict[WatchSubscription, None] = {}
        self._is_reading = False
        self._read: dict[WatchSubscription, None] = {}  # those for which the work item in progress reads alone

    def add(self, watch: WatchSubscription) -> None:
        """Begin to serve a watch."""
        self._behind[watch] = None

    def remove(self, watch: WatchSubscription) -> None:
        """Stop serving a watch."""
        for group in (self._behind, self._stalled, self._read):
            group.pop(watch, None)
        self._leave_index(watch)

    def on_room(self, watch: WatchSubscription) -> None:
        """The client has read or acknowledged enough to get more."""
        if watch in self._stalled:
            del self._stalled[watch]
            self._behind[watch] = None

    def on_store_change(self, revision: int) -> None:
        """The store has this revision now."""
        self._newest = revision

    @property
    def sent_revision(self) -> int:
        """The revision up to which all watches have got everything, except those of `not_current`."""
        return self._revision

    def has_sent(self, revision: int) -> bool:
        """Whether no current watch waits for changes up to this revision, or will when the running read ends."""
        return self._revision >= revision or not (self._keys or self._prefixes or self._is_reading)

    def not_current(self) -> dict[Origin, list[int]]:
        """Return the request ids of the watches that are behind or stalled, by client."""
        found: dict[Origin, list[int]] = {}
        for watch in (*self._behind, *self._stalled, *self._read):
            found.setdefault(watch.origin, []).append(watch.request_id)
        return found

    # --- reading the history ------------------------------------------------------------------------------------------

    def maybe_read(self) -> None:
        """Read the history if a watch needs it, unless that is in progress."""
        has_current = bool(self._keys or self._prefixes)
        if self._is_reading or not (self._behind or (has_current and self._newest > self._revision)):
            return
        targets: dict[HistoryRead, None] = {}
        for watch in self._behind:
            if watch.target in targets or len(targets) < MAX_READS_PER_WORK_ITEM:
                targets[watch.target] = None
                self._read[watch] = None
        for watch in self._read:
            del self._behind[watch]
        self._is_reading = True
        after = self._revision if has_current else None
        self._outbox.submit(WatchWork(after, list(targets), MAX_EVENT_BYTES, READ_SECONDS))

    def on_result(self, result: WatchResult) -> None:
        """The history was read: send the changes."""
        before, self._revision = self._revision, max(self._revision, result.revision)
        self._is_reading = False
        if result.changes is None:  # no longer kept, so each watch has to get the error
            current = [group for index in (self._keys, self._prefixes) for group in index.values()]
            for watch in [watch for group in current for watch in group]:
                self._fall_behind(watch, before)
        else:
            self._send_to_current(result.changes, before)
        read, self._read = self._read, {}
        for watch in read:
            found = result.found.get(watch.target)
            if found is None:  # the work item had no time for it
                self._behind[watch] = None
                continue
            if not self._events.send(watch, found.result):
                self._stalled[watch] = None
            elif found.revision == result.revision:
                index = self._prefixes if watch.target.is_prefix else self._keys
                if watch.target.is_prefix and watch.target.key not in index:
                    self._prefix_lengths[len(watch.target.key)] += 1
                index.setdefault(watch.target.key, {})[watch] = None
            elif found.revision:  # 0 is an error, after which the client ends the watch
                self._wait(watch, found.revision)

    def _send_to_current(self, changes: list[Change], before: int) -> None:
        """Send changes to the current watches of their keys, which had got everything up to revision `before`."""
        matching: dict[tuple[bool, str], list[Change]] = {}
        for change in changes:
            key = change.key
            if key in self._keys:
                matching.setdefault((False, key), []).append(change)
            for length in self._prefix_lengths:
                is_hidden = length == 0 and key[0] == RESERVED
                if length <= len(key) and key[:length] in self._prefixes and not is_hidden:
                    matching.setdefault((True, key[:length]), []).append(change)
        encoded = 0
        for (is_prefix, key), found in matching.items():
            may_encode = encoded < MAX_ENCODED_BYTES
            data = encode(WatchedChanges(self._revision, found)) if may_encode else b""
            encoded += len(data)
            fits = may_encode and len(data) <= MAX_EVENT_BYTES
            for watch in list((self._prefixes if is_prefix else self._keys)[key]):
                is_sent = fits and watch.has_room and self._events.send(watch, data)
                if not is_sent:
                    self._fall_behind(watch, before)

    def _fall_behind(self, watch: WatchSubscription, revision: int) -> None:
        self._leave_index(watch)
        self._wait(watch, revision)

    def _wait(self, watch: WatchSubscription, revision: int) -> None:
        """Continue after `revision`, as soon as there is room."""
        watch.target = msgspec.structs.replace(watch.target, after=revision)
        (self._behind if watch.has_room else self._stalled)[watch] = None

    def _leave_index(self, watch: WatchSubscription) -> None:
        index, key = self._prefixes if watch.target.is_prefix else self._keys, watch.target.key
        if watch in index.get(key, ()):
            del index[key][watch]
            if not index[key]:
                del index[key]
                if watch.target.is_prefix:
                    self._prefix_lengths[len(key)] -= 1
                    if not self._prefix_lengths[len(key)]:
                        del self._prefix_lengths[len(key)]
