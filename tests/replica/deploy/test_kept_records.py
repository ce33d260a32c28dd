"""When a standby keeps the records that it has loaded ahead."""

import dataclasses

import pytest

from octopii.replica.apply.work import WakeupWork
from octopii.replica.deploy import switch
from octopii.wire.requests import CompactRequest
from tests.replica.deploy.rollouts import Shop, active, listed, order, restart, start, states
from tests.replica.deploys import running
from tests.typed.checked_reuse import checking_reuse, load_ahead
from tests.typed.edits import written

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class Shelf:
    items: list[str]


class Stocked(Shop):
    shelves: list[Shelf] = [Shelf(["tea"])]


class Digested(Stocked):
    def digest(self):
        return b""


# Octopii wraps no method of a mixin, so the tracker sees no call of the next two.
class CompactMixin:
    def compact(self):
        pass


class WakeupMixin:
    def next_wakeup(self):
        return self.clock.monotonic() + 1.0


class Compacted(CompactMixin, Stocked):
    pass


class Timed(WakeupMixin, Compacted):
    pass


def with_a_standby(cls):
    cluster = running(*[cls] * 3, code="a", rolling_deploys=True)
    cluster.world.run_until(lambda: set(states(cluster)) == {"active"})
    order(cluster, 1)
    cluster.settle()
    assert restart(cluster, 3, "b", cls)
    cluster.nodes[2].stop()
    order(cluster, 2)
    return cluster


@pytest.mark.parametrize(("cls", "expected"), [(Stocked, [1, 1]), (Timed, [1, 1]), (Digested, [])])
def test_standbys_keep_records_unless_they_call_a_hook(cls, expected):
    """A standby calls `digest`, which could write unnoticed, but no `compact`, and `next_wakeup` only if it leads."""
    with checking_reuse((kept := []).append):
        assert restart(with_a_standby(cls), 2, "b", cls)
    assert kept == expected


@pytest.mark.parametrize(
    ("cls", "call", "expected"),
    [
        (Compacted, lambda cluster: cluster.reply(cluster.nodes[1], CompactRequest(1)), []),
        (Timed, lambda cluster: cluster.nodes[1].applier.run(WakeupWork()), []),
        (Stocked, lambda cluster: cluster.reply(cluster.nodes[1], CompactRequest(1)), [1]),
    ],
    ids=["compact", "next_wakeup", "neither"],
)
def test_a_call_of_compact_or_next_wakeup_ends_the_reuse(cls, call, expected):
    """Either may have written unnoticed to a record that the next restore would keep."""
    cluster = running(cls)
    order(cluster, 1)
    cluster.settle()
    state_machine = cluster.nodes[1].applier.state_machine
    data = written(state_machine)
    load_ahead(state_machine, data)
    call(cluster)
    with checking_reuse((kept := []).append):
        state_machine.restore(data)
    assert kept == expected


def test_a_standby_that_has_kept_records_for_an_aborted_hold_gets_the_later_state(monkeypatch):
    """The other standby goes back to the old program during the hold."""
    monkeypatch.setattr(switch, "HOLD_SECONDS", 2.0)
    with checking_reuse((kept := []).append):
        cluster = with_a_standby(Stocked)
        start(cluster, 2, "b", Stocked)
        cluster.world.run_until(lambda: kept)
        loaded, other = (2, 3) if "a2" in cluster.nodes[2].applier.state_machine.orders else (3, 2)
        assert restart(cluster, other, "a", Stocked, kills=True)
        order(cluster, 3)
        assert (active(cluster), kept) == ("a", [1])
        assert restart(cluster, other, "b", Stocked)
    assert all(kept)
    assert listed(cluster, loaded) == ["a1", "a2", "a3"]
