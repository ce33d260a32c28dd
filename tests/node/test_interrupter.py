"""Where an interruption lands, and where it never does."""

import contextlib
import io
import itertools
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

from octopii import StateMachine, TypedStateMachine, query
from octopii.interpreter import ThreadTracer
from octopii.machines import AsyncStateMachine, InstrumentedStateMachine, KvStateMachine
from octopii.node.interrupter import Interrupter, Interruption
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import QueryWork
from octopii.wire.requests import is_interrupted
from tests.node.cluster import TIMEOUT

LOCK = threading.Lock()
LOGGER = logging.Logger("endless")
LOGGER.addHandler(logging.StreamHandler(io.StringIO()))


def spin() -> None:
    while True: pass  # fmt: skip  # noqa: E701


def catch_exceptions() -> None:
    while True:
        with contextlib.suppress(Exception):
            spin()


def catch_everything() -> None:
    with contextlib.suppress(BaseException):
        spin()


def recurse(depth: int = 200) -> int:
    return 1 if depth < 2 else recurse(depth - 1) + recurse(depth - 2)


def hold_lock() -> None:
    with LOCK:
        while True:
            time.sleep(0.001)


def retry() -> None:
    while True:
        try:
            with LOCK:
                try:
                    int("x")
                except ValueError:
                    time.sleep(0.001)
            int("x")
            return
        except ValueError:
            continue


def log() -> None:
    left = 1
    while left:
        LOGGER.error("again")


def generate() -> int:
    return sum(number for number in itertools.count())


ENDLESS = {
    function.__name__: function
    for function in (spin, catch_exceptions, catch_everything, recurse, hold_lock, retry, log, generate)
}


class Loops(TypedStateMachine, transactional=True):
    """Runs the functions above."""

    @query
    def run(self, name: str) -> int:
        """Run one."""
        ENDLESS.get(name, int)()
        return 1


@contextlib.contextmanager
def apply_thread(applier: Applier, work: Callable[[], Any]) -> Iterator[tuple[Interrupter, Future[Any]]]:
    interrupter, future = Interrupter(applier.running), Future[Any]()

    def run() -> None:
        try:
            with interrupter:
                future.set_result(work())
        except BaseException as error:  # noqa: BLE001
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    yield interrupter, future


def interrupt_first(state_machine: StateMachine, *queries: bytes, prepare: Callable[[], None] = lambda: None) -> Any:
    """Run queries, and ask again and again to interrupt the first one. Return their results."""
    applier = Applier(state_machine, timer=time.perf_counter)
    prepare()
    with apply_thread(applier, lambda: applier.run(QueryWork(1, list(queries)))) as (interrupter, future):
        end = time.monotonic() + TIMEOUT
        while not future.done() and time.monotonic() < end:
            if (running := applier.running.queries) is not None:
                interrupter.interrupt(Interruption(running[1], 0, "too late", ends_work=False))
            time.sleep(0.001)
        return future.result(0).results


@pytest.mark.parametrize("name", ENDLESS)
def test_an_endless_query_is_interrupted(name: str) -> None:
    """It has no result even if it catches the exception. It leaves no lock behind, and the next query runs."""
    first, second = interrupt_first(
        InstrumentedStateMachine(Loops(), timer=time.perf_counter), Loops.run.encode(name), Loops.run.encode("")
    )
    assert is_interrupted(first)
    assert "test_interrupter.py:" in first.text
    assert Loops.run.decode(second) == 1
    assert not LOCK.locked()
    LOGGER.error("the lock of the handler is free")


def test_a_query_that_calls_very_many_functions_is_interrupted() -> None:
    """One round of its loop has more frames than are followed."""

    def short(number: int) -> int:
        return number

    class Calling(KvStateMachine):
        def query(self, command: bytes) -> bytes:
            while True:
                sum(map(short, range(20_000)))

    [result] = interrupt_first(Calling(), b"")
    assert is_interrupted(result)


def test_a_coroutine_is_interrupted() -> None:
    """Its event loop runs the next query."""

    class Waiting(AsyncStateMachine, KvStateMachine):
        async def query(self, command: bytes) -> bytes:
            while command:
                pass
            return b"done"

    first, second = interrupt_first(Waiting(), b"for ever", b"")
    assert is_interrupted(first)
    assert second == b"done"


def busy(seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


def test_a_late_request_hits_no_command_and_no_other_query() -> None:
    """The thread checks for itself whether the query is still running."""

    class Busy(KvStateMachine):
        def query(self, command: bytes) -> bytes:
            busy(float(command))
            return b"done"

    applier = Applier(Busy(), timer=time.perf_counter)
    ended: Any = applier.run(QueryWork(1, []))

    def work() -> Any:
        busy(0.05)  # as a command or a snapshot
        return applier.run(QueryWork(2, [b"0.05"])).results

    with apply_thread(applier, work) as (interrupter, future):
        while not future.done():
            interrupter.interrupt(Interruption(ended.results, 0, "too late", ends_work=False))
            time.sleep(0.001)
        assert future.result() == [b"done"]


@dataclass
class Item:
    """Takes its time to be created."""

    size: int

    def __post_init__(self) -> None:
        busy(0.02)


class Items(TypedStateMachine, transactional=False):
    """Calls `Item.__post_init__` when its state is converted."""

    items: list[Item]

    @query
    def count(self) -> int:
        """Count the items."""
        return len(self.items)


def test_the_conversion_of_a_state_before_a_query_is_not_interrupted() -> None:
    """The first query under cluster version 2 rebuilds the state, which runs the user's code."""
    items = Items()
    items.items.append(Item(1))

    def activate_version_2() -> None:
        items._as_command(lambda _: None, None)
        assert items._tracker.is_version_1
        items.clock.octopii_environment.cluster_version = 2

    [result] = interrupt_first(items, Items.count.encode(), prepare=activate_version_2)
    assert result == b"\x01"


@pytest.mark.skipif(sys.version_info < (3, 12), reason="only `sys.monitoring` traces a function on all threads")
def test_tracing_that_an_idle_thread_has_left_does_not_slow_down_others() -> None:
    """A query that is interrupted in a statement runs no further instruction, at which its thread would end tracing."""

    def shared(call: Callable[[], object]) -> None:
        call()

    def new_tracer() -> ThreadTracer:
        return ThreadTracer(lambda frame: frame.f_code is shared.__code__, lambda: False, lambda *_: None)

    def is_traced() -> bool:
        return any(sys.monitoring.get_local_events(tool, shared.__code__) for tool in range(6))

    def interrupted_statement() -> None:
        idle.start()
        raise InterruptedError

    with ThreadPoolExecutor(1) as pool, contextlib.closing(new_tracer()):
        idle = pool.submit(new_tracer).result()
        try:
            pool.submit(shared, interrupted_statement).exception()
            assert is_traced()
            shared(int)
            assert not is_traced()
        finally:
            pool.submit(idle.close).result()
