"""Single commands that are grouped into calls, in order and within limits, each with its own result."""

import gc
import itertools
import random
import weakref
from collections.abc import Sequence

import pytest
import uvloop

from octopii.client.api.batcher import Batcher, Command, EventLoopSink, deliver_results
from octopii.client.api.calls import CallKind, query_kind
from octopii.client.api.operations import proposal_kind
from octopii.client.core.endpoints import Connect
from octopii.client.core.inflight import SendRequests
from octopii.client.core.protocol import ClientLimits, ClientProtocol, FailedCall, FinishedCalls
from octopii.errors import ConnectionLost, NotApplied, OctopiiError, ShuttingDown, TooLarge, WrongCluster
from octopii.wire.requests import (
    Failure,
    FailureKind,
    OpenSessionReply,
    Propose,
    ProposeMinVersion,
    ProposeReply,
    Query,
    QueryReply,
    Request,
)
from tests.client.model_cluster import NODE_SETTINGS

KINDS: list[CallKind] = [None, proposal_kind(2), query_kind("linearizable"), query_kind("stale")]


class Caller(int):
    """Stands for the future of a command. It is its number."""

    is_cancelled = False

    def cancelled(self) -> bool:
        """Whether the caller has stopped waiting."""
        return self.is_cancelled


class Heard:
    """Records the outcomes of all waiting callers."""

    def __init__(self) -> None:
        self.results: dict[object, object] = {}

    def set_results(self, waiters: Sequence[object], results: Sequence[object]) -> None:
        """Record results."""
        self.results.update(zip(waiters, results, strict=True))

    def set_errors(self, waiters: Sequence[object], errors: Sequence[BaseException]) -> None:
        """Record exceptions."""
        self.set_results(waiters, errors)


class Bench:
    """A batcher with a protocol whose only node returns each command as its result."""

    def __init__(self, *, group_calls: int = 100, group_bytes: int = 1 << 20, max_pending: int = 1000) -> None:
        self.batcher = Batcher(max_batch_commands=group_calls, max_batch_bytes=group_bytes, max_pending=max_pending)
        self.protocol = ClientProtocol(
            ["node"], rng=random.Random(1), limits=ClientLimits(max_batch_commands=group_calls)
        )
        self.max_command = self.max_batch = 1 << 30
        self.calls: dict[int, object] = {}
        self.requests: list[Request] = []

    def start(self) -> list[int]:
        """Start the waiting commands, and return the number of commands in each call."""
        before = set(self.calls)
        self.batcher.start(self.protocol, 0.0, self.calls.__setitem__)
        begun = [self.protocol._calls.by_id[call_id] for call_id in self.calls if call_id not in before]
        return [len(call.commands) or len(call.pending_send.template.commands) for call in begun]  # type: ignore[union-attr]

    def finish(self) -> None:
        """Reply to everything."""
        while actions := self.protocol.poll(0.0):
            for action in actions:
                if isinstance(action, Connect):
                    self.protocol.connected("node", node_id=1, now=0.0, settings=NODE_SETTINGS)
                elif isinstance(action, SendRequests):
                    for request in action.requests:
                        self._result(request)
                elif isinstance(action, FinishedCalls):
                    for call_id, result in action.results:
                        self.calls.pop(call_id)(result)  # type: ignore[operator]
                elif isinstance(action, FailedCall):
                    self.calls.pop(action.call_id)(action.error)  # type: ignore[operator]

    def _result(self, request: Request) -> None:
        self.requests.append(request)
        number = request.request_id
        commands = request.batch.commands if isinstance(request, Propose | ProposeMinVersion) else []
        largest, size = max(map(len, commands), default=0), sum(map(len, commands))
        if largest > self.max_command or size > self.max_batch:
            found, limit = (largest, self.max_command) if largest > self.max_command else (size, self.max_batch)
            refusal = Failure(request_id=number, kind=FailureKind.TOO_LARGE, size=found, limit=limit)
            self.protocol.receive("node", refusal, 0.0)
        elif isinstance(request, Propose | ProposeMinVersion):
            self.protocol.receive("node", ProposeReply(number, [*request.batch.commands]), 0.0)
        elif isinstance(request, Query):
            self.protocol.receive("node", QueryReply(number, [*request.commands]), 0.0)
        else:
            self.protocol.receive("node", OpenSessionReply(number, 7), 0.0)


def _commands(ways: Sequence[tuple[CallKind, float]], sink: Heard) -> list[Command]:
    return [
        (kind, seconds, sink, b"command %d" % number, Caller(number)) for number, (kind, seconds) in enumerate(ways)
    ]


def test_alike_commands_are_one_call() -> None:
    """Commands that wait at the same time, with the same options, share one call."""
    bench, sink = Bench(), Heard()
    for command in _commands([(None, 1.0)] * 50, sink):
        bench.batcher.push(command)
    assert bench.start() == [50]
    bench.finish()
    assert sink.results == {number: b"command %d" % number for number in range(50)}


