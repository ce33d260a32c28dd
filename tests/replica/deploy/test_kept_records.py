"""When a standby keeps the records that it has loaded ahead."""

import dataclasses

import pytest

from octopii.replica.deploy import switch
from octopii.version import CLUSTER_VERSION
from tests.replica.deploy.rollouts import Shop, active, listed, order, restart, start, states
from tests.replica.deploys import running
from tests.typed.checked_reuse import checking_reuse

pytestmark = pytest.mark.slow


@dataclasses.dataclass
class Shelf:
    items: list[str]


class Stocked(Shop):
    shelves: list[Shelf] = [Shelf(["tea"])]


class Digested(Stocked):
    def digest(self):
        return b""


def with_a_standby(cls):
    cluster = running(*[cls] * 3, cluster_version=CLUSTER_VERSION, code="a", rolling_deploys=True)
    cluster.world.run_until(lambda: set(states(cluster)) == {"active"})
    order(cluster, 1)
    cluster.settle()
    assert restart(cluster, 3, "b", cls)
    cluster.nodes[2].stop()
    order(cluster, 2)
    return cluster


@pytest.mark.parametrize(("cls", "expected"), [(Stocked, [1, 1]), (Digested, [])])
def test_standbys_keep_records_unless_the_class_has_a_hook(cls, expected):
    """A standby calls `digest` too, which could write unnoticed."""
    with checking_reuse((kept := []).append):
        assert restart(with_a_standby(cls), 2, "b", cls)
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
