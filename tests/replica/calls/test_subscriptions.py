"""Subscriptions of a node: when they begin and end, what clients get, and what it may cost."""

import pytest

from octopii.errors import ShuttingDown
from octopii.jobs.messages import GetOutcome
from octopii.replica.apply.members import Member
from octopii.replica.apply.work import (
    BatchResult,
    FoundChanges,
    HistoryRead,
    LocalFailure,
    ObserveResult,
    ObserveWork,
    RestoreResult,
    WatchResult,
)
from octopii.replica.calls import observed_queries, subscriptions
from octopii.store.messages import GetHolders, GetKey, GetTurn, encode
from octopii.wire.entries import ApplyFailedResult, CommandErrorResult, CommandResult
from octopii.wire.peer_messages import MemberStatus
from octopii.wire.requests import FailureKind, Reply, SubscriptionEnded
from octopii.wire.subscriptions import (
    WINDOW_BYTES,
    AcknowledgeEvents,
    Event,
    MemberAddresses,
    Observe,
    SubscriptionsAlive,
    Unsubscribe,
    Watch,
)
from tests.replica.parts import Parts, applied

CHANGED = applied(1, results=[BatchResult(1, 0, [b"OK"])])
"""A command was applied."""


class Served:
    """The subscriptions of a follower, whose leader and apply thread are the test."""

    def __init__(self) -> None:
        self.parts = Parts()
        self.parts.leadership.leader = 2
        self.part = self.parts.subscriptions()
        self.replies: list[tuple[object, Reply]] = []
        self.submitted: list[ObserveWork] = []

    def subscribe(self, client: str, request_id: int = 1, query: bytes = b"q", *, for_store: bool = False) -> None:
        """Observe, and request the read index as the replica does."""
        self.part.handle_request(client, Observe(request_id, query, for_store))
        if self.part.has_new:
            self.part.request_read_index()

    def confirm_reads(self, index: int = 0) -> None:
        """The leader names this index for all reads."""
        for context in list(self.part.pending_reads):
            self.part.on_read_index(context, index)

    def run_pass(self) -> None:
        """Run the queries that are due, and collect what the node does."""
        if self.part.by_client:
            self.part.run_due()
        actions = self.parts.outbox.take(None)
        self.replies += actions.replies
        self.submitted += [work for work in actions.work if isinstance(work, ObserveWork)]

    def finish(self, *results: CommandResult, seconds: float = 0.0) -> None:
        """The run has ended with these results."""
        self.part.on_result(ObserveResult(list(results), seconds, False, None))
        self.run_pass()

    def change(self, *results: CommandResult) -> None:
        """Commands were applied, after which the queries have these results."""
        self.parts.clock.now += 1 / observed_queries.MAX_RUNS_PER_SECOND
        self.part.on_applied(CHANGED)
        self.run_pass()
        self.finish(*results)

    def events(self, client: str) -> list[CommandResult]:
        """The results that a client has got."""
        return [reply.result for origin, reply in self.replies if origin == client and isinstance(reply, Event)]

    def ends(self) -> list[tuple[object, FailureKind]]:
        """The subscriptions that the node has ended."""
        return [(origin, reply.failure.kind) for origin, reply in self.replies if isinstance(reply, SubscriptionEnded)]


def test_a_subscription_begins_with_a_state_that_is_new_enough() -> None:
    """The query runs when this node has applied the read index that was requested after the subscription arrived."""
    served = Served()
    served.subscribe("ann")
    served.run_pass()
    served.confirm_reads(index=7)
    served.run_pass()
    assert not served.submitted
    served.parts.pipeline.applied_index = 7
    served.part.on_applied(CHANGED)
    served.run_pass()
    assert [work.queries for work in served.submitted] == [[b"q"]]
    served.finish(b"1")
    assert served.events("ann") == [b"1"]


def test_a_result_from_before_a_subscription_is_not_for_it() -> None:
    """A query that is already running may read a state that is too old for a new subscriber."""
    served = Served()
    served.subscribe("ann")
    served.confirm_reads()
    served.run_pass()
    served.subscribe("bob")
    served.confirm_reads()
    served.finish(b"old")
    assert (served.events("ann"), served.events("bob")) == ([b"old"], [])
    served.parts.clock.now += 1.0
    served.run_pass()
    served.finish(b"new")
    assert (served.events("ann"), served.events("bob")) == ([b"old", b"new"], [b"new"])


