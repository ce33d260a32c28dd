"""The factory of a defaultdict. Functions cannot be stored, so it follows from the type of the values."""

import functools
import inspect
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any, Union

from octopii.typed.encoding.hints import hint_name, split_hint
from octopii.typed.encoding.pydantic_models import is_model
from octopii.typed.encoding.records import record_from_class
from octopii.typed.encoding.sorted_sets import SortedFrozenSet, SortedSet

_OWN_FACTORIES = (int, float, bool, str, bytes, bytearray, Decimal, timedelta, list, dict, deque, Counter, OrderedDict)


def default_factory(item_hint: Any) -> Callable[[], Any]:
    """Return the factory of a defaultdict with such values. Raises `TypeError` if the type has no empty value."""
    origin, arguments, _ = split_hint(item_hint)
    factory: Callable[[], Any] = origin
    if origin in _OWN_FACTORIES or (origin is tuple and arguments[-1:] in ((), (...,))):
        return factory
    if origin in (set, frozenset):
        return SortedSet if origin is set else SortedFrozenSet
    if origin is defaultdict and arguments:
        return functools.partial(defaultdict, default_factory(arguments[1]))
    if origin is Union and type(None) in arguments:
        return type(None)
    if _has_only_defaults(origin):
        return factory
    raise TypeError(
        f"the factory of a defaultdict follows from its type, but {hint_name(item_hint)} has no default value; "
        "use a dict with `setdefault`, or a class with a default for every field"
    )


def _has_only_defaults(cls: Any) -> bool:
    if is_model(cls):
        return not any(field.is_required() for field in cls.model_fields.values())
    if record_from_class(cls) is None:
        return False
    if issubclass(cls, dict):
        return not cls.__required_keys__
    return all(one.default is not one.empty for one in inspect.signature(cls).parameters.values())


def require_factory(given: Callable[[], Any] | None, declared: Callable[[], Any]) -> None:
    """Raise `TypeError` if a defaultdict would behave differently with the factory that follows from its type."""
    if given is not None and not _is_same_factory(given, declared):
        raise TypeError(
            f"the factory of a defaultdict is not stored: this one gives {given()!r}, but its declared type gives "
            f"{declared()!r}; use a dict with `setdefault`, or a dataclass with this default"
        )


def _is_same_factory(given: Callable[[], Any], declared: Callable[[], Any]) -> bool:
    # Twice, because a factory that counts also begins with 0.
    return given is declared or all(_is_same_default(given(), declared()) for _ in range(2))


def _is_same_default(given: Any, declared: Any) -> bool:
    if given != declared or getattr(given, "maxlen", None) != getattr(declared, "maxlen", None):
        return False
    if isinstance(given, defaultdict) and given.default_factory is not None:
        factory = getattr(declared, "default_factory", None)
        return factory is not None and _is_same_factory(given.default_factory, factory)
    return isinstance(declared, Counter) or not isinstance(given, Counter)
