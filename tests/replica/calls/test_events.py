"""Events leave a node a limited number of bytes at a time, and a client that reads gets them all."""

from collections import defaultdict

import pytest

from octopii.machines import KvStateMachine
from octopii.replica.apply import queries
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import ObserveResult, ObserveWork
from octopii.replica.calls import events, watches
from octopii.replica.calls.observed_queries import ObservedQueries
from octopii.sim import Simulation
from octopii.store.built_in import BuiltInState
from octopii.store.messages import GetKey, KeyChange, Write, decode_item, decode_watched, encode
from octopii.store.store import StoreLimits
from octopii.wire.entries import ApplyFailedResult
from octopii.wire.requests import INTERRUPTED, result_size
from octopii.wire.subscriptions import Event, Observe, SubscriptionsAlive, Watch
from tests.replica.parts import Parts, applied

PASS_BYTES = 10_000
LARGE = bytes(4000)
ONE_PASS = PASS_BYTES + len(LARGE) + 100
"""The limit, and the result that crosses it."""

KINDS = {
    "key": lambda number: Watch(request_id=number, key="key", is_prefix=False, after=0),
    "prefix": lambda number: Watch(request_id=number, key="k", is_prefix=True, after=0),
    "query": lambda number: Observe(number, encode(GetKey("key")), for_store=True),
}


@pytest.fixture(autouse=True)
def small_passes(monkeypatch):
    """Let a few small results fill a pass."""
    monkeypatch.setattr(events, "MAX_PASS_BYTES", PASS_BYTES)


class Node:
    """The subscriptions of a node with a store. The connections of the clients in `full` take nothing."""

    def __init__(self, **limits):
        self.parts = parts = Parts()
        self.full = set()
        parts.node.connections.is_full = self.full.__contains__
        self.applier = Applier(
            KvStateMachine(), timer=lambda: 0.0, create_built_in=lambda: BuiltInState(StoreLimits(**limits))
        )
        self.part = parts.subscriptions()
        self.results = defaultdict(list)  # by client and request id
        self.signs = {}  # the newest of each client
        self.passes = []  # the bytes of each

    def subscribe(self, kind, clients):
        """Begin a subscription for each item. Its place is its request id."""
        for number, client in enumerate(clients):
            self.part.handle_request(client, KINDS[kind](number))
        self.part.request_read_index()
        self.part.on_read_index(*self.part.pending_reads, 0)
        self.settle()

    def put(self, value, key="key"):
        """Write a key."""
        built_in = self.applier.state.built_in
        built_in.apply(encode(Write([KeyChange(key, value)])))
        self.part.on_applied(applied(1, store_revision=built_in.store.revision))
        self.settle()

    def settle(self):
        """Run passes for as long as the node asks for them."""
        self.run_pass()
        while self.part.next_wake is not None:
            self.parts.clock.now = self.part.next_wake
            self.run_pass()

    def run_pass(self):
        """Do everything that is possible at this time."""
        self.passes.append(0)
        self.part.run_due()
        while actions := self.parts.outbox.take(None):
            for client, reply in actions.replies:
                if isinstance(reply, Event):
                    self.results[client, reply.request_id].append(reply.result)
                    self.passes[-1] += result_size(reply.result)
                elif isinstance(reply, SubscriptionsAlive):
                    self.signs[client] = reply
            for result in map(self.applier.run, actions.work):
                (self.part.on_result if isinstance(result, ObserveResult) else self.part.on_history)(result)
            self.part.run_due()

    def read(self, client):
        """A client empties its connection."""
        self.full.remove(client)
        self.settle()

    def values(self, kind, client, number=0):
        """Return the values that a subscription has got."""
        results = self.results[client, number]
        if kind == "query":
            return [item.value for item in map(decode_item, results) if item is not None]
        return [change.value for result in results for change in decode_watched(result).changes]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("clients", [["ann"] * 20, range(20)], ids=["one client", "many clients"])
def test_a_pass_sends_a_limited_number_of_bytes(kind, clients):
    """This holds for first results and for changes, and every subscription gets both."""
    node = Node()
    node.put(LARGE)
    node.subscribe(kind, clients)
    node.put(LARGE + b"2")
    assert max(node.passes) <= ONE_PASS
    assert all(node.values(kind, client, number) == [LARGE, LARGE + b"2"] for number, client in enumerate(clients))


def test_small_events_do_not_wait():
    """They leave in the pass that has read them."""
    node = Node()
    node.subscribe("key", range(20))
    node.passes.clear()
    node.put(b"small")
    assert len(node.passes) == 1
    assert node.values("key", 19, 19) == [b"small"]


def test_client_that_reads_has_room_beside_one_that_does_not(monkeypatch):
    """Its events wait only for the pause. If they were refused, its watches would fall back on the history."""
    monkeypatch.setattr(events, "MAX_WAITING_BYTES", 6 * len(LARGE))
    node = Node()
    node.subscribe("query", ["ann"] + ["bob"] * 8)
    node.full.add("ann")
    for number in range(10):
        node.put(LARGE + b"%d" % number)
    refusals = []
    monkeypatch.setattr(ObservedQueries, "on_room", lambda _queries, subscription: refusals.append(subscription))
    node.put(LARGE + b"last")
    assert not refusals
    assert node.values("query", "bob", 8)[-1] == LARGE + b"last"


