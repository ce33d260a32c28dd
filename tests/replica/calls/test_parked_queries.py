"""Queries that wait for a lock at their node: when they run again, and when they get their refusal."""

import pytest

from octopii.errors import ShuttingDown
from octopii.machine_api.background import LockWait, background_queries
from octopii.replica.apply.applier import Applier
from octopii.replica.calls import reads
from octopii.state_machine import environment_of
from octopii.store.messages import attempt_key, queue_name
from octopii.wire.requests import Consistency, Query
from tests.machine_api.echoing import Echoing
from tests.replica.parts import Parts

QUEUE = queue_name("lock", "name")


class Locked(Echoing):
    """Each query names its attempt."""

    holder = b"holder"

    @background_queries
    def query(self, command):
        """Run a statement for the holder, and let the others wait."""
        if command != self.holder:
            return LockWait("lock", "name", ord(command), b"busy")
        environment_of(self.clock).query_run.has_run_statement = True
        return command


class Node(Parts):
    """Runs work items at once."""

    def __init__(self):
        super().__init__()
        self.queries = reads.QueryQueue(self.node, self.pipeline, self.query_time, iter(range(100)))
        self.state = Locked()
        self.applier = Applier(self.state, timer=float)

    def step(self, *attempts, seconds=10):
        """Send a query for each attempt, and return all new results."""
        for each in attempts:
            query = Query(request_id=1, consistency=Consistency.STALE, commands=[each], timeout_ns=seconds * 10**9)
            self.queries.query("client", query)
        self.queries.on_dispatched(0)
        results = []
        while actions := self.outbox.take(None):
            results += [reply.results[0] for _, reply in actions.replies]
            for work in actions.work:
                self.queries.on_result(self.applier.run(work))
        return results

    def tick(self, seconds=0):
        """Let time pass."""
        self.clock.now += seconds
        self.queries.tick()
        return self.step()


@pytest.fixture
def node():
    """A node at which the query "a" is parked."""
    node = Node()
    assert node.step(b"a") == []
    return node


@pytest.mark.parametrize(("holder", "result"), [(b"a", b"a"), (b"other", b"busy")])
def test_parked_query_runs_once_more_when_its_attempt_changes(node, holder, result):
    """The attempt has got the lock, or has left the queue. Other queries stay."""
    node.step(b"b")
    node.state.holder = holder
    node.queries.run_parked([QUEUE, attempt_key(QUEUE, ord("a"))])
    assert (node.step(), node.queries.pending) == ([result], (1, 1))


def test_parked_query_is_refused_at_the_last_tick_within_the_limit(node):
    """So its client never takes it for lost."""
    assert [node.tick(0.35), node.tick(0.1)] == [[], [b"busy"]]


def test_query_with_a_short_timeout_is_not_parked(node):
    """It needs that time to run."""
    assert node.step(b"b", seconds=1) == [b"busy"]


def test_query_beyond_the_limit_is_not_parked(node, monkeypatch):
    """The earlier ones stay."""
    monkeypatch.setattr(reads, "MAX_PARKED", 2)
    assert (node.step(b"b", b"c"), len(node.queries.parked)) == ([b"busy"], 2)


def test_repeated_query_replaces_the_parked_one(node):
    """The first one no longer counts as pending."""
    assert (node.step(b"a"), node.queries.pending) == ([b"busy"], (1, 1))


def test_query_whose_result_has_waited_for_a_receipt_is_not_parked(node):
    """The lock may have come meanwhile, and nothing would wake the query."""
    node.node.agreement.on_receipts(agreed_index=0, awaited_index=1)
    assert node.step(b"holder", b"b") == []
    node.node.agreement.on_receipts(agreed_index=1, awaited_index=0)
    assert node.step() == [b"holder", b"busy"]


def test_standby_runs_no_parked_query(node):
    """It knows the new holder, but not the writes of the last one."""
    node.availability.set_standby(ShuttingDown("it stands by"))
    node.state.holder = b"a"
    node.queries.run_parked([*node.queries.parked])
    assert node.tick() == [b"busy"]


def test_sick_node_refuses_parked_queries(node, monkeypatch):
    """Their clients then subscribe, and are referred to the leader."""
    monkeypatch.setattr(type(node.availability), "is_sick", property(lambda _: True), raising=False)
    assert node.tick() == [b"busy"]


def test_stopping_node_refuses_parked_queries(node):
    """No caller is left without a reply."""
    node.queries.close(ShuttingDown("it stops"))
    assert node.step() == [b"busy"]
