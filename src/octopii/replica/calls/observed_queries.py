"""Runs the queries that clients observe, after the state has changed.

Equal queries run once for all their subscriptions. Commands come first: there are at most `MAX_RUNS_PER_SECOND` runs,
and all of them together get at most `MAX_SHARE` of the apply thread's time. A run ends after `RUN_SECONDS`; the queries
that are left go first in the next one.

A query about a lock has a subject, an attempt or a queue, and runs only when the store reports a change of that. So
those who wait cost nothing until it is their turn. The lock is idle until its next holder hears of that, so such a
change starts the next run as early as `MAX_SHARE` allows. That run includes whatever else is due.

A query that has read the clock also runs when the replicated time has advanced, which `query_time.py` sees to.

A concurrent query only begins in a run, and then goes to the `BackgroundQueue`. It does not begin again before it has
returned, so its results never go back. A slow one then rests, so that it gets `MAX_SHARE` of a thread.

Nothing is stored for a subscription but a digest of the last result that was sent. So a subscription may skip results,
and always reaches the newest one.

A query that was interrupted does not run again for the same subscriptions: the error is their last result.
"""

from collections.abc import Iterable
from functools import partial
from itertools import islice

import xxhash

from octopii.replica.apply.background import ConcurrentCall
from octopii.replica.apply.work import ObserveResult, ObserveWork
from octopii.replica.calls.events import EventQueue
from octopii.replica.calls.query_time import QueryTime
from octopii.replica.calls.subscription import Subscription
from octopii.replica.core.actions import ActionQueue
from octopii.store.messages import RESERVED
from octopii.wire.entries import CommandResult, ReplicatedTime
from octopii.wire.requests import QueryReply, encode_result, is_interrupted, limit_result

MAX_RUNS_PER_SECOND = 20
MAX_STORE_RUNS_PER_SECOND = 500
"""The same for queries of the built-in store. These are quick, and whoever waits for a lock observes one."""

MAX_SHARE = 0.1
RUN_SECONDS = 0.005
"""Time after which a run begins no further query, because commands are waiting."""

CONCURRENT_SECONDS = 0.0002
"""What a concurrent query adds to the time of its run. Its thread and its result take the interpreter for that long."""

MAX_QUERIES_PER_RUN = 1000

MAX_REPEATED_SECONDS = 0.5
"""A slower query gives its first result with an outdated time, because a second run could miss the client's timeout."""

TIME_STEP_SECONDS = 0.5
"""Minimum time between two runs for a new replicated time alone. Every entry brings one, even a write of a key."""


class Observation(Subscription):
    """A subscription to the result of a query."""

    query: bytes
    for_store: bool = False
    subject: str | None = None
    """See `query_subject`."""
    sent: bytes = b""
    """Digest of the last result that was sent."""
    first_run: int = 0
    """The first run whose state is new enough for this subscription."""


