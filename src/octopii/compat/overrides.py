"""Calls the methods that a subclass overrides by their names of 0.1.

In 1.0 these names were free, so a class of that time may have such a method for its own use. It must not become a hook.
So a class counts as one of 0.1 only if it overrides nothing by a new name, and the method has the hook's parameters.
"""

import functools
import inspect
from collections.abc import Mapping
from types import CodeType
from typing import Any

from octopii.compat.aliases import OldAttribute
from octopii.compat.deprecation import is_ours, warn, warn_program

_LIKELY_HELPERS = frozenset({"check", "compacted"})
"""Names that are no sign of 0.1 in a class that calls the method itself."""


class _Forward:
    """Stands at the new name in the user's class, and leads to the method with the old name."""

    def __init__(self, old: str) -> None:
        self._old = old

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self._old)


def accept_overrides(base: Any, names: Mapping[str, str]) -> None:
    """Let subclasses of `base` override and call methods by the old names, which `names` maps to the new ones."""
    assert "__init_subclass__" not in vars(base)

    def init_subclass(cls: Any, /, **kwargs: Any) -> None:
        super(base, cls).__init_subclass__(**kwargs)
        _forward_overrides(cls, base, names)

    base.__init_subclass__ = classmethod(init_subclass)
    for old, new in names.items():
        setattr(base, old, OldAttribute(base, old, functools.partial(_inherited, new), f"use {new}"))


def has_old_name(instance: object, method: str) -> bool:
    """Whether the object's class overrides the method by its old name."""
    return isinstance(inspect.getattr_static(instance, method), _Forward)


def _inherited(new: str, instance: Any) -> Any:
    """Return what `super().old_name` means: the new method, but not one that leads back to the override."""
    for cls in reversed(type(instance).__mro__):
        if isinstance(vars(cls).get(new), _Forward):
            return getattr(super(cls, instance), new)
    return getattr(instance, new)


def _forward_overrides(cls: type, base: type, names: Mapping[str, str]) -> None:
    users = [each for each in reversed(cls.__mro__[: cls.__mro__.index(base)]) if not is_ours(each)]
    own = {name: value for each in users for name, value in vars(each).items()}
    found = [old for old, new in names.items() if old in own and new not in own and _fits(cls, old, getattr(base, new))]
    called = {old for old in found if any(_mentions(value, old) for name, value in own.items() if name != old)}
    has_new_names = any(new in own and not isinstance(own[new], _Forward) for new in names.values())
    is_old = not has_new_names and bool(set(found) - (called & _LIKELY_HELPERS))
    for old in found:
        if is_old:
            warn(f"overriding {old} in {cls.__name__}", f"rename it to {names[old]}")
            setattr(cls, names[old], _Forward(old))
        elif not (has_new_names and old in called):
            text = f"Octopii does not call {cls.__name__}.{old}, as 0.1 did; if it should, rename it to {names[old]}"
            warn_program(text, RuntimeWarning)


def _fits(cls: type, name: str, hook: Any) -> bool:
    """Whether the attribute is a method that can be called like the hook."""
    arguments = list(inspect.signature(hook).parameters)
    is_unbound = inspect.isfunction(inspect.getattr_static(cls, name))
    try:
        inspect.signature(getattr(cls, name)).bind(*(arguments if is_unbound else arguments[1:]))
    except (TypeError, ValueError):
        return False
    return True


def _mentions(function: object, name: str) -> bool:
    """Whether the code of a function, or of one inside it, uses an attribute with this name."""
    code = inspect.unwrap(function).__code__ if inspect.isfunction(function) else function
    return isinstance(code, CodeType) and (name in code.co_names or any(_mentions(one, name) for one in code.co_consts))
