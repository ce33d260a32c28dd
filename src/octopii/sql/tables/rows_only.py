"""What `self` is in a concurrent query: an object of the user's class that has `db` and a clock, but no fields.

Commands change the fields while such a query runs. The object belongs to a subclass, so constants, properties, helper
methods, `super()` and `isinstance` work as usual. A query gets it wherever it runs, so a unit test finds a mistake too.
"""

import functools
from abc import ABCMeta
from typing import Any

from octopii.sql.tables.db import Db
from octopii.state_machine import Clock
from octopii.typed.encoding.layouts import MAX_CACHED_LAYOUTS
from octopii.typed.machine import TypedStateMachine, declared_types
from octopii.typed.method import Method


class RowsOnly:
    """The first base of each such subclass."""

    __slots__ = ()

    db = None  # hides the property, so that the attribute of the instance counts

    def __init_subclass__(cls) -> None:
        """Do not call the hooks of the other bases, which might register the subclass somewhere."""

    def __del__(self) -> None:
        """Do not call that of the user's class, which is meant for the real object."""

    def __setattr__(self, name: str, value: object) -> None:
        raise RuntimeError(f"a concurrent query cannot assign to self.{name}: use a local variable")

    def _call_locally(self, method: Method[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not method.is_query:
            raise RuntimeError(f"a concurrent query cannot call the command {method.__name__}(), because it only reads")
        return method.function(self, *args, **kwargs)

    def _octopii_without_fields(self) -> Any:
        return self


class _HiddenField:
    def __init__(self, label: str) -> None:
        self._label = label

    def __get__(self, instance: object, owner: type) -> "_HiddenField":
        if instance is None:
            return self
        # This is no `AttributeError`, which `hasattr` and a default of `getattr` would hide.
        raise RuntimeError(
            f"a concurrent query cannot use {self._label}, because commands change it while the query runs: keep the "
            "value in a table, pass it as an argument, or leave out concurrent=True"
        )


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def rows_only_class(cls: type[TypedStateMachine]) -> type:
    """Return the subclass for a class with tables. It has the same name, which errors and results may show."""
    namespace: dict[str, Any] = {"__slots__": (), "__module__": cls.__module__, "__qualname__": cls.__qualname__}
    for name in (*declared_types(cls), "scratch_dir"):
        namespace[name] = _HiddenField(f"{cls.__name__}.{name}")
    return ABCMeta.__new__(type(cls), cls.__name__, (RowsOnly, cls), namespace)


def new_rows_only(subclass: type, db: Db, clock: Clock) -> Any:
    """Return an object of a `rows_only_class`."""
    rows_only: object = object.__new__(subclass)
    vars(rows_only).update(db=db, clock=clock)
    return rows_only
