"""The decisions of the throttle, case by case."""

import math

import pytest

from octopii.base.units import timeout_class
from octopii.replica.calls.overload import Demand, Shedder, find_busy, is_hopeless

IMPORT = Demand(per_call=0.04, recent=30.0)
ONE_OF_A_CROWD = Demand(per_call=0.04, recent=0.08)


@pytest.mark.parametrize(
    ("own", "others", "is_busy"),
    [
        (Demand(0.04, 0.4), [IMPORT], False),
        (Demand(0.04, 2.0), [IMPORT], True),
        (Demand(0.001, 2.0), [IMPORT], True),
        (ONE_OF_A_CROWD, [ONE_OF_A_CROWD] * 100, True),
        (Demand(0.004, 0.08), [ONE_OF_A_CROWD] * 100, False),
        (Demand(0.0, 0.0), [ONE_OF_A_CROWD] * 100, False),
    ],
)
def test_client_is_busy_unless_it_needs_little_and_less_than_others(own, others, is_busy):
    """Equal clients have no priority over each other."""
    assert find_busy([own, *others])[0] is is_busy


@pytest.mark.parametrize(
    ("left", "expected", "is_refused"),
    [(0.3, 0.2, False), (0.1, 0.2, True), (0.0, 0.0, True), (0.9, 8.0, True), (1.1, 8.0, False)],
)
def test_estimate_refuses_a_call_only_near_its_deadline(left, expected, is_refused):
    """However high it is, it takes at most a tenth of the timeout."""
    assert is_hopeless(left=left, timeout=10, expected=expected) is is_refused


def test_timeout_class_tolerates_the_way_to_the_node():
    """Clearly different timeouts stay apart."""
    assert timeout_class(7) != timeout_class(9.9) == timeout_class(10) != timeout_class(15)


@pytest.mark.parametrize(
    ("waiting", "cutoff"),
    [
        ([], -math.inf),
        ([(1, 0.4), (9, 0.4)], -math.inf),
        ([(1, 0.6), (8, 0.6), (9, 0.6)], 7.9),
        ([(1, 0.6), *[(5, 0.6)] * 10], 4.9),
    ],
    ids=["empty", "short", "long", "burst"],
)
def test_shedder_keeps_the_newest_work(waiting, cutoff):
    """That is a second of it, and the rest of a burst."""
    assert Shedder(10, now=10).look(waiting, len(waiting), now=10) == cutoff


@pytest.mark.parametrize(("calls", "has_ended"), [([100, 100], True), ([100, 60], True), ([100, 150], False)])
def test_shedder_ends_unless_the_queue_grows(calls, has_ended):
    """A long queue alone does not keep it going."""
    shedder = Shedder(10, now=0)
    for now, count in enumerate([500, *calls * 3]):
        shedder.look([(now, 0.04)] * count, count, now)
    assert (shedder.rounds_left == 0) is has_ended
