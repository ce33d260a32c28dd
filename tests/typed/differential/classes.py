"""Generates typed state machines, and short scenarios of calls for them."""

import types
from copy import deepcopy
from typing import NamedTuple

from octopii import CommandError, TypedStateMachine, command, query
from tests.typed.differential.values import LEAVES, generate_kind

FIELDS = 6
"""Fields of a class. Consecutive seeds go through all leaves."""


class ShopError(CommandError):
    pass


class SoldOut(ShopError):
    def __init__(self, left: int) -> None:
        super().__init__(f"only {left} are left")
        self.left = left


class Closed(SoldOut):
    pass


class Missing(ShopError, LookupError):
    pass


class Unlistable(ShopError):
    def __init__(self, *counts) -> None:
        super().__init__(f"none of {counts}")


class Unrelated(CommandError):
    pass


ERRORS = [CommandError, ShopError, SoldOut, Closed, Missing, Unlistable, Unrelated, ValueError]


class Call(NamedTuple):
    """A call. It `is_careless` if it breaks a rule of the manual, so that a warning is justified."""

    method: str
    arguments: dict
    is_careless: bool = False


def generate_methods(name, kind):
    """Return the methods for the field `name`, which is a dict with values of that kind."""
    hint = kind.hint
    values = kind.fitting + kind.careless

    def put(self, value: hint) -> None:
        getattr(self, name)["a"] = value

    def recognize(self, value: hint) -> bool:
        return value in kind.fitting

    def store(self, number: int) -> None:
        getattr(self, name)["a"] = deepcopy(values[number])

    def make(self, number: int) -> hint:
        getattr(self, name).clear()
        return deepcopy(values[number])

    def show(self, number: int) -> hint:
        return deepcopy(values[number])

    def take(self) -> hint:
        return getattr(self, name).pop("a")

    def get(self) -> hint:
        return getattr(self, name)["a"]

    def find(self) -> hint:
        return getattr(self, name).get("a")

    def report(self) -> dict:
        return dict(getattr(self, name))

    def steal(self) -> None:
        getattr(self, name).clear()

    def fail(self, number: int) -> None:
        getattr(self, name).clear()
        raise ERRORS[number](3)

    def refuse(self, number: int) -> None:
        raise ERRORS[number](3)

    def dump(self) -> dict[str, hint]:
        return getattr(self, name)

    def clear(self) -> None:
        getattr(self, name).clear()

    def delegate(self) -> hint:
        return getattr(type(self), f"take_{name}")(self)

    commands = [put, store, make, take, fail, clear, delegate]
    methods = {}
    for function in [*commands, recognize, show, get, find, report, steal, refuse, dump]:
        function.__name__ = function.__qualname__ = f"{function.__name__}_{name}"
        methods[function.__name__] = (command if function in commands else query)(function)
    return methods


def generate_class(rng, seed, *, transactional):
    """Return a class, and the kinds of its fields by name."""
    leaves = [LEAVES[(seed * FIELDS + number) % len(LEAVES)] for number in range(FIELDS)]
    kinds = {f"field{number}": generate_kind(rng, leaf) for number, leaf in enumerate(leaves)}
    body = {
        "__module__": __name__,
        "__annotations__": {name: dict[str, kind.hint] for name, kind in kinds.items()},
        "errors": (ShopError, *rng.sample([SoldOut, Missing], rng.randrange(2))),
    }
    for name, kind in kinds.items():
        body |= generate_methods(name, kind)
    keywords = {"transactional": transactional}
    return types.new_class("Shop", (TypedStateMachine,), keywords, lambda namespace: namespace.update(body)), kinds


def generate_scenarios(rng, name, kind):
    """Yield lists of calls that set a field, do one thing, and read the field."""
    calls = [Call(method, {}) for method in ("take", "get", "delegate")]
    calls += [Call(method, {}, is_careless=True) for method in ("find", "report", "steal")]
    for number, value in enumerate(kind.fitting + kind.careless):
        is_careless = number >= len(kind.fitting)
        calls += [Call(method, {"value": value}, is_careless) for method in ("put", "recognize")]
        calls += [Call(method, {"number": number}, is_careless) for method in ("store", "make", "show")]
    for number in rng.sample(range(len(ERRORS)), 3):
        calls.append(Call("refuse", {"number": number}, ERRORS[number] in (Unlistable, Unrelated)))
        calls.append(Call("fail", {"number": number}, is_careless=True))  # only a transaction may fail after a change
    for call in calls:
        first = rng.choice([Call("clear", {}), *(Call("put", {"value": value}) for value in kind.fitting)])
        yield [each._replace(method=f"{each.method}_{name}") for each in (first, call, Call("dump", {}))]
