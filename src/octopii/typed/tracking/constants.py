"""Mutable class attributes without an annotation. They are not state, so a command must not change them."""

import copy
import inspect
from collections import deque
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any, Final, TypeVar

from octopii.interpreter import current_stack, local_variables
from octopii.typed.fields.values import UNCHECKED
from octopii.typed.tracking.adoption import Adoption, is_mutable
from octopii.typed.tracking.nodes import Tracker, find_node

F = TypeVar("F", bound=Callable[..., Any])

_RUNNING_METHODS: Final[list[CodeType]] = []
"""The code of the methods that `runs_calls` has marked."""


def find_constants(cls: type, excluded: set[str]) -> dict[str, Any]:
    """Return these attributes of a class, apart from the names in `excluded`."""
    excluded = excluded.union(*map(inspect.get_annotations, cls.__mro__))
    values = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return {
        name: value
        for name, value in values.items()
        if name.isidentifier()
        and name not in excluded
        and not name.startswith("__")
        and (is_mutable(value) or isinstance(value, Iterator))
    }


def complaint(cls: type, name: str) -> str:
    """Return the text for an attribute that a command has changed."""
    return (
        f"{cls.__name__}.{name} is changed but has no annotation, so snapshots would lose it: "
        f"write `{name}: <type>` in the class body"
    )


def copy_constants(constants: dict[str, Any]) -> dict[str, Any]:
    """Return copies of those attributes that can be compared with them later."""
    copies: dict[str, Any] = {}
    for name, value in constants.items():
        try:
            if isinstance(value, Iterator):
                copies[name] = None  # each use changes it
            elif (copied := copy.deepcopy(value)) == value:
                copies[name] = copied
        except Exception:  # noqa: BLE001  (any object may be in there)
            continue
    return copies


def before_assignment(cls: type, name: str) -> None:
    """Complain if a command or query assigns a class attribute, unless that is a `ClassVar`."""
    hints = [inspect.get_annotations(base).get(name) for base in cls.__mro__]
    if not name.startswith("__") and "ClassVar" not in str(hints):
        _complain_if_running(f"{complaint(cls, name)}, and assign to self.{name}")


def runs_calls(method: F) -> F:
    """Mark a method of the state that runs commands or queries. While it is on the stack, its object complains."""
    _RUNNING_METHODS.append(method.__code__)
    return method


def _complain_if_running(text: str) -> None:
    """All instances share a class attribute, so only the stack tells which of them is running."""
    for frame in current_stack(skip=1):
        if frame.f_code in _RUNNING_METHODS:
            local_variables(frame)["self"].complain(text)
            return


class _Guard(Tracker):
    """Lets the state whose command or query writes to the attribute complain. Other code may write."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.journal, self._text = deque(maxlen=0), text

    @property
    def is_writable(self) -> bool:
        _complain_if_running(self._text)
        return True

    @is_writable.setter
    def is_writable(self, value: bool) -> None:
        pass


def guard_constants(cls: type, constants: dict[str, Any]) -> None:
    """Replace attributes of a class with copies that notice each write."""
    for name, value in constants.items():
        if isinstance(value, Iterator):
            raise TypeError(
                f"{cls.__name__}.{name} changes when it is used, which snapshots would lose: count in an annotated int"
            )
        if find_node(value) is None:
            adoption = Adoption(_Guard(complaint(cls, name)))
            setattr(cls, name, adoption.adopt(value, UNCHECKED, None, name))
