"""What a command costs with a thousand and with a million items in the state, beside the same code on a plain class."""

import gc
import heapq
import time
import tracemalloc
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from bench import measure
from bench.measure import Effort, Row
from octopii import TypedStateMachine, command, query


@dataclass(order=True)
class Job:
    rank: int
    tries: int = 0


@dataclass
class Room:
    topic: str
    messages: list[str]


@dataclass(order=True)
class PlainJob:
    """Never part of a state, so that the plain class pays for no tracking."""

    rank: int
    tries: int = 0


@dataclass(frozen=True)
class Case:
    """A field `it`, the expression that fills it with `size` items, and the body of a method with a parameter `n`."""

    hint: Any
    fill: str
    body: str

    def compile(self, size: int, job: type) -> tuple[Any, Callable[[Any, int], None]]:
        names = {"Job": job, "Room": Room, "deque": deque, "OrderedDict": OrderedDict, "heapq": heapq, "size": size}
        exec("def run(self, n: int) -> None:\n " + self.body.replace("\n", "\n "), names)
        return eval(self.fill, names), names["run"]

    def plain(self, size: int) -> Callable[[int], object]:
        value, run = self.compile(size, PlainJob)
        return run.__get__(SimpleNamespace(it=value))

    def typed(self, size: int, *, is_query: bool = False) -> tuple[Callable[[bytes], bytes], Callable[[int], bytes]]:
        """Return `apply` or `query` of a transactional class, and the function that encodes a call."""
        value, run = self.compile(size, Job)
        body = {"__annotations__": {"it": self.hint}, "run": query(run) if is_query else command(run)}
        body["__init__"] = lambda self: setattr(self, "it", value)
        cls = type(TypedStateMachine)("State", (TypedStateMachine,), body, transactional=True)
        return cls().query if is_query else cls().apply, cls.run.encode


_NUMBERS, _JOBS = "dict.fromkeys(range(size), 0)", "[Job(n) for n in range(size)]"
_BY_ID, _ROOMS = f"dict(enumerate({_JOBS}))", "{0: Room('topic', ['hello'] * size)}"

COMMANDS = {
    "count in a dict": Case(dict[int, int], _NUMBERS, "self.it[n % size] += 1"),
    "remove and add a key": Case(dict[int, int], _NUMBERS, "self.it[size + n] = self.it.pop(n)"),
    "change a dataclass in a dict": Case(dict[int, Job], _BY_ID, "self.it[n % size].tries += 1"),
    "store a dataclass in a dict": Case(dict[int, Job], _BY_ID, "self.it[size + n] = Job(n)"),
    "replace a dataclass in a dict": Case(dict[int, Job], _BY_ID, "self.it[n % size] = Job(n)"),
    "deque: append, popleft": Case(deque[Job], f"deque({_JOBS})", "self.it.append(Job(n)); self.it.popleft()"),
    "room.messages.append": Case(dict[int, Room], _ROOMS, "self.it[0].messages.append('hello')"),
    "move a room to another key": Case(dict[int, Room], _ROOMS, "self.it[n + 1] = self.it.pop(n)"),
    "list += one item": Case(list[int], "list(range(size))", "self.it += [n]"),
    "set: add, pop": Case(set[int], "set(range(size))", "self.it.add(size + n); self.it.pop()"),
    "move_to_end": Case(OrderedDict[int, int], f"OrderedDict({_NUMBERS})", "self.it.move_to_end(n % size)"),
    "heappush, heappop": Case(list[Job], _JOBS, "heapq.heappush(self.it, Job(size + n)); heapq.heappop(self.it)"),
}
SCANS = {
    "dataclasses in a dict": Case(dict[int, Job], _BY_ID, "sum(job.rank for job in self.it.values())"),
    "dataclasses in a list": Case(list[Job], _JOBS, "[job for job in self.it if job.tries]"),
    "a set": Case(set[int], "set(range(size))", "sum(1 for item in self.it if item < n)"),
}
SORT = Case(list[Job], _JOBS, "for job in self.it: job.rank = (job.rank + 1) * 7919 % 1000003\nself.it.sort()")


def rows(effort: Effort) -> Iterator[Row]:
    """One row for each case. A typed call includes decoding, checks, the journal, the hash and the result."""
    sizes = (effort.count(1_000_000), 1_000)
    for title, case in COMMANDS.items():
        yield _row(title, case, sizes, effort.count(2_000), effort)
    for title, case in SCANS.items():
        yield _row(f"a query scans {title}", case, sizes[:1], 1, effort, is_query=True)
    yield _row("change every dataclass, then sort", SORT, (effort.count(10_000),), 1, effort)
    yield from _restore_rows(sizes[0], effort)


def snapshot_of_jobs(size: int) -> tuple[Any, memoryview]:
    """Return a class with a dict of dataclasses, and a snapshot with `size` of them."""
    body = {"__annotations__": {"it": dict[int, Job]}}
    cls = type(TypedStateMachine)("State", (TypedStateMachine,), body, transactional=True)
    state = cls()
    state.it = {n: Job(n) for n in range(size)}
    return cls, memoryview(b"".join(state.snapshot()()))


def restored_bytes(cls: Any, data: memoryview) -> int:
    """Return what a new instance allocates to hold a snapshot."""
    state = cls()
    tracemalloc.start()
    try:
        state.restore(data)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def _restore_rows(size: int, effort: Effort) -> Iterator[Row]:
    cls, data = snapshot_of_jobs(size)

    def restore() -> float:
        state, began = cls(), time.process_time()
        state.restore(data)
        return time.process_time() - began

    figures = measure.take_turns({"typed": restore}, rounds=effort.rounds)
    yield Row(title=f"restore {size:,} dataclasses", unit="s", digits=2, figures=figures)
    yield Row(title="memory of a dataclass", unit="bytes", figures={"typed": [restored_bytes(cls, data) / size]})


def _row(title: str, case: Case, sizes: tuple[int, ...], calls: int, effort: Effort, *, is_query: bool = False) -> Row:
    contestants = {f"typed, {size:,} items": _timed(*case.typed(size, is_query=is_query), calls) for size in sizes}
    contestants |= {f"plain, {size:,} items": _timed(case.plain(size), int, calls) for size in sizes}
    gc.collect()
    gc.freeze()  # as `limit_gc_pauses` does
    try:
        return Row(title=title, unit="us", digits=2, figures=measure.take_turns(contestants, rounds=effort.rounds))
    finally:
        gc.unfreeze()


def _timed(function: Callable[[Any], object], encode: Callable[[int], Any], calls: int) -> measure.Contestant:
    numbers = iter(range(1 << 62))

    def run() -> float:
        arguments = [encode(next(numbers)) for _ in range(calls)]
        began = time.process_time()
        for argument in arguments:
            function(argument)
        return (time.process_time() - began) * 1e6 / calls

    return run
