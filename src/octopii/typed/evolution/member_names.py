"""Notices a migration that compares the name of an enum's member with that member, or with its value.

Such a comparison is false, and has to stay so: stored data was migrated with that answer. To find out whether it
matters, a node runs the migration a second time, with the answer that its author has expected.
"""

import enum
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

BEFORE_SWITCH = ContextVar("before_switch", default=False)
"""Whether the state is being loaded for a program that is not active yet, so that a migration may be refused."""

ON_MISTAKE: ContextVar[Callable[[str, Any], Any] | None] = ContextVar("on_mistake", default=None)
"""While a migration runs: gets both sides of each mistaken comparison. A true result makes them equal."""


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

    __slots__ = ("enum_values",)
    enum_values: dict[str, Any]
    """The values of all members by name. No attribute may be `name` or `value`: a migration may test for those."""

    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        answer = str.__eq__(self, other)
        if answer is not True and (report := ON_MISTAKE.get()) and self._stands_for(other):
            return report(str(self), other) or answer
        return answer

    def __ne__(self, other: object) -> bool:
        answer = self.__eq__(other)
        return answer if answer is NotImplemented else not answer

    def __deepcopy__(self, memo: object) -> str:
        return self  # a copy of each record would otherwise copy `enum_values`

    def __getstate__(self) -> object:
        return super().__getstate__()  # the oldest protocols of pickle refuse slots without this override

    def _stands_for(self, other: object) -> bool:
        if not hasattr(self, "enum_values"):  # the migration has made it, as in `type(text)(text.strip())`
            return False
        name = str(self)
        if isinstance(other, enum.Enum):
            if type(other).__members__.get(name) is other:
                return True
            # A renamed member keeps its text, but a number may belong to another member by now.
            other = str(other.value)
        value = self.enum_values[name]
        # A value that is also a name is the right way to ask for that other member.
        return type(other) is type(value) and other == value and str(value) not in self.enum_values
