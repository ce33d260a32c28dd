"""The types and the order of arguments, results and declared errors, under both cluster versions."""

import enum
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, PositiveInt

from octopii import CommandError, TypedStateMachine, command
from octopii.state_machine import ClockDriver
from octopii.typed.calls.arguments import ErrorCodec
from octopii.version import CLUSTER_VERSION


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Order(BaseModel):
    count: PositiveInt


@dataclass
class Report:
    totals: dict[str, int]


def machine(takes, gives, function=lambda value: value, *, transactional=False, version=CLUSTER_VERSION):
    class Machine(TypedStateMachine, transactional=transactional):
        @command
        def run(self, value: takes) -> gives:
            return function(value)

    made = Machine()
    if version < CLUSTER_VERSION:
        ClockDriver(made).set_cluster_version(version, None)
    return made


def call(made, value=None):
    method = type(made).run
    return method.decode(made.apply(method.encode(value)))


NEW_TYPES = [
    (Counter[str], Counter("ba")),
    (list[OrderedDict[str, int]], [OrderedDict(b=1, a=2)]),
    (defaultdict[str, list[int]], defaultdict(list, a=[1])),
    (deque[int] | None, deque([1], maxlen=2)),
    (Order, Order(count=1)),
]
NEW_VALUES = [
    (dict[int, str], {-1: "a", 2: "b"}),
    (dict[UUID, int], {UUID(int=1): 1}),
    (dict[Color, int], {Color.RED: 1, Color.BLUE: 2}),
    (dict[tuple[int, str], int], {(1, "a"): 1}),
    (set[Color], {Color.RED, Color.BLUE}),
]


@pytest.mark.slow_variants
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize(("hint", "value"), NEW_TYPES + NEW_VALUES)
def test_values_pass_through_calls_and_errors(hint, value, transactional):
    """They keep their class and their order."""

    class Refused(CommandError):
        def __init__(self, reason: hint):
            super().__init__("refused")
            self.reason = reason

    made, codec, error = machine(hint, hint, transactional=transactional), ErrorCodec(Refused), Refused(value)
    codec.declare(error, made)
    decoded = codec.decode(error, error.encoded_error[1])
    assert decoded is not error
    for found in call(made, value), decoded.reason:
        assert (found, type(found)) == (value, type(value))
        assert isinstance(value, set) or repr(found) == repr(value)


@pytest.mark.parametrize(("transactional", "text"), [(False, "{'a': 2, 'b': 1}"), (True, "{'b': 1, 'a': 2}")])
def test_only_transactional_classes_keep_the_order_of_dicts(transactional, text):
    """The others sort them by key, in arguments and in results."""
    totals = OrderedDict(a=2, b=1)
    totals.move_to_end("a")
    for hint, value in (dict[str, int], totals), (Any, [dict(totals)]), (Report, Report(dict(totals))):
        assert text in call(machine(hint, str, repr, transactional=transactional), value)
        assert text in repr(call(machine(None, hint, lambda _, value=value: value, transactional=transactional)))


@pytest.mark.parametrize(
    ("hint", "transactional"),  # a transaction refuses a set for `Any`
    [(Any, False), *((hint, each) for hint in (set[int], list[int], deque[int]) for each in (False, True))],
)
@pytest.mark.parametrize("key", ["a", 1])
def test_the_bytes_of_a_result_do_not_depend_on_the_order_of_a_set(key, hint, transactional):
    """0 and 8 collide, so a built-in set has them in the order in which they were added."""
    made = machine(list[int], dict[type(key), hint], lambda items: {key: set(items)}, transactional=transactional)
    results = {made.apply(type(made).run.encode(items)) for items in ([0, 8], [8, 0])}
    assert results == {msgspec.msgpack.encode({key: [0, 8]})}


def test_a_set_of_frozensets_is_returned_in_one_order():
    """`<` does not order them."""
    made = machine(None, list[frozenset[int]], lambda _: {frozenset([one]) for one in range(20)})
    assert call(made) == [{one} for one in range(20)]


@pytest.mark.parametrize(("version", "order"), [(1, [8, 1]), (2, [1, 8]), (CLUSTER_VERSION, [1, 8])])
def test_set_arguments_are_sorted_from_version_2(version, order):
    """Earlier entries replay as they ran."""
    assert call(machine(set[int], list[int], list, version=version), {1, 8}) == order


@pytest.mark.parametrize(("hint", "value"), NEW_TYPES)
def test_version_1_refuses_new_types_before_the_method_runs(hint, value):
    """A member of release 1.0 raises TypeError at the same point."""
    ran = []
    for takes, gives, argument in (hint, None, value), (None, hint, None):
        with pytest.raises(TypeError, match="cluster version 2"):
            call(machine(takes, gives, ran.append, version=1), argument)
    assert not ran


@pytest.mark.parametrize(("hint", "value"), NEW_VALUES)
def test_version_1_still_fails_for_results_that_it_could_not_encode(hint, value):
    """A declared error with such a value stays text."""
    made, kind = machine(hint, hint, version=1), type("Refused", (CommandError,), {})
    with pytest.raises(TypeError, match="cluster version 2"):
        call(made, value)
    error = kind(value)
    ErrorCodec(kind).declare(error, made)
    assert error.encoded_error is None


@pytest.mark.parametrize(
    ("hint", "result", "error"),
    [
        (int, 1 << 64, OverflowError),
        (int, "a", TypeError),
        (Any, Order(count=1), TypeError),
        (Any, deque(maxlen=1), TypeError),
        (Order, Order.model_construct(count=0), TypeError),
    ],
)
def test_check_result_raises_what_a_call_raises(hint, result, error):
    """So a plain object fails where a node does."""
    made = machine(None, hint, lambda _: result)
    with pytest.raises(error):
        call(made)
    with pytest.raises(error):
        type(made).run.check_result(result)


def test_the_node_checks_the_constraints_of_a_model():
    """The caller may run another program."""
    with pytest.raises(CommandError, match="do not match"):
        machine(Order, Order).apply(msgspec.msgpack.encode(["run", [{"count": 0}]]))
