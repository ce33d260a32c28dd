"""Old names of attributes and of keyword arguments. `names.py` has the table of them."""

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

from octopii.compat.deprecation import is_ours, warn, warn_program

Keywords: TypeAlias = Mapping[str, str | None]
"""The new name of each old keyword argument; None if it is ignored."""


class OldAttribute:
    """An old name in a class. It reserves nothing: attributes of instances, subclasses and mixins come first.

    A `__getattr__` would do the same, but slow down every other attribute of the class.
    """

    def __init__(self, cls: type, name: str, read: Callable[[Any], Any], remedy: str) -> None:
        self._cls: Any = cls
        self._name = name
        self._read = read
        self._warn = functools.partial(warn, f"{cls.__name__}.{name}", remedy)

    def __get__(self, instance: object, owner: type) -> Any:
        following = super(self._cls, owner if instance is None else instance)
        if hasattr(following, self._name):
            return getattr(following, self._name)
        if instance is not None:
            self._warn()
            return self._read(instance)
        if not is_ours(owner):  # a dataclass would take any value as the default of its field
            raise AttributeError(f"type object {owner.__name__!r} has no attribute {self._name!r}")
        return lambda own, /, *args, **kwargs: self.__get__(own, owner)(*args, **kwargs)  # `Base.method(self)`


class OldVariable(OldAttribute):
    """An old name of an attribute that programs also set."""

    def __init__(self, cls: type, name: str, new: str) -> None:
        super().__init__(cls, name, lambda instance: getattr(instance, new), f"use {new}")
        self._new = new

    def __set__(self, instance: object, value: object) -> None:
        self._warn()
        setattr(instance, self._new, value)


class FreedVariable(OldAttribute):
    """An old name that programs of 1.0 set for their own use. A value that looks like one of 0.1 causes a warning."""

    def __init__(self, cls: type, name: str, new: str, looks_old: Callable[[object], bool]) -> None:
        super().__init__(cls, name, lambda instance: getattr(instance, new), f"use {new}")
        self._looks_old = looks_old
        self._text = f"Octopii does not read {cls.__name__}.{name}, as 0.1 did; if it should, set {new}"

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is not None and self._name in vars(instance) and self._property(instance) is None:
            return vars(instance)[self._name]
        return super().__get__(instance, owner)

    def __set__(self, instance: object, value: object) -> None:
        if (own := self._property(instance)) is not None:
            own.__set__(instance, value)
            return
        if self._looks_old(value):
            warn_program(self._text, RuntimeWarning)
        vars(instance)[self._name] = value

    def __delete__(self, instance: object) -> None:
        if (own := self._property(instance)) is not None:
            own.__delete__(instance)
        elif vars(instance).pop(self._name, self) is self:
            raise AttributeError(self._name)

    def _property(self, instance: object) -> Any:
        """Return the descriptor with which a later base class stores the attribute, or None."""
        found = getattr(super(self._cls, type(instance)), self._name, None)
        return found if hasattr(found, "__set__") else None


def rename_keywords(where: str, given: Mapping[str, Any], keywords: Keywords) -> dict[str, Any]:
    """Return the arguments by their new names. Raises `TypeError` for one that is given by both names."""
    renamed = dict(given)
    for old, new in keywords.items():
        if old not in given:
            continue
        if new in given:
            raise TypeError(f"{where} got both {new} and its old name {old}; remove {old}")
        warn(f"{old} of {where}", f"use {new}" if new else "it has no effect; remove it")
        value = renamed.pop(old)
        if new:
            renamed[new] = value
    return renamed


def accept_keywords(function: Callable[..., Any], keywords: Keywords, where: str) -> Callable[..., Any]:
    """Return a function that also accepts the old keywords. Its signature shows only the new ones."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **rename_keywords(where, kwargs, keywords)) if kwargs else function(*args)

    vars(call)["old_keywords"] = keywords
    return call


def hide_keywords(function: Any, keywords: Keywords) -> None:
    """Keep old keywords out of `help` and the manual, for a function that is called too often to be wrapped."""
    signature = inspect.signature(function)
    shown = [parameter for name, parameter in signature.parameters.items() if name not in keywords]
    function.__signature__ = signature.replace(parameters=shown)
    function.__annotations__ = {name: hint for name, hint in function.__annotations__.items() if name not in keywords}
    function.old_keywords = keywords


class AcceptsOldFields(msgspec.StructMeta):
    """The metaclass of a struct whose fields have changed. A struct has no `__init__` that could be wrapped."""

    old_keywords: Keywords = {}
    added_fields: Mapping[str, Callable[[], object]] = {}

    if not TYPE_CHECKING:  # type checkers would no longer check the arguments

        def __call__(cls, *args: Any, **kwargs: Any) -> Any:  # noqa: N805  (a metaclass)
            """Create an instance."""
            if not kwargs.keys().isdisjoint(cls.old_keywords):
                keywords = {old: new for old, new in cls.old_keywords.items() if old not in cls.__struct_fields__}
                kwargs = rename_keywords(cls.__name__, kwargs, keywords)
            for name, default in cls.added_fields.items():
                if name not in kwargs:
                    warn(f"{cls.__name__} without {name}", f"pass {name}=")
                    kwargs[name] = default()
            return super().__call__(*args, **kwargs)
