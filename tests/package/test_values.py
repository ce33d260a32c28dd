"""Exceptions, results and settings can be sent to other processes, copied and compared."""

import copy
import datetime
import enum
import importlib
import inspect
import types
import typing
from collections.abc import Iterator, Mapping
from multiprocessing.reduction import ForkingPickler
from typing import Any

import msgspec
import pytest

from octopii import CommandError, OctopiiError, Task, task
from octopii.raft import RaftConfig

PACKAGES = ("octopii", "octopii.errors", "octopii.raft", "octopii.sim", "octopii.testing", "octopii.walrus")


@task(queue="mail")
def send_receipt(order: int) -> None:
    """The sample of a task."""


SAMPLES: dict[object, object] = {
    int: 3, float: 1.5, str: "text", bytes: b"data", bool: True, object: "anything", Any: "anything",
    OSError: OSError(5, "I/O error"), list: [], dict: {}, tuple: (), frozenset: frozenset(), Mapping: {},
    datetime.datetime: datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC), Task: send_receipt,
}  # fmt: skip


def sample(kind: Any) -> object:
    """Some value of an annotated type."""
    origin = typing.get_origin(kind)
    if origin in (typing.Union, types.UnionType):
        return sample(typing.get_args(kind)[0])
    if origin is typing.Annotated:
        return sample(typing.get_args(kind)[0])
    if origin is typing.Literal:
        return typing.get_args(kind)[0]
    if (origin or kind) in SAMPLES:
        return SAMPLES[origin or kind]
    if issubclass(kind, enum.Enum):
        return next(iter(kind))
    return create(kind)


def create(kind: type[Any]) -> Any:
    """An instance with a value for each argument that has no default."""
    if not inspect.isfunction(kind.__init__) and issubclass(kind, Exception):
        return kind("what happened")
    hints = typing.get_type_hints(kind if issubclass(kind, msgspec.Struct) else kind.__init__)
    positional, named = [], {}
    for name, parameter in inspect.signature(kind).parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY and parameter.default is parameter.empty:
            named[name] = sample(hints[name])
        elif parameter.kind is parameter.POSITIONAL_OR_KEYWORD and parameter.default is parameter.empty:
            positional.append(sample(hints[name]))
    return kind(*positional, **named)


def values() -> Iterator[type]:
    """All exceptions and immutable types that users can import, but for the one that has a random number generator."""
    for package in PACKAGES:
        module = importlib.import_module(package)
        for name in getattr(module, "__all__", vars(module)):
            value = getattr(module, name)
            if not inspect.isclass(value) or not value.__module__.startswith("octopii") or value is RaftConfig:
                continue
            if issubclass(value, Exception) or (issubclass(value, msgspec.Struct) and value.__struct_config__.frozen):
                yield value


@pytest.mark.parametrize("kind", sorted(set(values()), key=str))
def test_a_value_can_be_pickled_copied_and_compared(kind: type) -> None:
    """A copy has the type, text and attributes of the original, and for our own types equals it."""
    original = sample(kind)
    for copied in (
        ForkingPickler.loads(ForkingPickler.dumps(original)),
        copy.deepcopy(original),
        copy.copy(original),
    ):
        assert type(copied) is kind
        if isinstance(original, Exception):
            assert (str(copied), repr(copied)) == (str(original), repr(original))
        if isinstance(original, OctopiiError | msgspec.Struct):
            assert copied == original


def test_an_exception_of_a_user_survives_with_its_arguments() -> None:
    """A class whose constructor takes other arguments than its message can be copied, too."""

    class OutOfStock(CommandError):
        def __init__(self, sku: str, *, left: int) -> None:
            super().__init__(f"{left} of {sku} left")
            self.left = left

    copied = copy.deepcopy(OutOfStock("apple", left=2))
    assert (str(copied), copied.left, copied.init_arguments) == ("2 of apple left", 2, (("apple",), {"left": 2}))
    assert copied == OutOfStock("apple", left=2)
    assert copied != OutOfStock("apple", left=3)
    assert len({copied, OutOfStock("apple", left=2)}) == 1
