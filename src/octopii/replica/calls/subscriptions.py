"""The subscriptions of this node's clients, from the request to the end.

**Results never go back**, also when a client moves to another node. A subscription begins when this node has applied a
read index that was requested after the subscription had arrived. So it begins with a state that is at least as new as
anything that any node had sent before.

**A node that does not follow the cluster ends its subscriptions.** While there are any, it requests a read index at
least twice per election timeout. If the leader has confirmed none in the last two election timeouts, the node may be
cut off. If it has applied none of these while another member has, it is slower than that one. Its clients then go on
elsewhere, where they begin with a read index again. If all members are slow, results only arrive late.
The subscriptions of a query that is running stay, because it would hold up the next node as well.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from octopii.errors import OctopiiError, Overloaded, TooLarge
from octopii.program import plain_size
from octopii.replica.apply.background import ConcurrentCall
from octopii.replica.apply.work import ApplyResult, HistoryRead, ObserveResult, QueryWork, RestoreResult, WatchResult
from octopii.replica.calls.background import BackgroundQueue, observed_overdue
from octopii.replica.calls.events import EventQueue
from octopii.replica.calls.observed_queries import Observation, ObservedQueries
from octopii.replica.calls.query_time import QueryTime
from octopii.replica.calls.reads import QueryOverdue
from octopii.replica.calls.subscription import Subscription
from octopii.replica.calls.watches import Watches, WatchSubscription
from octopii.replica.core.actions import Origin
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import REPLY_MARGIN, LocalNode
from octopii.replica.core.peer_health import PeerHealthTable
from octopii.store.messages import query_subject
from octopii.wire.entries import CommandResult
from octopii.wire.requests import SUBSCRIPTIONS_FULL, Failure, FailureKind, SubscriptionEnded
from octopii.wire.subscriptions import (
    ALIVE_SECONDS,
    MemberAddresses,
    Observe,
    SubscriptionRequest,
    SubscriptionsAlive,
    Unsubscribe,
    Watch,
)

MAX_SUBSCRIPTIONS = 20_000
"""Maximum number of subscriptions of a node."""

MAX_CLIENT_SUBSCRIPTIONS = 2_000
"""Maximum number of subscriptions of one connection, so that one client cannot use up the limit above."""

MAX_LOCK_SUBSCRIPTIONS = 200_000
"""Maximum number of subscriptions of a node that wait for a lock or observe its holders, beside the others."""

MAX_CLIENT_LOCK_SUBSCRIPTIONS = 65_536
"""The same for one connection: as many leases as a client can keep alive."""

SMALL_QUERY_BYTES = 1024
"""Bytes of a query that can be observed even if larger ones have used up `max_pending_bytes`."""

MAX_AGE_ELECTIONS = 2
"""Age of the newest read index, in election timeouts, from which a node ends its subscriptions."""

MAX_CONFIRMED_READS = 100
"""Maximum read indexes that wait until this node has applied them. Above it, a new one replaces the one before."""


class ReadIndexRequest(msgspec.Struct):
    """A read index, requested when `arrived` subscriptions had arrived. `index` is infinite until it is known."""

    requested_at: float
    arrived: int
    index: float = math.inf


class Subscriptions:
    """See the module's docstring. While `by_client` is empty, the replica calls only `handle_request`."""

    def __init__(
        self,
        node: LocalNode,
        health: PeerHealthTable,
        pipeline: ApplyPipeline,
        time: QueryTime,
        background: BackgroundQueue,
        request_numbers: Iterator[int],
    ) -> None:
        self._node = node
        self._health = health
        self._pipeline = pipeline
        self._background = background
        self._request_numbers = request_numbers
        self.by_client: Final[dict[Origin, dict[int, Subscription]]] = {}
        """The subscriptions of each connection, by request id."""
        self.pending_reads: Final[dict[bytes, ReadIndexRequest]] = {}
        """The read indexes that the leader has not confirmed yet, by context."""
        self._confirmed: list[ReadIndexRequest] = []  # those that this node has not applied yet
        self._events = EventQueue(node.outbox, node.clock, node.connections)
        self._queries = ObservedQueries(node.outbox, self._events, time)
        self._store_queries = ObservedQueries(node.outbox, self._events, time, for_store=True)
        self._watches = Watches(node.outbox, self._events)
        self._starting: dict[Subscription, int] = {}  # in the order of arrival, which is the value
        self._arrived = 0
        self.has_new: bool = False
        """Whether subscriptions have arrived since the last read index was requested."""
        self._confirmed_at = 0.0  # when the newest confirmed read index was requested
        self._fresh_at = 0.0  # the same for the newest one that this node has applied
        self._fresh_revision = 0  # of the store, when this node had applied that one
        self._sent_at = 0.0  # the newest `_fresh_at` whose changes the watches have got
        self._next_read = 0.0
        self._count = 0
        self._lock_count = 0  # those of `_count` that are about locks
        self._lock_counts: Counter[Origin] = Counter()
        self._query_bytes = 0
        self._store_revision = 0
        self._announced: list[str] = []  # the addresses that all clients have
        self.may_move: bool = False
        """Whether this node is sick, and the leader could serve its watches; see `deploy/referral.py`."""
        self.have_moved: bool = False
        """Whether the leader serves them. This node then has no watch."""
        self.next_wake: float | None = None
        """When `run_due` has to be called at the latest, or None."""

    # --- requests -------------------------------------------------------------------------------------------------

    def count(self) -> tuple[int, int, int]:
        """Return the subscriptions of all clients and of the one with the most, and apart from them the waiters."""
        most = 0
        for origin, of_client in self.by_client.items():
            most = max(most, len(of_client) - self._lock_counts.get(origin, 0))
        return self._count - self._lock_count, most, self._lock_count

    def handle_request(self, origin: Origin, request: SubscriptionRequest) -> None:
        """Begin or end a subscription, or note what the client has used."""
        if isinstance(request, Observe | Watch):
            self._subscribe(origin, request)
            return
        subscription = self.by_client.get(origin, {}).get(request.request_id)
        if subscription is None:  # it has ended in the meantime, or the request was a single query
            if isinstance(request, Unsubscribe):
                self._background.cancel(origin, request.request_id)
            return
        if isinstance(request, Unsubscribe):
            self._remove(subscription)
        elif subscription.acknowledge(request.size):
            self._source(subscription).on_room(subscription)

    def _source(self, subscription: Subscription) -> Any:
        """Return the part that serves a subscription of this type."""
        if isinstance(subscription, Observation):
            return self._store_queries if subscription.for_store else self._queries
        return self._watches

    def _subscribe(self, origin: Origin, request: Observe | Watch) -> None:
        known = self.by_client.get(origin, {})
        subscription = _new_subscription(origin, request)
        error = self._check(subscription)
        if error is not None:
            self._end(origin, request.request_id, self._node.leadership.failure(error, request.request_id))
            return
        if request.request_id in known:
            self._remove(known[request.request_id])
        is_back = self.may_move and self._node.clock.now <= self._next_read  # after `fail_leaving`
        if not self.by_client and not is_back:
            # Nothing was requested while nobody subscribed.
            self._sent_at = self._fresh_at = self._confirmed_at = self._next_read = self._node.clock.now
        if origin not in self.by_client:
            self.by_client[origin] = {}
            self._node.outbox.reply(origin, MemberAddresses(self._member_addresses()))
        self.by_client[origin][request.request_id] = subscription
        self._add_to_counts(subscription, 1)
        self._arrived += 1
        self._starting[subscription] = self._arrived
        self.has_new = True

    def _add_to_counts(self, subscription: Subscription, change: int) -> None:
        self._count += change
        if isinstance(subscription, Observation):
            self._query_bytes += change * len(subscription.query)
            if subscription.subject is not None:
                self._lock_count += change
                self._lock_counts[subscription.origin] += change

    def _check(self, new: Subscription) -> OctopiiError | None:
        node, limit = self._node, self._node.config.max_command_bytes
        size = len(new.query) if isinstance(new, Observation) else 0
        if node.availability.refusal is not None:
            return node.availability.refusal
        if node.leadership.has_no_cluster:
            return node.leadership.no_leader()
        if isinstance(new, Observation) and size > limit and plain_size(new.query) > limit:
            return TooLarge(f"a query has {size} bytes, more than max_command_bytes = {limit}", size=size, limit=limit)
        if size > SMALL_QUERY_BYTES and self._query_bytes + size > node.config.max_pending_bytes:
            text = f"clients observe {self._query_bytes} bytes of queries on node {node.config.node_id}"
            return Overloaded(f"{text}; use shorter queries, or raise max_pending_bytes", limit="max_pending_bytes")
        count, of_client = self._lock_count, self._lock_counts[new.origin]
        what, maximum, client_maximum = "waiters for locks", MAX_LOCK_SUBSCRIPTIONS, MAX_CLIENT_LOCK_SUBSCRIPTIONS
        if not isinstance(new, Observation) or new.subject is None:
            count, of_client = self._count - count, len(self.by_client.get(new.origin, ())) - of_client
            what, maximum, client_maximum = "subscriptions", MAX_SUBSCRIPTIONS, MAX_CLIENT_SUBSCRIPTIONS
        if of_client >= client_maximum or count >= maximum:
            text = f"node {node.config.node_id} has {count} {what}, {of_client} of them of this client"
            limits = f"the limits are {maximum} and {client_maximum}"
            return Overloaded(f"{text}; {limits}", limit=SUBSCRIPTIONS_FULL)
        return None

    def on_client_disconnected(self, origin: Origin) -> None:
        """Drop the subscriptions of a connection that has ended."""
        for subscription in list(self.by_client.get(origin, {}).values()):
            self._remove(subscription)

    def _remove(self, subscription: Subscription) -> None:
        of_client = self.by_client[subscription.origin]
        del of_client[subscription.request_id]
        self._add_to_counts(subscription, -1)
        if not of_client:
            del self._lock_counts[subscription.origin]
            del self.by_client[subscription.origin]
            self._events.discard(subscription.origin)
        self._starting.pop(subscription, None)
        self._source(subscription).remove(subscription)
        if not self.by_client:
            self.pending_reads.clear()
            self._confirmed.clear()
            self.has_new = False
            self.next_wake = None

    # --- events ---------------------------------------------------------------------------------------------------

    def on_applied(self, result: ApplyResult) -> None:
        """Entries were applied. Also a command that raised may have changed the state."""
        self._on_state(
            result.store_revision, result.store_subjects, has_changed=bool(result.results or result.compacted)
        )

    def on_restored(self, result: RestoreResult) -> None:
        """A snapshot was restored."""
        self._on_state(result.store_revision, None, has_changed=True)

    def _on_state(self, store_revision: int, subjects: Sequence[str] | None, *, has_changed: bool) -> None:
        if has_changed:
            self._queries.on_state_change()
        elif self._queries.clock_readers:
            self._queries.follow_time(self._node.clock.now)
        if store_revision != self._store_revision:
            self._store_revision = store_revision
            self._store_queries.on_state_change(subjects)
            self._watches.on_store_change(store_revision)
        elif subjects is None or subjects:  # jobs have no revisions
            self._store_queries.on_state_change(subjects)
        self._finish_reads()

    def on_read_index(self, context: bytes, index: int) -> None:
        """The leader has confirmed a read index."""
        read = self.pending_reads.pop(context)
        read.index = index
        self._confirmed_at = max(self._confirmed_at, read.requested_at)
        if len(self._confirmed) >= MAX_CONFIRMED_READS:
            self._confirmed.pop()
        self._confirmed.append(read)
        self._finish_reads()

    def _finish_reads(self) -> None:
        """Begin the subscriptions that had arrived before a read index was requested that is applied now."""
        applied, arrived = self._pipeline.applied_index, 0
        for read in self._confirmed:
            if read.index <= applied:
                self._fresh_at = max(self._fresh_at, read.requested_at)
                arrived = max(arrived, read.arrived)
        if not arrived:
            return
        self._fresh_revision = self._store_revision
        self._confirmed = [read for read in self._confirmed if read.index > applied]
        ready = [subscription for subscription, number in self._starting.items() if number <= arrived]
        for subscription in ready:
            del self._starting[subscription]
            self._source(subscription).add(subscription)

    def on_result(self, result: ObserveResult) -> None:
        """Observed queries have run."""
        self.end_refused()
        source = self._store_queries if result.for_store else self._queries
        source.on_result(result, self._node.clock.now)
        for query, call in result.begun.items():
            assert isinstance(call, ConcurrentCall)
            is_observed = partial(source.on_concurrent_tick, query)
            on_result = partial(self._on_concurrent_result, query, call)
            if not self._background.add_observed(call, self._pipeline.applied_index, is_observed, on_result):
                source.on_no_room(query)

    def _on_concurrent_result(self, query: bytes, call: ConcurrentCall, result: CommandResult) -> None:
        self.end_refused()
        self._queries.on_concurrent_result(query, call, result, self._node.clock.now)

    def on_slow_query(self, work: QueryWork, began: float, *, notifies: bool) -> QueryOverdue | None:
        """An observed query has run since `began`. Return whether to interrupt it; see `QueryQueue.on_slow_query`."""
        if work.for_store:
            return None
        if not self._queries.on_slow_query(work.commands[0], notifies=notifies):
            return QueryOverdue("nobody observes it any more", ends_work=True)
        limit = self._node.config.call_timeout
        if self._node.clock.now < began + limit * REPLY_MARGIN:
            return None
        return QueryOverdue(observed_overdue(limit))

    def on_history(self, result: WatchResult) -> None:
        """The history of the store was read."""
        self.end_refused()
        self._watches.on_result(result)

    def run_due(self, awaits_version: bool = False) -> None:
        """Send the events that have waited, run the queries that are due, and read the history for watches."""
        now = self._node.clock.now
        if self._events.waiting:
            self._events.release(lambda subscription: self._source(subscription).on_room(subscription))
        if awaits_version:  # a new cluster would run the user's queries by the rules of version 1
            self._queries.next_run = None
        else:
            self._queries.maybe_run(now)
        self._store_queries.maybe_run(now)
        self._watches.maybe_read()
        wakes = [wake for wake in (self._queries.next_run, self._store_queries.next_run) if wake is not None]
        if self._events.waiting and now < self._events.paused_until:  # a full connection brings a pass by itself
            wakes.append(self._events.paused_until)
        self.next_wake = min(wakes, default=None)

    def request_read_index(self) -> None:
        """Ask the leader, which has to be known, for a read index."""
        self.has_new = False
        context = next(self._request_numbers).to_bytes(8, "little")
        self.pending_reads[context] = ReadIndexRequest(self._node.clock.now, self._arrived)
        self._node.raft.read_index(context)

    def tick(self) -> None:
        """Check that this node follows the cluster, and tell the clients that it is alive."""
        self.end_refused()
        now, timeout = self._node.clock.now, self._node.config.election_timeout
        oldest = now - MAX_AGE_ELECTIONS * timeout
        if self._confirmed_at < oldest:
            self._end_all(self._failure("has not heard from a leader for a while"))
        elif self._fresh_at < oldest and self._is_behind_others(oldest):
            self._end_all(self._failure("applies entries later than other members"), but=self._queries.slow_query)
            self.have_moved = self.may_move
        if self._queries.clock_readers:
            self._queries.follow_time(now)
        if self.by_client and now >= self._next_read:
            self._next_read = now + min(timeout / 2, ALIVE_SECONDS)
            for context in [context for context, read in self.pending_reads.items() if read.requested_at < oldest]:
                del self.pending_reads[context]
            if self._node.leadership.leader:
                self.request_read_index()
            self._send_signs_of_life()

    def _is_behind_others(self, since: float) -> bool:
        """Whether another member has applied a read index from after `since`, which this node has not."""
        recent = min((read.index for read in self._confirmed if read.requested_at >= since), default=math.inf)
        return self._health.newest_applied >= recent

    def _failure(self, reason: str) -> Failure:
        text = f"node {self._node.config.node_id} {reason}"
        return Failure(request_id=0, kind=FailureKind.CONNECTION_LOST, text=text)

    def _send_signs_of_life(self) -> None:
        addresses = self._member_addresses()
        has_changed, self._announced = addresses != self._announced, addresses
        if self._watches.has_sent(self._fresh_revision):
            self._sent_at = self._fresh_at
        age, behind = max(0.0, self._node.clock.now - self._sent_at), self._watches.not_current()
        for origin, events in self._events.waiting.items():  # the sign overtakes these events
            behind.setdefault(origin, []).extend({subscription.request_id for subscription, _ in events})
        for origin in self.by_client:
            if has_changed:
                self._node.outbox.reply(origin, MemberAddresses(addresses))
            revision = 0 if self._starting or origin in behind else self._watches.sent_revision
            alive = SubscriptionsAlive(revision, age, behind.get(origin, []))
            # A client would apply the revision to the watches that the leader serves, and could skip changes.
            self._node.outbox.reply(origin, SubscriptionsAlive(0) if self.have_moved else alive)

    def _member_addresses(self) -> list[str]:
        members = self._node.directory.membership.members.by_id
        return [member.address for member in members.values() if member.address]

    def end_refused(self) -> None:
        """End all subscriptions if this node refuses calls. Its state may be wrong, and must not reach a client."""
        refusal = self._node.availability.refusal
        if refusal is not None:
            self._end_all(self._node.leadership.failure(refusal, 0))

    def fail_leaving(self, leaves: Callable[[Origin], bool], failure: Failure) -> None:
        """End the subscriptions that have not begun, if their client leaves. It takes the others along by itself."""
        leaving = set(filter(leaves, self.by_client))
        for subscription in [each for each in self._starting if each.origin in leaving]:
            self._remove(subscription)
            self._end(subscription.origin, subscription.request_id, failure)

    def _end_all(self, failure: Failure, *, but: bytes | None = None) -> None:
        for origin, subscriptions in list(self.by_client.items()):
            for request_id, subscription in list(subscriptions.items()):
                if isinstance(subscription, Observation) and subscription.query == but:
                    continue
                self._remove(subscription)
                self._end(origin, request_id, failure)

    def _end(self, origin: Origin, request_id: int, failure: Failure) -> None:
        failure = msgspec.structs.replace(failure, request_id=request_id)
        self._node.outbox.reply(origin, SubscriptionEnded(request_id, failure))


def _new_subscription(origin: Origin, request: Observe | Watch) -> Subscription:
    if isinstance(request, Observe):
        query, for_store = request.query, request.for_store
        subject = query_subject(query) if for_store else None
        return Observation(
            origin=origin, request_id=request.request_id, query=query, for_store=for_store, subject=subject
        )
    target = HistoryRead(request.key, request.is_prefix, request.after)
    return WatchSubscription(origin=origin, request_id=request.request_id, target=target)
