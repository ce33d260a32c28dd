"""Notices a migration that compares the name of an enum's member with that member, or with its value.

Such a comparison is false, and has to stay so: stored data was migrated with that answer. To find out whether it
matters, a node runs the migration a second time, with the answer that its author has expected.

A filter of empty values, such as `value not in (None, 0, "")`, is no mistake, even if the value of a member is 0.
"""

import enum
from collections import Counter
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import NoneType
from typing import Any

from octopii.typed.encoding.sorted_sets import SortedFrozenSet
from octopii.typed.evolution.shapes import ShapeNode

ON_MISMATCH: ContextVar[Callable[..., Any] | None] = ContextVar("on_mismatch", default=None)
"""While a migration runs: gets a `MemberName` and each value that it does not equal. A true result makes them equal."""


@contextmanager
def set_within(variable: ContextVar[Any], value: object) -> Iterator[None]:
    """Give a variable a value within a `with` block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


class MemberName(str):
    """The name of an enum's member. In a union with `str`, only the class tells it from text."""

    __slots__ = ("enum_type",)
    enum_type: ShapeNode
    """The enum with all its members. No attribute may be `name` or `value`: a migration may test for those."""

    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        answer = str.__eq__(self, other)
        if answer is not True and (report := ON_MISMATCH.get()):
            return report(self, other) or answer
        return answer

    def __ne__(self, other: object) -> bool:
        answer = self.__eq__(other)
        return answer if answer is NotImplemented else not answer

    def __deepcopy__(self, memo: object) -> str:
        return self  # a copy of each record would otherwise copy `enum_type`

    def __getstate__(self) -> object:
        return super().__getstate__()  # the oldest protocols of pickle refuse slots without this override

    def _stands_for(self, other: object) -> bool:
        if not hasattr(self, "enum_type"):  # the migration has made it, as in `type(text)(text.strip())`
            return False
        name = str(self)
        if isinstance(other, enum.Enum):
            if type(other).__members__.get(name) is other:
                return True
            # A renamed member keeps its text, but a number may belong to another member by now.
            other = str(other.value)
        value = self.enum_type.members[name]
        # A value that is also a name is the right way to ask for that other member.
        return type(other) is type(value) and other == value and str(value) not in self.enum_type.members


class FlagNames(SortedFrozenSet):
    """The names of a flag's members. Only the class tells it from a set of text."""

    __slots__ = ("enum_type",)
    enum_type: ShapeNode

    def __deepcopy__(self, memo: object) -> SortedFrozenSet:
        return self  # a copy would be an ordinary set


class Mismatches:
    """The comparisons of names that were false in one run of a migration."""

    def __init__(self) -> None:
        self._mistakes: dict[str, object] = {}
        # For the members whose value is 0. The `id` tells apart the values of different records and fields.
        self._empty_counts = Counter[tuple[str, int, object]]()

    def add(self, member: MemberName, other: object) -> None:
        """Note a comparison."""
        if type(other) in (NoneType, int, str) and not other and member._stands_for(0):
            self._empty_counts[str(member), id(member), other] += 1
        elif member._stands_for(other):
            self._mistakes[str(member)] = other

    def judge(self) -> tuple[dict[str, object], frozenset[str]]:
        """Return what each name was mistakenly compared with, and the names that only filters have compared with 0."""
        counts = self._empty_counts
        mistakes = dict(self._mistakes)
        filtered: set[str] = set()
        unfiltered: set[str] = set()
        for name, identity, _ in counts:
            # A comparison with 0 counts as a filter only if the same value was also compared with None or "", by `in`,
            # `==` or `!=`. `is` cannot be seen, so `value is not None and value != 0` is taken for a mistake. The rule
            # also hides a real mistake, as in `status not in (None, "") and status == 0`.
            # Each pass through a filter excuses one comparison, so that a later `status == 0` is still a mistake.
            passes = max(counts[name, identity, None], counts[name, identity, ""])
            if counts[name, identity, 0] > passes:
                mistakes[name] = 0
                unfiltered.add(name)
            elif counts[name, identity, 0]:
                filtered.add(name)
        return mistakes, frozenset(filtered - unfiltered)


def matches_on_trial(filtered: Container[str], member: MemberName, other: object) -> bool:
    """Whether the author has expected a match. Nobody expects one of a `filtered` name with a plain number."""
    return member._stands_for(other) and not (type(other) is int and str(member) in filtered)