@pytest.mark.parametrize("seed", range(5))
def test_mixed_commands_are_cut_where_they_differ(seed: int) -> None:
    """Proposals keep their order, queries of a kind move together, and each run with the same timeout is one call."""
    rng = random.Random(seed)
    ways = [(rng.choice(KINDS), rng.choice([1.0, 2.0])) for _ in range(200)]
    bench, sink = Bench(group_calls=200), Heard()
    for command in _commands(ways, sink):
        bench.batcher.push(command)
    groups = [[way for way in ways if way[0] in kinds] for kinds in (KINDS[:2], KINDS[2:3], KINDS[3:])]
    assert sorted(bench.start()) == sorted(len(list(run)) for group in groups for _, run in itertools.groupby(group))
    bench.finish()
    sent = [each for request in bench.requests if hasattr(request, "batch") for each in request.batch.commands]
    assert sent == [b"command %d" % number for number, way in enumerate(ways) if way[0] in KINDS[:2]]
    assert sink.results == {number: b"command %d" % number for number in range(200)}


def test_alternating_writes_and_reads_are_two_calls() -> None:
    """Callers of one client do different things at the same time."""
    bench = Bench()
    for command in _commands([(None, 1.0), (query_kind("linearizable"), 1.0)] * 30, Heard()):
        bench.batcher.push(command)
    assert bench.start() == [30, 30]


