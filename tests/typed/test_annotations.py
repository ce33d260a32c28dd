"""Annotations in every form that Python supports: evaluated at once, evaluated later, or stored as text."""

import sys
from typing import Any

import pytest

from octopii.typed import TypedStateMachine

BASE = """
{future}
from typing import ClassVar

import msgspec
from octopii.typed import TypedStateMachine, command


class Base(TypedStateMachine, transactional=False):
    limit: ClassVar[int] = 3
    stock: dict[str, int]


class Shop(Base):
    items: "list[Item]"
    count: int = 0

    last: "Item | None" = None

    @command
    def add(self, item: {item}) -> {item}:
        self.items.append(item)
        self.last = item
        return item


class Item(msgspec.Struct, frozen=True):
    name: str
"""

FORMS = {
    "text": ("", '"Item"'),
    "future": ("from __future__ import annotations", "Item"),
    "later": ("", "Item"),
}


@pytest.mark.parametrize("form", FORMS)
def test_state_and_signatures_are_found_in_every_form(form: str, tmp_path: Any, monkeypatch: Any) -> None:
    """Inherited fields, class variables, and types defined after the class work in every Python version."""
    if form == "later" and sys.version_info < (3, 14):
        pytest.skip("before Python 3.14 a name has to be known where an annotation uses it")
    future, item = FORMS[form]
    (tmp_path / f"shop_{form}.py").write_text(BASE.format(future=future, item=item))
    monkeypatch.syspath_prepend(tmp_path)
    module = __import__(f"shop_{form}")
    state_machine = module.Shop()
    assert isinstance(state_machine, TypedStateMachine)
    apple = module.Item("apple")
    assert module.Shop.add.decode(state_machine.apply(module.Shop.add.encode(apple))) == apple
    copy = module.Shop()
    copy.restore(memoryview(b"".join(state_machine.snapshot()())))
    assert (copy.stock, copy.items, copy.count, copy.last) == ({}, [apple], 0, apple)
