"""The checks of direct calls copy a bounded amount for each call, and still find most differences."""

from contextlib import nullcontext
from dataclasses import dataclass

import pytest

from octopii import TypedStateMachine, command, query
from octopii.typed.calls import differences


@dataclass
class Order:
    count: int

    created = 0

    def __post_init__(self):
        Order.created += 1


@dataclass
class Report:
    orders: list[Order]


def create_class(hint, transactional=False):
    """Return a class that no other test has called, and the list whose last item its query returns."""
    results = []

    class Shop(TypedStateMachine, transactional=transactional):
        @query
        def read(self) -> hint:
            return results[-1]

        @command
        def take(self) -> hint:
            return results[-1]

        @query
        def count(self, orders: list[Order]) -> int:
            return len(orders)

    return Shop, results


def copies_during(call, times):
    before = Order.created
    for _ in range(times):
        call()
    return Order.created - before


def orders(count):
    return [Order(1) for _ in range(count)]


@pytest.mark.parametrize("method", ["read", "take"])
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("hint", [list[Order], Report])
def test_a_large_result_is_not_checked_at_each_call(hint, transactional, method):
    """That holds across instances. A transactional class makes one copy, because it has to raise for some results."""
    shop, results = create_class(hint, transactional)
    results.append(Report(orders(1000)) if hint is Report else orders(1000))
    getattr(shop(), method)()
    assert copies_during(lambda: getattr(shop(), method)(), 3) == (3000 if transactional else 0)


def test_a_long_string_is_not_checked_on_each_instance(monkeypatch):
    """It is one object, but not a small value."""
    shop, results = create_class(str)
    results.append("x" * 100_000)
    shop().read()
    checks = []
    monkeypatch.setattr(differences, "warn_of_differences", lambda _: checks.append(1) or nullcontext())
    for _ in range(5):
        shop().read()
    assert not checks


def test_a_large_argument_is_not_checked_at_each_call():
    """Without transactions, the method gets the argument itself."""
    shop, _ = create_class(int)
    large = orders(1000)
    shop().count(large)
    assert copies_during(lambda: shop().count(orders=large), 3) == 0


def test_a_large_wrong_result_is_not_checked_at_each_call():
    """A check that fails takes as long as one that passes."""
    shop, results = create_class(list[Order])
    results.append([*orders(1000), None])
    with pytest.warns(RuntimeWarning, match="not its return type"):
        copies = [copies_during(shop().read, 1) for _ in range(2)]
    assert copies[0] >= 1000
    assert copies[1] == 0


def test_a_growing_result_is_copied_a_few_times_in_all():
    """Checking each call would copy 250 times as many records as the last result has."""
    shop, results = create_class(list[Order])
    copies = 0
    every = orders(500)
    for count in range(500):
        results.append(every[:count])
        copies += copies_during(shop().read, 1)
    assert copies < 20 * 500


def test_a_small_result_is_checked_at_first_and_then_now_and_then():
    """Even its check takes several times as long as a simple query."""
    shop, results = create_class(Order)
    results.append(Order(1))
    read = shop().read
    per_check = copies_during(read, 1)
    assert copies_during(read, 20) == 20 * per_check
    copies_during(read, 100)
    assert 3 <= copies_during(read, 500) / per_check <= 10


@pytest.mark.parametrize("wrong", [None, ["pear"]], ids=["type", "length"])
def test_a_result_of_another_kind_is_checked_at_once(wrong):
    """A test with a large state must not turn off the check for the other tests."""
    shop, results = create_class(list[Order])
    results.append(orders(1000))
    shop().read()
    results.append(wrong)
    with pytest.warns(RuntimeWarning, match="not its return type"):
        shop().read()


def test_an_argument_of_another_type_is_checked_at_once():
    """It does not wait until further calls have paid for the large argument."""
    shop, _ = create_class(int)
    shop().count(orders(1000))
    with pytest.warns(RuntimeWarning, match="Expected `array`"):
        shop().count("pear")


@pytest.mark.parametrize("earlier", [1, 1000], ids=["small", "large"])
def test_a_small_argument_is_checked_in_the_first_calls_of_each_instance(earlier):
    """A test that expects the warning does not depend on the tests before it."""
    shop, _ = create_class(int)
    good = orders(earlier)
    for _ in range(60):
        shop().count(good)
    count = shop().count
    for _ in range(5):
        with pytest.warns(RuntimeWarning, match="another outcome"):
            count(["pear"])


def test_a_small_result_is_checked_in_the_first_calls_of_each_instance():
    """That holds even after a large result of the same class."""
    shop, results = create_class(Report)
    results.append(Report(orders(1000)))
    shop().read()
    results.append(Report(["pear"]))
    with pytest.warns(RuntimeWarning, match="not its return type"):
        shop().read()