class ObservedQueries:
    """The queries of all subscriptions that have begun, either of the user's state machine or of the built-in store."""

    def __init__(self, outbox: ActionQueue, events: EventQueue, time: QueryTime, *, for_store: bool = False) -> None:
        self._outbox = outbox
        self._events = events
        self._time = time
        self._for_store = for_store
        self._interval = 1 / (MAX_STORE_RUNS_PER_SECOND if for_store else MAX_RUNS_PER_SECOND)
        self._subscriptions: dict[bytes, dict[Observation, None]] = {}  # by query
        self._queries: dict[str | None, dict[bytes, None]] = {}  # by subject
        self._due: dict[bytes, None] = {}  # queries to run, the oldest first
        self._has_changed = False  # the state, since the last run began
        self._runs = 0
        self._running: list[bytes] = []
        self._concurrent: dict[bytes, int] = {}  # the queries in the background, and the run in which each began
        self._resting: dict[bytes, float] = {}  # until when
        self._put_off: set[bytes] = set()  # the queries of these two kinds that have become due
        self._not_before = 0.0
        self._has_share_at = 0.0  # from then on, `MAX_SHARE` allows another run
        self.clock_readers: dict[bytes, ReplicatedTime] = {}
        """The queries that have read the clock in their last run, and the time that they saw."""
        self._awaiting_time: set[bytes] = set()
        self._next_time_step = 0.0
        self.slow_query: bytes | None = None
        """The query that is known to be running."""
        self.next_run: float | None = None
        """When `maybe_run` has to be called at the latest; None if nothing is due."""

    def add(self, subscription: Observation) -> None:
        """Begin to serve a subscription, with the state from now on."""
        subscription.first_run = self._runs + 1
        self._subscriptions.setdefault(subscription.query, {})[subscription] = None
        self._queries.setdefault(subscription.subject, {})[subscription.query] = None
        self._resting.pop(subscription.query, None)
        self._due.setdefault(subscription.query)

    def remove(self, subscription: Observation) -> None:
        """Stop serving a subscription, if it has begun."""
        others = self._subscriptions.get(subscription.query, {})
        if subscription in others:
            del others[subscription]
            if not others:
                del self._subscriptions[subscription.query]
                self._due.pop(subscription.query, None)
                self._resting.pop(subscription.query, None)
                self._put_off.discard(subscription.query)
                self.clock_readers.pop(subscription.query, None)
                del self._queries[subscription.subject][subscription.query]
                if not self._queries[subscription.subject]:
                    del self._queries[subscription.subject]

    def on_room(self, subscription: Observation) -> None:
        """The client has read or acknowledged enough to get more. It may have missed a result."""
        self._run_again(subscription.query)

    def _run_again(self, query: bytes) -> None:
        if query in self._subscriptions:
            self._due.setdefault(query)

    def follow_time(self, now: float) -> None:
        """Keep the replicated time advancing, and run the `clock_readers` when it has."""
        self._time.request()
        if now < self._next_time_step:
            return
        applied = self._time.applied
        for query, seen in self.clock_readers.items():
            if seen != applied:
                self._next_time_step = now + TIME_STEP_SECONDS
                self._run_again(query)

    def on_state_change(self, subjects: Iterable[str | None] | None = ()) -> None:
        """Commands have changed the state, and these subjects. None stands for all: a snapshot was restored."""
        self._has_changed = True
        for subject in self._queries if subjects is None else subjects:
            if queries := self._queries.get(subject):
                self._due.update(queries)
                if subject is not None and subject.startswith(RESERVED):  # a lock, and not a job
                    self._not_before = self._has_share_at

    def maybe_run(self, now: float) -> None:
        """Run what is due, unless it is too early."""
        if self._running:
            self.next_run = None  # the end of the run is an event
            return
        if self._has_changed:
            self._has_changed = False
            self._due.update(self._queries.get(None, ()))
        rest_end = self._end_rests(now) if self._resting else None
        self.next_run = self._not_before if self._due else rest_end
        if not self._due or now < self._not_before:
            return
        if self._concurrent or self._resting:
            self._put_off_busy()
            if not self._due:
                self.next_run = rest_end
                return
        self._running = list(islice(self._due, MAX_QUERIES_PER_RUN))
        for query in self._running:
            del self._due[query]
        self._runs += 1
        self._not_before = now + self._interval
        self.next_run = None
        self._outbox.submit(ObserveWork(self._running, RUN_SECONDS, self._for_store))

    def _put_off_busy(self) -> None:
        for query in (*self._concurrent, *self._resting):
            if query in self._due:
                del self._due[query]
                self._put_off.add(query)

    def _end_rests(self, now: float) -> float | None:
        """Let the queries run that have rested long enough. Return when the next one has."""
        for query in [query for query, until in self._resting.items() if until <= now]:
            del self._resting[query]
            self._take_up(query)
        return min(self._resting.values(), default=None)

    def _take_up(self, query: bytes) -> None:
        if query in self._put_off:
            self._put_off.remove(query)
            self._run_again(query)

    def on_result(self, result: ObserveResult, now: float) -> None:
        """Send the results that have changed. Each query that has only `begun` needs `on_concurrent_result` later."""
        finished, left = self._running[: len(result.results)], self._running[len(result.results) :]
        self._running, self.slow_query = [], None
        self._due = dict.fromkeys([*left, *self._due])
        if not any(map(is_interrupted, result.results)):  # the others have waited long enough for that one
            self._has_share_at = now + (result.seconds + CONCURRENT_SECONDS * len(result.begun)) * (1 / MAX_SHARE - 1)
            self._not_before = max(self._not_before, self._has_share_at)
        for query, found in zip(finished, result.results, strict=True):
            if query in result.begun:
                self._concurrent[query] = self._runs
            else:
                seen = self._time.applied if query in result.clock_readers else None
                self._deliver(query, found, self._runs, seen, result.seconds, now)

    def on_concurrent_result(self, query: bytes, call: ConcurrentCall, found: CommandResult, now: float) -> None:
        """A concurrent query has returned, or was interrupted."""
        run = self._concurrent.pop(query)
        observers = self._subscriptions.get(query, ())
        if call.seconds > RUN_SECONDS and observers and all(each.first_run <= run for each in observers):
            self._resting[query] = now + call.seconds * (1 / MAX_SHARE - 1)
        else:
            self._take_up(query)
        self._deliver(query, found, run, call.seen_time, call.seconds, now)

    def on_no_room(self, query: bytes) -> None:
        """A concurrent query that has begun was dropped, because too many wait for a thread."""
        del self._concurrent[query]
        self._run_again(query)

    def on_concurrent_tick(self, query: bytes) -> bool:
        """Return whether anybody waits for a concurrent query. The clients that lack a result hear that it runs."""
        for each in self._subscriptions.get(query, ()):
            if not each.sent and each.has_room:
                self._outbox.reply(each.origin, QueryReply(each.request_id, [], more=True))
        return bool(self._observers(query, self._concurrent[query]))

    def _deliver(
        self, query: bytes, found: CommandResult, run: int, seen: ReplicatedTime | None, seconds: float, now: float
    ) -> None:
        """Send the result of a query that began in `run`. `seen` is the time that it has read, if it has."""
        if is_interrupted(found):
            for each in self._observers(query, run):
                self._events.send(each, found)
                self.remove(each)
        elif query in self._subscriptions and not self._awaits_time(query, seen, seconds, now):
            self._send(self._subscriptions[query], limit_result(found), run)

    def _awaits_time(self, query: bytes, seen: ReplicatedTime | None, seconds: float, now: float) -> bool:
        """Note whether a query has read the clock. Return whether its result is dropped, to run with a newer time."""
        if seen is None:
            self.clock_readers.pop(query, None)
            return False
        is_followed = query in self.clock_readers
        self.clock_readers[query] = seen
        is_slow = seconds > MAX_REPEATED_SECONDS
        if not (is_followed or is_slow) and self._time.needs_newer(seen, now):
            self._awaiting_time.add(query)
            self._time.wait(partial(self._end_wait, query), now)
            return True
        return query in self._awaiting_time

    def _end_wait(self, query: bytes) -> None:
        self._awaiting_time.discard(query)
        self._resting.pop(query, None)
        self._not_before = 0.0  # `MAX_SHARE` would delay a first result by nine times its dropped run
        self._run_again(query)

    def on_slow_query(self, query: bytes, *, notifies: bool) -> bool:
        """Note that a query is running, and return whether anybody waits for it. With `notifies`, tell the clients."""
        self.slow_query, observers = query, self._observers(query, self._runs)
        for each in observers if notifies else ():
            if each.has_room:
                each.sent = b""  # the client waits for a result from now on, even for an unchanged one
                self._outbox.reply(each.origin, QueryReply(each.request_id, [], more=True))
        return bool(observers)

    def _observers(self, query: bytes, run: int) -> list[Observation]:
        """Return the subscriptions that get the result of a run."""
        return [each for each in self._subscriptions.get(query, ()) if each.first_run <= run]

    def _send(self, subscriptions: Iterable[Observation], result: CommandResult, run: int) -> None:
        encoded = result if isinstance(result, bytes) else encode_result(result)
        digest = xxhash.xxh3_128_digest(encoded) + bytes([isinstance(result, bytes)])
        for each in subscriptions:
            if each.sent != digest and each.first_run <= run and each.has_room:
                each.sent = digest if self._events.send(each, result) else b""
