"""What typed state costs the rest of its process: the same work with Octopii's wrappers, and without them."""

import asyncio
import contextlib
import heapq
import inspect
import time
from collections.abc import Callable, Iterator
from dataclasses import make_dataclass
from functools import partial
from typing import Any
from unittest import mock

import msgspec
import pydantic

from bench import measure
from bench.measure import Effort, Row
from octopii import TypedStateMachine

Work = Callable[[int], object]

_FIELDS = "abcde"
_HEAP_ITEMS = 1000


def _push_and_pop(count: int) -> None:
    heap = list(range(_HEAP_ITEMS))
    for number in range(count):
        heapq.heappush(heap, number)
        heapq.heappop(heap)


def _merge(count: int) -> None:
    list(heapq.merge(*(range(first, count, 10) for first in range(10))))


def _timers(count: int) -> None:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        for number in range(count):
            loop.call_at(-number, int)
        loop.run_until_complete(asyncio.sleep(0))


def _create(cls: type, count: int) -> None:
    for number in range(count):
        cls(a=number)


def _assign(cls: type, count: int) -> None:
    record = cls()
    for number in range(count):
        record.a = number


HEAPS = {"heappush and heappop": _push_and_pop, "heapq.merge, per item": _merge, "a timer of asyncio": _timers}
RECORDS: dict[str, Callable[[], type]] = {
    "dataclass": lambda: make_dataclass("Record", [(name, int, 0) for name in _FIELDS]),
    "struct": lambda: msgspec.defstruct("Record", [(name, int, 0) for name in _FIELDS]),
    "pydantic model": lambda: pydantic.create_model("Record", **dict.fromkeys(_FIELDS, (int, 0))),
}


def rows(effort: Effort) -> Iterator[Row]:
    """One row for each kind of work. None of it touches a state."""
    _store(list[int], [])
    originals = {name: inspect.unwrap(each) for name, each in vars(heapq).items() if name.startswith("heap")}
    for title, work in HEAPS.items():
        yield _row(title, work, mock.patch.multiple(heapq, **originals)(work), effort)
    for kind, define in RECORDS.items():
        stored, twin = define(), define()
        _store(stored, stored())
        for title, use in {"create a": _create, "assign to a": _assign}.items():
            yield _row(f"{title} {kind}", partial(use, stored), partial(use, twin), effort)


def _store(hint: Any, value: Any) -> None:
    body = {"__annotations__": {"it": hint}, "it": value}
    type(TypedStateMachine)("State", (TypedStateMachine,), body, transactional=True)()


def _row(title: str, after: Work, before: Work, effort: Effort) -> Row:
    count = effort.count(100_000)

    def timed(work: Work) -> float:
        began = time.process_time()
        work(count)
        return (time.process_time() - began) * 1e9 / count

    contestants = {"after": partial(timed, after), "before": partial(timed, before)}
    return Row(title=title, unit="ns", figures=measure.take_turns(contestants, rounds=effort.rounds))