def test_equal_queries_run_once_and_only_changes_are_sent() -> None:
    """Errors are results, too."""
    served = Served()
    for client in ("ann", "bob"):
        served.subscribe(client)
    served.confirm_reads()
    served.run_pass()
    served.finish(b"1")
    for result in (b"1", b"2", CommandErrorResult("gone"), CommandErrorResult("gone"), b"2"):
        served.change(result)
    assert all(work.queries == [b"q"] for work in served.submitted)
    assert served.events("ann") == served.events("bob") == [b"1", b"2", CommandErrorResult("gone"), b"2"]


def test_a_slow_client_gets_the_newest_result_when_it_has_caught_up() -> None:
    """Until then it costs nothing, and the others get every result."""
    served, large = Served(), bytes(WINDOW_BYTES)
    for client in ("slow", "ann"):
        served.subscribe(client)
    served.confirm_reads()
    served.run_pass()
    served.finish(large)
    served.part.handle_request("ann", AcknowledgeEvents(1, len(large)))
    for result in (b"2", b"3"):
        served.change(result)
    assert served.events("ann") == [large, b"2", b"3"]
    assert served.events("slow") == [large]
    served.part.handle_request("slow", AcknowledgeEvents(1, len(large)))
    served.parts.clock.now += 1.0
    served.run_pass()
    served.finish(b"3")
    assert served.events("slow") == [large, b"3"]
    assert served.events("ann") == [large, b"2", b"3"]


def test_observed_queries_get_a_tenth_of_the_time() -> None:
    """After a run of 1 s, the next one begins 9 s later. Queries that have not run go first."""
    served = Served()
    for number in range(3):
        served.subscribe("ann", number, b"%d" % number)
    served.confirm_reads()
    served.run_pass()
    served.finish(b"a", seconds=1.0)
    assert served.part.next_wake == pytest.approx(served.parts.clock.now + 9.0)
    served.parts.clock.now += 8.9
    served.part.on_applied(CHANGED)
    served.run_pass()
    assert len(served.submitted) == 1
    served.parts.clock.now += 0.2
    served.run_pass()
    assert served.submitted[1].queries == [b"1", b"2", b"0"]


def test_a_query_runs_at_most_twenty_times_a_second() -> None:
    """In a second with 200 batches of commands, the client gets every tenth result, and the last one."""
    served = Served()
    served.subscribe("ann")
    served.confirm_reads()
    served.run_pass()
    served.finish(b"0")
    served.submitted.clear()
    for number in range(1, 201):
        served.parts.clock.now += 0.005
        served.part.on_applied(CHANGED)
        before = len(served.submitted)
        served.run_pass()
        if len(served.submitted) > before:
            served.finish(b"%d" % number)
    assert 18 <= len(served.submitted) <= 20
    served.change(b"the last one")
    assert served.events("ann")[-1] == b"the last one"


def test_a_node_without_a_leader_ends_its_subscriptions() -> None:
    """It does so after two election timeouts without a read index that it has applied."""
    served = Served()
    clock = served.parts.clock
    for client in ("ann", "bob"):
        served.subscribe(client)
    served.confirm_reads()
    for _ in range(5):
        clock.now += 0.5
        served.part.tick()
        served.confirm_reads()
        served.run_pass()
    assert not served.ends()
    for _ in range(4):
        clock.now += 0.5
        served.part.tick()
        served.run_pass()
    assert not served.ends()
    clock.now += 0.1
    served.part.tick()
    served.run_pass()
    assert served.ends() == [("ann", FailureKind.CONNECTION_LOST), ("bob", FailureKind.CONNECTION_LOST)]
    assert not served.part.by_client


def test_a_slow_state_machine_ends_no_subscription() -> None:
    """They begin when the node has applied enough. They go elsewhere only if another member is faster."""
    served = Served()
    served.subscribe("ann")
    for _ in range(3 * subscriptions.MAX_CONFIRMED_READS):
        served.parts.clock.now += 0.5
        served.confirm_reads(index=7)
        served.part.tick()
        served.run_pass()
    assert served.part.by_client
    assert not served.ends()
    assert not served.submitted
    served.parts.pipeline.applied_index = 7
    served.part.on_applied(CHANGED)
    served.run_pass()
    served.finish(b"1")
    assert served.events("ann") == [b"1"]

    served.parts.node.connected.add(2)
    for applied_index in (8, 9):
        served.parts.health.update(2, MemberStatus(0, False, b"", applied_index=applied_index))
        for _ in range(6):
            served.parts.clock.now += 0.5
            served.part.tick()
            served.confirm_reads(index=9)
        served.run_pass()
        assert served.ends() == ([] if applied_index == 8 else [("ann", FailureKind.CONNECTION_LOST)])