def test_clients_are_served_round_robin():
    """A client with one watch does not wait for all events of a client with many."""
    node = Node()
    node.subscribe("key", ["ann"] * 20 + ["bob"])
    node.results.clear()
    node.put(LARGE)
    assert list(node.results).index(("bob", 20)) < 10


def test_a_full_connection_delays_only_its_own_events():
    """They follow in order when its client reads, even if the history no longer has them."""
    node = Node(history_changes=1)
    node.subscribe("key", ["ann", "bob"])
    node.full.add("ann")
    values = [LARGE, b"small", LARGE + b"2"]
    for value in values:
        node.put(value)
    assert (node.values("key", "ann"), node.values("key", "bob", 1)) == ([], values)
    node.read("ann")
    assert node.values("key", "ann") == values


def test_a_sign_of_life_does_not_claim_events_that_wait():
    """The client would skip their changes when it subscribes again."""
    node = Node()
    node.subscribe("key", ["ann", "bob"])
    node.full.add("ann")
    node.put(LARGE)
    node.part.tick()
    node.run_pass()
    assert [(sign.revision, sign.behind) for sign in node.signs.values()] == [(0, [0]), (1, [])]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("begins_late", [False, True])
def test_waiting_events_use_limited_memory(monkeypatch, kind, begins_late):
    """Above the limit, the node keeps nothing more for a full connection, and reads the state again later."""
    monkeypatch.setattr(events, "MAX_WAITING_BYTES", len(LARGE))
    node = Node()
    node.subscribe(kind, ["ann"] if begins_late else ["ann", "bob"])
    node.full |= {"ann", "bob"}
    values = [LARGE + bytes([number]) for number in range(4)]
    for value in values:
        node.put(value)
    if begins_late:
        node.subscribe(kind, ["eve", "bob"])
    assert node.part._events._waiting_bytes < 2 * len(LARGE)
    node.read("bob")
    assert node.values(kind, "bob", 1) == (values[-1:] if kind == "query" else values)


def test_a_shared_result_counts_once(monkeypatch):
    """Many watches of one value do not reach the limit, so none depends on the history."""
    monkeypatch.setattr(events, "MAX_WAITING_BYTES", 3 * len(LARGE) / events.UNREAD_SHARE)
    node = Node(history_changes=1)
    node.subscribe("key", ["ann"] * 20)
    node.full.add("ann")
    node.put(LARGE)
    node.put(b"", "other")
    node.read("ann")
    assert node.values("key", "ann", 19) == [LARGE]


def test_the_last_error_of_a_query_is_kept_above_the_limit(monkeypatch):
    """An interrupted query does not run again, so nothing else would tell its client."""
    monkeypatch.setattr(events, "MAX_WAITING_BYTES", 0)
    node, error = Node(), ApplyFailedResult(INTERRUPTED, "too slow")
    node.subscribe("query", ["ann"])
    node.full.add("ann")
    node.put(LARGE)
    node.applier.run = lambda _work: ObserveResult([error], 0.0, True, None)
    node.put(b"")
    node.read("ann")
    assert node.results["ann", 0][-1] == error


def test_the_events_of_a_client_that_has_left_are_dropped():
    """Their memory is free again."""
    node = Node()
    node.subscribe("key", ["ann", "ann"])
    node.full.add("ann")
    node.put(LARGE)
    node.part.on_client_disconnected("ann")
    queue = node.part._events
    assert (queue.waiting, queue._references, queue._waiting_bytes) == ({}, {}, 0)


def test_a_run_of_observed_queries_ends_when_its_results_are_large(monkeypatch):
    """Quick queries could otherwise bring gigabytes that the node's thread has to compare."""
    monkeypatch.setattr(queries, "MAX_OBSERVED_BYTES", PASS_BYTES)
    node = Node()
    node.put(LARGE)
    assert len(node.applier.run(ObserveWork([encode(GetKey("key"))] * 10, 1.0, True)).results) == 3


def test_a_change_is_encoded_for_a_limited_number_of_prefixes_at_once(monkeypatch):
    """The other watches get it from the apply thread."""
    monkeypatch.setattr(watches, "MAX_ENCODED_BYTES", PASS_BYTES)
    monkeypatch.setitem(KINDS, "nested", lambda n: Watch(request_id=n, key="k" * n, is_prefix=True, after=0))
    node, encoded = Node(), []
    node.subscribe("nested", range(10))
    monkeypatch.setattr(watches, "encode", lambda message: encoded.append(message) or encode(message))
    node.put(LARGE, "k" * 10)
    assert len(encoded) == 3
    assert all(node.values("nested", number, number) == [LARGE] for number in range(10))


@pytest.mark.heavy
@pytest.mark.parametrize("waiting_bytes", [0, events.MAX_WAITING_BYTES])
@pytest.mark.parametrize("seed", range(4))
def test_watches_stay_complete_under_faults_if_most_events_wait(monkeypatch, seed, waiting_bytes):
    """The simulator's watches, mirrors and observers see what they must, with a long pause after every event."""
    monkeypatch.setattr(events, "MAX_PASS_BYTES", 1)
    monkeypatch.setattr(events, "PAUSE_SECONDS", 0.03)
    monkeypatch.setattr(events, "MAX_WAITING_BYTES", waiting_bytes)
    Simulation(seed=seed).run()
