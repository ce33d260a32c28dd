"""Snapshots read large dicts and sets while commands change them."""

from collections import OrderedDict
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from octopii.state_machine import SnapshotChunks
from octopii.typed import TypedStateMachine, command
from octopii.typed.fields import views


class Item(msgspec.Struct):
    count: int


class Stock(TypedStateMachine, transactional=False):
    counts: dict[int, int]
    items: dict[int, Item]
    keys: set[int]
    recent: OrderedDict[int, int]

    @command
    def change(self, action: int, key: int) -> None:
        """Change dicts and set in one of the ways that there are."""
        item = self.items.get(key)
        self.change_keys(action, key)
        self.change_recent(action, key)
        if action == 0:
            self.counts.pop(key, None)
            self.items.pop(key, None)
        elif action == 1 and self.counts:
            self.counts.popitem()
        elif action == 2 and key == 0:
            self.counts.clear()
            self.items.clear()
        elif action == 3 and item is not None:
            item.count += 1
        elif action == 4 and key in self.counts:
            del self.counts[key]
        else:
            self.counts[key] = self.counts.get(key, 0) + action
            self.items[key] = Item(action)

    def change_recent(self, action: int, key: int) -> None:
        if action == 0:
            self.recent.pop(key, None)
        elif action in (1, 2) and key in self.recent:
            self.recent.move_to_end(key, last=action == 1)
        else:
            self.recent[key] = action

    def change_keys(self, action: int, key: int) -> None:
        if action == 0:
            self.keys.discard(key)
        elif action == 1 and self.keys:
            self.keys.pop()
        elif action == 2:
            self.keys &= {*range(12)} - {key}
        elif action == 3:
            self.keys ^= {key, key + 1}
        elif action == 4:
            self.keys -= {key, key + 2}
        elif action == 5 and key == 0:
            self.keys.clear()
        else:
            self.keys.add(key)


@pytest.fixture(autouse=True, scope="module")
def small_limits() -> Any:
    """Treat five items as many, and read two at a time."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(views, "LARGE_CONTAINER_ITEMS", 5)
        patch.setattr(views, "MAX_BLOCK_ITEMS", 2)
        yield


def contents(state_machine: Stock) -> tuple[list[Any], ...]:
    items = [(key, item.count) for key, item in state_machine.items.items()]
    return list(state_machine.counts.items()), items, list(state_machine.keys), list(state_machine.recent.items())


changes = st.lists(st.tuples(st.integers(0, 9), st.integers(0, 11)), max_size=25)


@given(before=changes, between=changes, after=changes, pieces=st.integers(0, 12))
def test_a_view_is_the_container_of_its_moment(before: Any, between: Any, after: Any, pieces: int) -> None:
    """Later changes do not affect a view, nor does a second view."""
    state_machine = Stock()
    for change in [(5, key) for key in range(8)] + before:
        state_machine.apply(Stock.change.encode(*change))
    views = []
    for changed in (between, after):
        source = iter(SnapshotChunks(state_machine.snapshot()))
        views.append((contents(state_machine), [bytes(piece) for _, piece in zip(range(pieces), source)], source))
        for change in changed:
            state_machine.apply(Stock.change.encode(*change))
    for expected, read, source in views:
        copy = Stock()
        copy.restore(memoryview(b"".join([*read, *source])))
        assert contents(copy) == expected


def test_a_snapshot_copies_no_large_ordered_dict(monkeypatch: pytest.MonkeyPatch) -> None:
    """That would run Python code for each item, while commands wait."""
    state_machine = Stock()
    state_machine.recent.update(dict.fromkeys(range(8), 0))
    monkeypatch.setattr(type(state_machine.recent), "_copy", None)
    copy = Stock()
    copy.restore(memoryview(b"".join(SnapshotChunks(state_machine.snapshot()))))
    assert list(copy.recent) == list(range(8))