def test_a_node_that_refuses_calls_ends_its_subscriptions() -> None:
    """New ones get the same reason."""
    served = Served()
    served.subscribe("ann")
    served.parts.availability.shut_down(ShuttingDown("bye"))
    served.part.tick()
    served.subscribe("bob")
    served.run_pass()
    assert served.ends() == [("ann", FailureKind.SHUTTING_DOWN), ("bob", FailureKind.SHUTTING_DOWN)]


def test_clients_hear_from_a_quiet_node_and_learn_the_addresses() -> None:
    """The addresses of all members come first, and again when they have changed."""
    served = Served()
    members = served.parts.directory.membership.members
    members.by_id = {1: Member("a:1"), 2: Member("b:1")}
    served.subscribe("ann")
    for address in ("", "", "c:1"):
        served.parts.clock.now += 0.5
        if address:
            members.by_id[3] = Member(address)
        served.part.tick()
        served.confirm_reads()
    served.run_pass()
    sent = [reply for _, reply in served.replies]
    before, after = MemberAddresses(["a:1", "b:1"]), MemberAddresses(["a:1", "b:1", "c:1"])
    alive = SubscriptionsAlive(age=0.5)
    assert sent == [before, before, alive, alive, after, alive]


def test_nothing_is_left_of_a_client_that_has_gone() -> None:
    """This holds for a connection that ends, and for a subscription that the client ends."""
    served = Served()
    for request_id in (1, 2):
        served.subscribe("ann", request_id)
    served.subscribe("bob")
    served.confirm_reads()
    served.part.handle_request("ann", Unsubscribe(1))
    served.part.on_client_disconnected("ann")
    served.part.on_client_disconnected("eve")
    served.run_pass()
    served.finish(b"1")
    assert [origin for origin, reply in served.replies if isinstance(reply, Event)] == ["bob"]
    served.part.handle_request("bob", Unsubscribe(1))
    assert (served.part.by_client, served.part.pending_reads, served.part.next_wake) == ({}, {}, None)


def test_the_number_of_subscriptions_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """One client cannot use up what a node serves."""
    monkeypatch.setattr(subscriptions, "MAX_SUBSCRIPTIONS", 3)
    monkeypatch.setattr(subscriptions, "MAX_CLIENT_SUBSCRIPTIONS", 2)
    served = Served()
    for client in ("ann", "ann", "ann", "bob", "bob"):
        served.subscribe(client, request_id=len(served.part.by_client.get(client, {})) + 1)
    served.run_pass()
    assert served.ends() == [("ann", FailureKind.OVERLOADED), ("bob", FailureKind.OVERLOADED)]


def test_a_command_that_raised_may_have_changed_the_state() -> None:
    """Its changes remain, so observed queries run after it. They do not run after other entries."""
    served = Served()
    served.subscribe("ann")
    served.confirm_reads()
    served.run_pass()
    served.finish(b"1")
    served.parts.clock.now += 1.0
    served.part.on_applied(applied(2))
    served.run_pass()
    assert len(served.submitted) == 1
    served.part.on_applied(applied(3, results=[BatchResult(1, 0, [ApplyFailedResult("KeyError")])]))
    served.run_pass()
    served.finish(b"2")
    assert served.events("ann") == [b"1", b"2"]


def test_a_node_that_has_stopped_applying_sends_nothing_and_can_recover() -> None:
    """A result that was under way is dropped. When the node applies again, new subscriptions are served."""
    served = Served()
    served.subscribe("ann")
    served.confirm_reads()
    served.run_pass()
    served.parts.availability.halt(LocalFailure(1, "its state has diverged"))
    served.finish(b"wrong")
    assert served.events("ann") == []
    assert served.ends() == [("ann", FailureKind.SHUTTING_DOWN)]
    served.parts.availability.resume()
    served.parts.clock.now += 1.0
    served.subscribe("ann")
    served.confirm_reads()
    served.run_pass()
    served.finish(b"right")
    assert served.events("ann") == [b"right"]


