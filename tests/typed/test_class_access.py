"""`Class.method` is callable only inside commands and queries, because programs of release 1.4 ask `callable`."""

import functools
import inspect
from unittest import mock

import pytest

from octopii import TypedStateMachine, cleanup_commands, command, query
from octopii.state_machine import ClockDriver
from octopii.version import CLUSTER_VERSION


@pytest.fixture
def counter():
    class Counter(TypedStateMachine, transactional=False):
        total: int = 0

        @command
        def add(self, amount: int) -> int:
            self.total += amount
            return self.total

        @query
        def show(self) -> int:
            return self.total

    return Counter


def replicated(method, *arguments):
    state_machine = method.owner()
    ClockDriver(state_machine).set_cluster_version(CLUSTER_VERSION, None)
    run = state_machine.query if method.is_query else state_machine.apply
    return method.decode(run(method.encode(*arguments)))


@pytest.mark.parametrize("look_up", [getattr, inspect.getattr_static])
@pytest.mark.parametrize("uses_wraps", [False, True])
def test_a_class_decorator_that_wraps_every_callable_leaves_the_commands(counter, look_up, uses_wraps):
    """Callers need them. That also holds for a class that is already in use."""

    def traced(function):
        def wrapper(*arguments):
            return function(*arguments)

        return functools.wraps(function)(wrapper) if uses_wraps else wrapper

    assert counter().show() == 0
    for name in list(vars(counter)):
        if not name.startswith("_") and callable(value := look_up(counter, name)):
            setattr(counter, name, traced(value))
    assert replicated(counter.add, 2) == counter().add(2) == 2


def test_a_patch_that_wraps_a_command_takes_effect(counter):
    """It ends with its block."""
    with mock.patch.object(counter, "add", functools.wraps(counter.add)(lambda self, amount: 7)):
        assert counter().add(2) == 7
    assert counter().add(2) == 2


def test_cleanup_commands_refuses_a_typed_command(counter):
    """As a rule, it would never match."""
    with pytest.raises(TypeError, match="takes bytes or functions"):
        cleanup_commands(counter.add)


def test_a_method_keeps_its_meaning_as_a_value_inside_a_command(counter):
    """A program may keep a table by method, or tell methods apart."""
    prices = {counter.add: 3}

    class Metered(counter):
        @command
        def price(self) -> int:
            assert counter.add is counter.add
            assert counter.add != counter.show
            assert counter.add.options(timeout=1) not in prices
            return prices[counter.add]

    assert replicated(Metered.price) == 3


@pytest.mark.parametrize("decorator", [command, query])
def test_a_method_of_a_base_class_can_be_called_through_that_class(counter, decorator):
    """The base class may have inherited it."""

    class Middle(counter):
        pass

    class Shifted(Middle):
        @decorator
        def show(self) -> int:
            return counter.show(self) + Middle.show(self) + 1

    assert replicated(Shifted.show) == Shifted().show() == 1


def test_a_call_through_the_class_needs_an_instance(counter):
    """It is easy to forget `self`."""

    class Forgetful(counter):
        @command
        def add_one(self) -> int:
            return counter.add(1)

    with pytest.raises(TypeError, match=r"add\(\) needs an instance"):
        Forgetful().add_one()
