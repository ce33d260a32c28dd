"""A deploy stops if its migration does not say how it gets enums, or if a mistaken comparison of names decides it."""

import enum
import random
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import cache

import pytest

from octopii import TypedStateMachine, command, migrates
from octopii.sim.filesystem import survive_all
from octopii.testing import migrate_state
from tests.replica.deploy.precopies import Rollout, program, typed
from tests.replica.deploy.rollouts import active, restart, roll, start
from tests.replica.deploys import deploy, halted, result, running


class Status(enum.StrEnum):
    OPEN = "open"
    PAID = "paid"


class Shop(TypedStateMachine, transactional=True):
    statuses: list[Status]

    @command
    def store(self, statuses: list[Status]) -> None:
        self.statuses = statuses


@cache
def keeping(wanted, base=Shop, enums="names"):
    class Shop(base):
        snapshot_version = 2

        @migrates(from_version=1, enums=enums)
        def keep(self, state):
            return state | {"statuses": [each for each in state["statuses"] if each == wanted]}

    return Shop


Mistaken = keeping(Status.PAID)


def store(cluster, *statuses):
    result(cluster, Shop.store.encode(list(statuses)))
    cluster.settle()


def shop(members=3, rolling_deploys=True):
    cluster = running(*[Shop] * members, code="a", rolling_deploys=rolling_deploys)
    store(cluster, *Status)
    return cluster


def stored(cluster):
    return [node.applier.state_machine.statuses for node in cluster.nodes.values()]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("members", "rolling_deploys"), [(1, True), (3, True), (1, False)])
@pytest.mark.parametrize(("wanted", "enums"), [(Status.PAID, (Status,)), ("PAID", "names")])
def test_a_deploy_stops_until_the_migration_has_chosen(members, rolling_deploys, wanted, enums):
    cluster = shop(members, rolling_deploys)
    assert roll(cluster, "b", keeping(wanted, enums=None)) == members
    assert 'add enums=[Status] to its @migrates to get members, or enums="names"' in halted(cluster)[members]
    assert not roll(cluster, "c", keeping(wanted, enums=enums))
    assert stored(cluster) == [[Status.PAID]] * members


def test_a_migration_has_to_choose_after_an_upgrade_and_a_kill():
    """The snapshot of the stop before the upgrade would let it run without a choice."""
    cluster = running(Shop, cluster_version=9, code="a")
    store(cluster, *Status)
    deploy(cluster, 1, Shop, code="a")
    cluster.nodes[1].crash(survive_all)
    deploy(cluster, 1, keeping("PAID", enums=None), code="b")
    assert "add enums=[Status] to its @migrates" in halted(cluster)[1]


def test_a_migration_of_an_old_snapshot_warns_that_it_has_not_chosen(caplog):
    cluster = running(Shop, cluster_version=9, code="a")
    store(cluster, *Status)
    deploy(cluster, 1, keeping("PAID", enums=None), code="b")
    assert stored(cluster) == [[Status.PAID]]
    assert "keep() gets the enums of this old snapshot as names; if it is a new migration, add enums=" in caplog.text


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_a_deploy_stops_until_the_migration_has_the_spelling_of_the_message(members):
    """It stops at the first node, and nothing is lost."""
    cluster = shop(members)
    assert roll(cluster, "b", Mistaken) == members
    assert "write 'PAID' instead of <Status.PAID: 'paid'>" in halted(cluster)[members]
    assert not roll(cluster, "c", keeping("PAID"))
    assert stored(cluster) == [[Status.PAID]] * members


@pytest.mark.slow
def test_a_record_that_arrives_during_the_rollout_stops_it_too():
    """The first node has passed its trial by then. The old code brings all nodes back."""
    cluster = shop()
    store(cluster, Status.OPEN)
    assert restart(cluster, 3, "b", Mistaken)
    store(cluster, Status.PAID)
    assert not restart(cluster, 2, "b", Mistaken)
    assert all(restart(cluster, node_id, "a", Shop) for node_id in (2, 3))
    assert stored(cluster) == [[Status.PAID]] * 3


@pytest.mark.slow
def test_a_record_that_arrives_during_a_precopy_prevents_the_switch():
    """Both standbys have loaded a snapshot without it."""

    class Orders(typed("a"), Shop):
        pass

    rollout = Rollout(a=program(Orders), b=program(keeping("paid", Orders)))
    rollout.begin()
    assert rollout.run(5.0, lambda standing: standing.precopy.term)
    rollout.world.run_until(lambda: any(node.replica.snapshots.sender.peers for node in rollout.nodes.values()))
    result(rollout.cluster, b"orders:" + Shop.store.encode([Status.PAID]))
    rollout.world.run(3.0)
    assert active(rollout.cluster) == "a"
    assert "decides the migrated state" in str(halted(rollout.cluster))


@pytest.mark.slow
def test_a_late_member_gets_past_an_own_snapshot_that_the_mistake_decides():
    """The record was gone before the others switched."""
    cluster = shop(5)
    cluster.nodes[1].stop()
    store(cluster, Status.OPEN)
    assert not roll(cluster, "b", Mistaken)
    assert stored(cluster) == [[]] * 5


def test_a_deploy_without_a_switch_only_warns_of_a_mistaken_name(caplog):
    """Its node cannot know whether it has served with the migrated state before."""
    assert not roll(shop(1, rolling_deploys=False), "b", Mistaken)
    assert "write 'PAID' instead of" in caplog.text


def test_a_node_logs_the_items_of_each_field_before_and_after(caplog):
    """That shows a loss which no comparison has revealed."""
    caplog.set_level("INFO", "octopii")
    assert not roll(shop(1), "b", keeping("PAID"))
    assert "Shop.keep(); items before: {'statuses': 2}, after: {'statuses': 1}" in caplog.text


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Line:
    status: Status | None
    rights: Right
    price: Decimal
    days: tuple[date, ...]


class Ledger(TypedStateMachine, transactional=True):
    lines: dict[int, Line]
    groups: dict[Status, set[Line]]

    @command
    def add(self, key: int, line: Line) -> None:
        self.lines.pop(key, None)
        self.lines[key] = line
        self.groups.setdefault(line.status or Status.OPEN, set()).add(line)


class SeeingLedger(Ledger):
    snapshot_version = 2
    seen: str = ""

    @migrates(from_version=1, enums=[Status, Right])
    def see(self, state):
        return state | {"seen": repr(state)}


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(4))
def test_migrate_state_passes_what_a_node_passes(seed):
    """On a generated state, both give the migration the same values in the same order, and have the same result."""
    rng = random.Random(seed)
    cluster = running(Ledger, seed=seed)
    old = Ledger()
    for _ in range(rng.randrange(1, 40)):
        days = tuple(map(date.fromordinal, rng.sample(range(1, 800_000), rng.randrange(3))))
        line = Line(rng.choice([*Status, None]), Right(rng.randrange(4)), Decimal(rng.randrange(999)) / 100, days)
        key = rng.randrange(20)
        old.add(key, line)
        result(cluster, Ledger.add.encode(key, line))
    start(cluster, 1, "b", SeeingLedger)
    cluster.settle()
    served = cluster.nodes[1].applier.state_machine
    tested = migrate_state(SeeingLedger(), old)
    assert (tested.seen, tested.lines, tested.groups) == (served.seen, served.lines, served.groups)
