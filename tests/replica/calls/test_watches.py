"""Watches of a node: each gets every change of its keys once, whatever its client and the node do."""

import random
from collections import defaultdict

import pytest

from octopii.machines import KvStateMachine
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import HistoryRead, WatchWork
from octopii.replica.calls import watches
from octopii.replica.calls.events import EventQueue
from octopii.replica.calls.watches import Watches, WatchSubscription
from octopii.replica.core.actions import ActionQueue
from octopii.replica.core.local_node import LocalClock
from octopii.store.built_in import BuiltInState
from octopii.store.messages import Change, KeyChange, WatchedChanges, Write, decode_watched, encode
from octopii.store.store import StoreLimits
from octopii.wire.entries import DeclaredErrorResult
from octopii.wire.subscriptions import WINDOW_BYTES, Event
from tests.replica.parts import idle_connections


class History:
    """The watches of a node, its store, and what clients have got."""

    def __init__(self, limits: StoreLimits | None = None) -> None:
        self.applier = Applier(
            KvStateMachine(), timer=lambda: 0.0, create_built_in=lambda: BuiltInState(limits or StoreLimits())
        )
        self.store = self.applier.state.built_in.store
        self.outbox = ActionQueue()
        self.clock = LocalClock(now=0.0, utc_ahead=0)
        self.events = EventQueue(self.outbox, self.clock, idle_connections())
        self.part = Watches(self.outbox, self.events)
        self.submitted: list[WatchWork] = []
        self.got: dict[object, list[Change]] = defaultdict(list)
        self.errors: dict[object, str] = {}

    def watch(
        self, client: str, key: str = "", after: int | None = None, *, is_prefix: bool = True
    ) -> WatchSubscription:
        """Begin a watch, by default of all keys from now on."""
        target = HistoryRead(key, is_prefix, self.store.revision if after is None else after)
        watch = WatchSubscription(origin=client, request_id=1, target=target)
        self.part.add(watch)
        return watch

    def put(self, *keys: str, value: bytes = b"") -> None:
        """Apply one transaction."""
        self.applier.state.built_in.apply(encode(Write([KeyChange(key, value) for key in keys])))
        self.part.on_store_change(self.store.revision)

    def begin(self) -> None:
        """Read the history if that is due; `finish` delivers the results."""
        self.clock.now += 1
        self.events.release(self.part.on_room)
        self.part.maybe_read()
        actions = self.outbox.take(None)
        self.submitted += [work for work in actions.work if isinstance(work, WatchWork)]
        for origin, reply in actions.replies:
            assert isinstance(reply, Event)
            if isinstance(reply.result, bytes):
                self.got[origin] += decode_watched(reply.result).changes
            else:
                assert isinstance(reply.result, DeclaredErrorResult)
                self.errors[origin] = reply.result.name

    def finish(self) -> None:
        """The apply thread runs the oldest work item."""
        self.part.on_result(self.applier.queries.read_history(self.submitted.pop(0)))

    def settle(self) -> None:
        """Go on until nothing is left to do."""
        self.begin()
        while self.submitted:
            self.finish()
            self.begin()

    def revisions(self, client: str) -> list[int]:
        """The revisions of the changes that a client has got."""
        return [change.revision for change in self.got[client]]


def test_a_watch_gets_the_changes_of_its_keys() -> None:
    """A key, a prefix, or all keys of users; not those of locks."""
    history = History()
    for client, key, is_prefix in (
        ("key", "a/1", False),
        ("prefix", "a/", True),
        ("all", "", True),
        ("no", "a", False),
    ):
        history.watch(client, key, is_prefix=is_prefix)
    history.settle()
    for keys in (("a/1",), ("b", "a/2"), ("a",), ("\0lock/a",), ("a/1", "a/11")):
        history.put(*keys)
        history.settle()
    assert {client: history.revisions(client) for client in ("key", "prefix", "all", "no")} == {
        "key": [1, 6],
        "prefix": [1, 3, 6, 7],
        "all": [1, 2, 3, 4, 6, 7],
        "no": [4],
    }


def test_a_thousand_watches_of_one_key_cost_one_encoding(monkeypatch: pytest.MonkeyPatch) -> None:
    """They share one read of the history, and one result."""
    history, encoded = History(), list[WatchedChanges]()

    def count(message: WatchedChanges) -> bytes:
        encoded.append(message)
        return encode(message)

    for number in range(1000):
        history.watch(f"client {number}", "a", is_prefix=False)
    history.settle()
    monkeypatch.setattr(watches, "encode", count)
    history.put("a")
    history.begin()
    assert history.submitted[0].reads == []
    history.settle()
    assert len(encoded) == 1
    assert all(history.revisions(f"client {number}") == [1] for number in range(1000))


