"""Collections skip a large state, and the garbage among frozen objects is bounded."""

import gc
import itertools
import sys
import threading
import weakref
from dataclasses import dataclass

import pytest

from octopii import TypedStateMachine, command, limit_gc_pauses, migrates
from octopii.node import collector
from octopii.node.collector import FREEZE_SECONDS, Collector
from octopii.state_machine import restore_snapshot
from tests.typed.edits import written

BASE_BLOCKS = 20_000


@dataclass
class Item:
    count: int


@dataclass(frozen=True)
class FrozenItem:
    count: int


class Stock(TypedStateMachine, transactional=True):
    mutable: dict[int, list[Item]]
    frozen: list[FrozenItem]

    @command
    def add_mutable(self, key: int) -> None:
        self.mutable[key] = [Item(number) for number in range(500)]

    @command
    def add_frozen(self, key: int) -> None:
        self.frozen += [FrozenItem(key + number) for number in range(500)]


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture
def thaws(monkeypatch):
    """Let the process seem small, and return a list that gets an item for each thaw, which is left out."""
    gc.collect()
    count, hidden, found = sys.getallocatedblocks, sys.getallocatedblocks() - BASE_BLOCKS, []
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: count() - hidden)
    monkeypatch.setattr(gc, "unfreeze", lambda: found.append(True))
    return found


def slow_collector():
    """Return a collector for which each collection takes long."""
    return Collector(itertools.count(step=2 * FREEZE_SECONDS).__next__)


def is_visited(value):
    return any(each is value for each in gc.get_objects())


def test_only_the_survivors_of_a_long_collection_are_frozen(thaws):
    """Garbage is collected first, and a process with few new objects freezes nothing."""
    kept = Cycle()
    Collector(lambda: 0.0).collect()
    assert is_visited(kept)
    garbage = weakref.ref(Cycle())
    slow_collector().collect()
    assert not is_visited(kept)
    assert garbage() is None


@pytest.mark.slow_variants
@pytest.mark.parametrize("method", ["add_mutable", "add_frozen"])
def test_a_growing_typed_state_causes_no_thaw(thaws, method):
    """Its items explain the new objects. As many other objects cause one."""
    stock, own = Stock(), slow_collector()
    for key in range(1000, 25_000, 1000):
        getattr(stock, method)(key)
        own.collect()
    assert sys.getallocatedblocks() > 2 * BASE_BLOCKS
    assert not thaws
    others = [object() for _ in range(20 * BASE_BLOCKS)]
    own.collect()
    own.collect()
    assert len(thaws) == 1, len(others)


def test_a_restore_causes_no_thaw(thaws):
    """Its objects exist before they count as items."""
    own = slow_collector()
    gc.disable()
    try:
        decoded = [object() for _ in range(2 * BASE_BLOCKS)]
        own.collect()
    finally:
        gc.enable()
    assert not thaws, len(decoded)


@pytest.mark.parametrize(("items", "expected"), [(1000, 0), (110, 1)])
def test_wide_records_cause_no_thaw_after_a_restore_that_adds_them(thaws, monkeypatch, items, expected):
    """A restore that leaves the state about as large explains no new objects, so that garbage stays bounded."""
    monkeypatch.setattr(collector, "count_items", lambda: 100)
    own = slow_collector()
    with monkeypatch.context() as patch:
        patch.setattr(collector, "RESTORING", [None])
        own.collect()
    values = [object() for _ in range(3 * BASE_BLOCKS)]
    monkeypatch.setattr(collector, "count_items", lambda: items)
    own.collect()
    assert len(thaws) == expected, len(values)


def test_garbage_is_collected_during_a_migration_but_not_during_a_restore(thaws):
    """The user's method may create any amount of it, while nearly all objects of a restore stay alive."""
    own, found = slow_collector(), {}

    def is_collected():
        garbage = weakref.ref(Cycle())
        own.collect()
        return garbage() is None

    class Later(Stock):
        snapshot_version = 2
        added: int = 0

        def __init__(self):
            found["restore"] = is_collected()  # a restore creates an instance for the default of a new field

        @migrates(from_version=1)
        def convert(self, state):
            found["migration"] = is_collected()
            return state

    restore_snapshot(Later(), version=1, data=written(Stock()))
    assert found == {"migration": True, "restore": False}
    assert gc.isenabled()
    assert is_collected()


@pytest.mark.integration
def test_frozen_garbage_is_bounded():
    """Cycles that die after each freeze never take much more than the rest of the process."""
    gc.unfreeze()
    gc.collect()
    own, before, highest = slow_collector(), sys.getallocatedblocks(), 0
    for _ in range(12):
        cycles = [Cycle() for _ in range(before // 4)]
        own.collect()
        cycles.clear()
        highest = max(highest, sys.getallocatedblocks())
    assert 1.5 * before < highest < 3.6 * before


def test_one_thread_collects_however_often_it_is_asked_for(monkeypatch):
    """A program with several nodes may call it for each."""
    ended, runs = threading.Event(), []
    monkeypatch.setattr(collector.Collector, "run", lambda own: (runs.append(own), ended.wait()))
    before = set(threading.enumerate())
    limit_gc_pauses()
    limit_gc_pauses()
    started = set(threading.enumerate()) - before
    ended.set()
    for thread in started:
        thread.join()
    assert len(runs) == 1