def test_each_sink_gets_its_own() -> None:
    """Commands of different event loops never share a call."""
    bench, sinks = Bench(), [Heard(), Heard()]
    for number in range(6):
        bench.batcher.push((None, 1.0, sinks[number // 3], b"%d" % number, Caller(number)))
    assert bench.start() == [3, 3]
    bench.finish()
    assert [sink.results for sink in sinks] == [{n: b"%d" % n for n in half} for half in (range(3), range(3, 6))]


def test_calls_keep_to_the_bytes_of_a_group() -> None:
    """A call has at most the bytes of a batch, but always at least one command."""
    bench, sink = Bench(group_bytes=100), Heard()
    for number, size in enumerate([40, 60, 1, 99, 300, 50, 50, 50]):
        bench.batcher.push((None, 1.0, sink, bytes(size), Caller(number)))
    assert bench.start() == [2, 2, 1, 2, 1]


def test_calls_keep_to_the_count_of_a_group() -> None:
    """A call has a maximum number of commands."""
    bench, sink = Bench(group_calls=8), Heard()
    for command in _commands([(None, 1.0)] * 20, sink):
        bench.batcher.push(command)
    assert bench.start() == [8, 8, 4]


def test_commands_that_are_too_large_together_are_taken_apart() -> None:
    """Each is sent again, and later calls respect the limit of the node."""
    bench, sink = Bench(), Heard()
    bench.max_batch = 1000
    for number in range(20):
        bench.batcher.push((None, 1.0, sink, bytes(300), Caller(number)))
    begun = [bench.start()]
    bench.finish()
    while bench.batcher.waiting:
        begun.append(bench.start())
        bench.finish()
    assert begun == [[20], [10, 10], [5, 5, 5, 5], [2, 3, 2, 3, 2, 3, 2, 3]]
    assert sink.results == dict.fromkeys(range(20), bytes(300))
    for number in range(20, 26):
        bench.batcher.push((None, 1.0, sink, bytes(300), Caller(number)))
    assert bench.start() == [3, 3]


def test_only_the_command_that_is_too_large_fails() -> None:
    """The other commands of its batch are applied, and later ones are still grouped."""
    bench, sink = Bench(), Heard()
    bench.max_command = 100
    for number in range(8):
        bench.batcher.push((None, 1.0, sink, bytes(200 if number == 5 else 10), Caller(number)))
    bench.start()
    bench.finish()
    while bench.batcher.waiting:
        bench.start()
        bench.finish()
    error = sink.results.pop(5)
    assert isinstance(error, TooLarge)
    assert (error.size, error.limit) == (200, 100)
    assert sink.results == {number: bytes(10) for number in range(8) if number != 5}
    for number in range(50):
        bench.batcher.push((None, 1.0, sink, bytes(10), Caller(number)))
    assert bench.start() == [50]


def test_what_was_taken_apart_fails_with_the_rest() -> None:
    """If the node stops, all callers get an error."""
    bench, sink = Bench(), Heard()
    bench.max_batch = 1000
    for number in range(4):
        bench.batcher.push((None, 1.0, sink, bytes(300), Caller(number)))
    bench.start()
    bench.finish()
    bench.batcher.fail_all(ShuttingDown("it stops"))
    assert [type(result) for result in sink.results.values()] == [ShuttingDown] * 4
    assert not bench.batcher.waiting


def test_at_the_limit_on_pending_commands_the_rest_waits() -> None:
    """Commands beyond the limit are sent when others have ended."""
    bench, sink = Bench(max_pending=30), Heard()
    for command in _commands([(None, 1.0)] * 50, sink):
        bench.batcher.push(command)
    assert bench.start() == [30]
    assert not bench.batcher.waiting
    assert bench.start() == []
    bench.finish()
    assert bench.batcher.waiting
    assert bench.start() == [20]
    bench.finish()
    assert len(sink.results) == 50


def test_an_error_of_a_call_reaches_each_as_its_own() -> None:
    """Each caller gets its own exception with the same attributes."""
    bench, sink = Bench(), Heard()
    for command in _commands([(None, 1.0)] * 3, sink):
        bench.batcher.push(command)
    bench.start()
    bench.protocol.close("it ends")
    bench.finish()
    errors = list(sink.results.values())
    assert all(isinstance(error, ShuttingDown) and "it ends" in str(error) for error in errors)
    assert len(set(map(id, errors))) == 3


def test_an_error_keeps_its_cause() -> None:
    """If a refusal made a lost call final, it is the `__cause__` of the error."""
    sink, waiter = Heard(), object()
    error = ConnectionLost("the connection was lost")
    error.__cause__ = refusal = WrongCluster("another cluster")
    deliver_results(sink, [waiter], error)
    (delivered,) = sink.results.values()
    assert isinstance(delivered, ConnectionLost)
    assert delivered.__cause__ is refusal


def test_a_call_that_cannot_begin_fails_at_once() -> None:
    """Its callers get the error, and it does not count as pending."""
    bench, sink = Bench(max_pending=3), Heard()
    bench.protocol.close("it is closed")
    for command in _commands([(None, 1.0)] * 6, sink):
        bench.batcher.push(command)
    assert bench.start() == []
    assert len(sink.results) == 6
    assert all(isinstance(error, NotApplied) for error in sink.results.values())


def test_what_waits_can_be_given_up() -> None:
    """Every waiting caller gets an error."""
    bench, sink = Bench(), Heard()
    for command in _commands([(None, 1.0), (KINDS[2], 1.0)], sink):
        bench.batcher.push(command)
    error: OctopiiError = ShuttingDown("the node has stopped")
    bench.batcher.fail_all(error)
    assert [str(result) for result in sink.results.values()] == [str(error)] * 2
    assert not bench.batcher.waiting


def test_what_is_wrong_with_one_keeps_nobody_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the commands that cause an unexpected error get it. Later ones continue."""
    bench, sink = Bench(), Heard()
    for command in _commands([(None, 1.0), (None, 1.0), (KINDS[2], 1.0), (KINDS[3], 1.0)], sink):
        bench.batcher.push(command)

    def refuse(*_arguments: object, **_more: object) -> int:
        raise ValueError("a fault of our own")

    with monkeypatch.context() as patch:
        patch.setattr(bench.protocol, "query", refuse)
        with pytest.raises(ValueError, match="a fault of our own"):
            bench.start()
    assert isinstance(sink.results[2], ValueError)
    assert bench.start() == [1]
    bench.finish()
    assert [sink.results[number] for number in (0, 1, 3)] == [b"command 0", b"command 1", b"command 3"]


@pytest.mark.slow
def test_a_closed_loop_is_let_go_with_what_was_to_come() -> None:
    """Results for a closed event loop keep neither the loop nor its futures in memory."""
    loop = uvloop.new_event_loop()
    sink = EventLoopSink.for_loop(loop)
    sink.set_results([loop.create_future()], [b"never read"])
    loop.close()
    sink.set_results([loop.create_future()], [b"too late"])
    gone = weakref.ref(loop)
    del loop, sink
    gc.collect()
    assert gone() is None


@pytest.mark.parametrize("cancelled", [{0}, {1, 3}, {0, 1, 2, 3}])
def test_a_cancelled_command_that_was_never_sent_is_dropped(cancelled) -> None:
    """It waited for a connection. The other commands of its call are sent, and get their own results."""
    bench, sink = Bench(max_pending=4), Heard()
    commands = _commands([(None, 1.0)] * 4, sink)
    for command in commands:
        bench.batcher.push(command)
    bench.start()
    for number in cancelled:
        commands[number][4].is_cancelled = True
    bench.finish()
    expected = {number: b"command %d" % number for number in range(4) if number not in cancelled}
    assert sink.results == expected
    assert [each for sent in bench.requests if isinstance(sent, Propose) for each in sent.batch.commands] == [
        *expected.values()
    ]
    assert (bench.protocol.pending, bench.protocol.pending_bytes, bench.batcher._pending) == (0, 0, 0)


@pytest.mark.parametrize(("cancelled", "tries"), [({0}, 1), ({0, 1}, 0)])
def test_a_lost_try_is_repeated_only_while_a_caller_waits(cancelled, tries) -> None:
    """Then it is repeated unchanged, because it may have been applied."""
    bench, sink = Bench(), Heard()
    bench.batcher.push((None, 1.0, sink, b"opens the session", Caller(9)))
    bench.start()
    bench.finish()
    commands = _commands([(None, 1.0)] * 2, sink)
    for command in commands:
        bench.batcher.push(command)
    bench.start()
    assert [type(action) for action in bench.protocol.poll(0.0)] == [SendRequests]
    bench.protocol.disconnected("node", now=-100.0)  # long ago, so that no delay is left
    for number in cancelled:
        commands[number][4].is_cancelled = True
    bench.requests.clear()
    bench.finish()
    assert [sent.batch.commands for sent in bench.requests] == [[b"command 0", b"command 1"]] * tries
    assert bench.protocol.pending == 0