def test_changes_of_other_keys_cost_a_watch_nothing() -> None:
    """Nothing is sent and nothing is encoded, and the watch still knows how far it is."""
    history = History()
    watch = history.watch("ann", "a", is_prefix=False)
    history.settle()
    for _ in range(3):
        history.put("b")
        history.settle()
    assert history.got["ann"] == []
    assert watch.unacknowledged < 10
    assert (history.part.sent_revision, history.part.not_current()) == (3, {})


def test_a_slow_client_continues_where_it_was() -> None:
    """The node stores nothing for it. The others do not notice."""
    history, large = History(), bytes(WINDOW_BYTES // 2)
    slow, fast = history.watch("slow"), history.watch("fast")
    history.settle()
    for _ in range(6):
        history.put("a", value=large)
        history.settle()
        fast.acknowledge(1 << 20)
    assert (history.revisions("slow"), history.revisions("fast")) == ([1, 2], [1, 2, 3, 4, 5, 6])
    assert history.part.not_current() == {"slow": [slow.request_id]}
    while slow.unacknowledged:
        if slow.acknowledge(1 << 20):
            history.part.on_room(slow)
        history.settle()
        if len(history.revisions("slow")) == 6:
            break
    assert history.revisions("slow") == [1, 2, 3, 4, 5, 6]


def test_a_long_history_comes_in_parts_that_keep_transactions_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part ends with a transaction, so a program sees all of it or nothing."""
    monkeypatch.setattr(watches, "MAX_EVENT_BYTES", 1000)
    history = History()
    for _ in range(10):
        history.put("a", "b", "c")
    history.watch("ann", after=0)
    ends = list[int]()
    history.begin()
    while history.submitted:
        history.finish()
        history.begin()
        ends.append(len(history.got["ann"]))
    assert ends == [6, 12, 18, 24, 30]
    assert history.revisions("ann") == list(range(1, 31))


def test_changes_that_are_no_longer_kept_are_an_error() -> None:
    """This also holds for a client that has fallen behind, and ends only its own watch."""
    history = History(StoreLimits(history_changes=3))
    slow = history.watch("slow")
    history.settle()
    history.put("a", value=bytes(WINDOW_BYTES))
    history.settle()
    for _ in range(5):
        history.put("a")
    history.watch("late", after=1)
    history.watch("early", after=99)
    history.watch("ann")
    slow.acknowledge(1 << 20)
    history.part.on_room(slow)
    history.settle()
    history.put("a")
    history.settle()
    assert history.errors == {"slow": "RevisionCompacted", "late": "RevisionCompacted", "early": "FutureRevision"}
    assert history.revisions("ann") == [7]


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(30))
def test_every_watch_is_a_run_without_gaps(seed: int) -> None:
    """Random puts, watches, acknowledgements and ends, with work items that take their time."""
    rng, history = random.Random(seed), History()
    live: dict[str, tuple[WatchSubscription, int]] = {}
    written: list[str] = []  # the key of each revision, from 1
    for step in range(300):
        choice = rng.random()
        if choice < 0.4:
            keys = rng.sample(["a", "a/b", "b", "b/c", "\0l"], rng.randint(1, 3))
            history.put(*keys, value=bytes(rng.choice((0, 10, WINDOW_BYTES // 3))))
            written += keys
        elif choice < 0.5:
            after = rng.randint(0, history.store.revision)
            key, is_prefix = rng.choice((("", True), ("a", True), ("a", False), ("b/", True)))
            live[f"client {step}"] = history.watch(f"client {step}", key, after, is_prefix=is_prefix), after
        elif choice < 0.7 and live:
            watch, _ = live[rng.choice(list(live))]
            if watch.acknowledge(rng.choice((10, WINDOW_BYTES, 1 << 20))):
                history.part.on_room(watch)
        elif choice < 0.73 and live:
            history.part.remove(live.pop(rng.choice(list(live)))[0])
        elif history.submitted and rng.random() < 0.7:
            history.finish()
        else:
            history.begin()
    for _ in range(100):
        for watch, _ in live.values():
            if watch.acknowledge(1 << 30):
                history.part.on_room(watch)
        history.settle()
    for client, (watch, after) in live.items():
        target = watch.target
        expected = [
            revision
            for revision, key in enumerate(written, 1)
            if revision > after
            and (key.startswith(target.key) if target.is_prefix else key == target.key)
            and (target.key or key[0] != "\0")
        ]
        assert history.revisions(client) == expected, client