def test_a_query_about_a_lock_runs_only_when_its_subject_has_changed() -> None:
    """Other queries of the store run after any change, and all run after a snapshot was restored."""
    served, queries = Served(), [encode(each) for each in (GetTurn("a", 1), GetHolders("q", 1), GetKey("k"))]

    def run() -> set[bytes]:
        served.parts.clock.now += 1.0
        served.run_pass()
        work = served.submitted.pop()
        served.part.on_result(ObserveResult([b""] * len(work.queries), 0.0, True, None))
        return set(work.queries)

    for number, query in enumerate(queries):
        served.subscribe("ann", number, query, for_store=True)
    served.confirm_reads()
    assert run() == set(queries)
    for revision, (subjects, expected) in enumerate([([], [2]), (["a", "b"], [0, 2]), (["q"], [1, 2])], start=1):
        served.part.on_applied(applied(revision, store_revision=revision, store_subjects=subjects))
        assert run() == {queries[at] for at in expected}
    served.part.on_restored(RestoreResult(None, None, store_revision=9))
    assert run() == set(queries)
    served.part.on_client_disconnected("ann")
    assert not served.part._store_queries._queries


def test_only_the_share_of_time_delays_the_next_holder_of_a_lock() -> None:
    """A change of a key or a job starts no run before the end of the interval."""
    served = Served()

    def is_run_after(seconds: float, subjects: list[str]) -> bool:
        served.parts.clock.now += seconds
        served.part.on_applied(applied(revision := next(revisions), store_revision=revision, store_subjects=subjects))
        served.run_pass()
        if not served.submitted:
            return False
        served.part.on_result(ObserveResult([b""] * len(served.submitted.pop().queries), 1e-5, True, None))
        return True

    revisions = iter(range(1, 10))
    for number, query in enumerate((GetTurn("\0a", 1), GetKey("k"), GetOutcome(1))):
        served.subscribe("ann", number, encode(query), for_store=True)
    served.confirm_reads()
    assert is_run_after(1.0, [])
    assert not is_run_after(1e-4, ["\0b", "job 1"])
    assert is_run_after(0.0, ["\0a"])
    assert not is_run_after(1e-5, ["\0a"])


def test_waiters_for_locks_have_limits_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """They leave room for watches and observed queries, and those for them."""
    for name, limit in (("", 1), ("CLIENT_", 1), ("LOCK_", 3), ("CLIENT_LOCK_", 2)):
        monkeypatch.setattr(subscriptions, f"MAX_{name}SUBSCRIPTIONS", limit)
    served = Served()
    for number, client in enumerate(("ann", "ann", "ann", "bob", "bob"), start=2):
        served.subscribe(client, number, encode(GetTurn(str(number), 1)), for_store=True)
        if number == 2:
            served.subscribe("ann")
    served.part.handle_request("bob", Unsubscribe(5))
    served.subscribe("eve", 1, encode(GetTurn("eve", 1)), for_store=True)
    served.run_pass()
    assert served.ends() == [("ann", FailureKind.OVERLOADED), ("bob", FailureKind.OVERLOADED)]


def test_a_node_says_how_current_its_watches_are() -> None:
    """Their age grows while the apply thread does not read the history, although the node follows its leader."""
    served = Served()

    def sign_of_life() -> Reply:
        served.parts.clock.now += 0.5
        served.part.tick()
        served.confirm_reads()
        served.run_pass()
        return served.replies[-1][1]

    served.part.handle_request("ann", Watch(request_id=7, key="a", is_prefix=False, after=0))
    sign_of_life()
    assert sign_of_life() == SubscriptionsAlive(0, 0.5, [7])
    served.part.on_history(WatchResult(1, [], {HistoryRead("a", False, 0): FoundChanges(b"", 1)}))
    served.part.on_applied(applied(1, store_revision=2))
    assert [sign_of_life() for _ in range(3)] == [SubscriptionsAlive(1, age) for age in (0.5, 1.0, 1.5)]
    served.part.on_history(WatchResult(2, [], {}))
    assert sign_of_life() == SubscriptionsAlive(2, 0.5)
