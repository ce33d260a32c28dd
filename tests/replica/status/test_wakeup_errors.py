"""A `next_wakeup` that fails shows in the status of the leader."""

import json
import math
from datetime import date

import pytest

from octopii import TypedStateMachine, command
from octopii.machines import CompositeStateMachine
from tests.replica.deploys import result, running, warnings

WAKEUPS = {"none": None, "date": date(2030, 1, 1), "nan": math.nan}


class Alarm(TypedStateMachine, transactional=False):
    name: str = "none"

    @command
    def choose(self, name: str) -> None:
        self.name = name

    def next_wakeup(self):
        return WAKEUPS[self.name]


def started(name, factory=Alarm, prefix=b""):
    """Return a cluster that has chosen this wake-up, and warns of it."""
    cluster = running(*[factory] * 3)
    result(cluster, prefix + Alarm.choose.encode(name))
    assert len(warnings(cluster, "wakeup")) == 1
    return cluster


@pytest.mark.parametrize(
    ("name", "error"), [("date", "InvalidWakeup"), ("nan", "InvalidWakeup"), ("secret", "KeyError")]
)
def test_the_warning_names_the_method_and_the_error(name, error):
    """It is the only warning."""
    (text,) = warnings(started(name), "")
    assert text.startswith("next_wakeup() fails")
    assert error in text


def test_the_text_of_the_exception_is_not_public():
    """It can have users' data."""
    assert "secret" not in json.dumps(started("secret").leader.replica.status.report_without_data())


def test_a_working_part_does_not_hide_a_failing_part():
    """The working part is asked last."""
    cluster = started("date", lambda: CompositeStateMachine({"a": Alarm, "b": Alarm}), b"a:")
    assert "InvalidWakeup" in warnings(cluster, "wakeup")[0]


def test_the_warning_ends_when_the_method_works_again():
    """A command can remove the cause."""
    cluster = started("date")
    result(cluster, Alarm.choose.encode("none"))
    assert warnings(cluster, "wakeup") == []


def test_the_warning_ends_with_the_leadership():
    """Only a leader asks, so any other node could not tell when it works again."""
    cluster = started("date")
    for node in cluster.followers:
        node.kill()
    cluster.world.run_until(lambda: cluster.leader is None)
    assert warnings(cluster, "wakeup") == []
