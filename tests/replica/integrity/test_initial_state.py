"""Members that have begun with different values warn, name the field, and continue to serve."""

import json
import secrets
from functools import partial

import pytest

from octopii import TypedStateMachine, command, migrates, query
from octopii.machines import CompositeStateMachine
from octopii.testing import NotDeterministic, check_determinism
from tests.replica.deploy import rollouts
from tests.replica.deploys import add_learner, deploy, halted, outcome, result, running, take_snapshots, warnings
from tests.replica.integrity import prices


class Site(TypedStateMachine, transactional=True):
    key: str
    visits: int = 0

    def __init__(self, key=""):
        self.key = key

    @command
    def visit(self) -> None:
        self.visits += 1

    @command
    def set_key(self, key: str) -> None:
        self.key = key

    @command
    def sign(self) -> str:
        return self.key

    @query
    def read(self) -> tuple[str, int]:
        return self.key, self.visits


class Corrected(Site):
    snapshot_version = 2

    @migrates(from_version=1)
    def reset_key(self, state: dict) -> dict:
        return state | {"key": ""}


Corrected.__name__ = "Site"


class OwnSnapshots(Site):
    """Its `key` is a setting of the host, and no part of the state."""

    def snapshot(self):
        return b"%d" % self.visits

    def restore(self, data):
        self.visits = int(bytes(data))


VISIT = Site.visit.encode()
READ = Site.read.encode()


def two_sites(key=""):
    return CompositeStateMachine({"one": partial(Site, key), "two": Site})


def started(keys, factory=Site, first_command=VISIT, **settings):
    """Return a cluster with one node for each key, after one command."""
    settings = {"rolling_deploys": True} | settings
    cluster = running(*(partial(factory, key) for key in keys), code="a", **settings)
    result(cluster, first_command)
    cluster.world.run(1.5)
    return cluster


def found(cluster):
    return warnings(cluster, "initial-state")


def states(cluster):
    return {Site.read.decode(outcome(cluster, READ, at=each).result[0]) for each in cluster.nodes}


@pytest.mark.parametrize("keys", ["xyz", "xxz"])
def test_a_different_value_is_named_by_every_member(keys):
    """They use the same words, so the command line prints them once."""
    first, *others = found(started(keys))
    assert "different values in Site.key:" in first
    assert others == [first, first]


def test_a_different_value_is_found_before_the_first_command():
    """An idle cluster compares too."""
    cluster = running(*(partial(Site, key) for key in "xyz"))
    cluster.world.run(2.0)
    assert len(found(cluster)) == 3


def test_a_different_value_halts_nobody():
    """Such programs have always run."""
    assert states(started("xyz")) == {(key, 1) for key in "xyz"}


def test_the_warning_has_no_gaps_between_comparisons():
    """Otherwise the log output would repeat it, because members report each comparison at different times."""
    cluster = started("xyz")
    for _ in range(40):
        result(cluster, VISIT)
        cluster.world.run(0.02)
        assert all("initial-state" in node.replica.status.warnings.find() for node in cluster.nodes.values())


def test_the_status_has_neither_the_value_nor_its_hash():
    """A short secret could be guessed from its hash."""
    replica = started(["secret-1", "secret-2", "secret-3"]).leader.replica
    text = json.dumps(replica.status.report())
    assert "Site.key" in text
    assert "secret-" not in text
    for value in replica.integrity.divergence.newest.hashes.values():
        assert str(value) not in text
        assert f"{value:x}" not in text


def test_a_part_of_a_composite_is_compared():
    """Another part with the same field does not hide it."""
    assert "in Site.key:" in found(started("xyz", two_sites, b"one:" + VISIT))[0]


def test_a_member_that_restarts_before_its_first_snapshot_is_compared_again():
    """It has run `__init__` again."""
    cluster = started("xxx")
    cluster.nodes[3].kill()
    assert rollouts.restart(cluster, 3, "a", partial(Site, "z"))
    assert len(found(cluster)) == 3


def test_the_warning_outlives_snapshots_and_restarts():
    """Each member has saved its own value, so a corrected `__init__` alone changes nothing."""
    cluster = started("xyz")
    for each in cluster.nodes:
        deploy(cluster, each, Site, code="a")
    assert len(found(cluster)) == 3


def test_a_halt_names_the_field_that_differed_before():
    """The command that uses the field is not at fault."""
    cluster = started("xyz")
    result(cluster, Site.sign.encode())
    cluster.world.run(1.5)
    assert ["Site.key" in reason and "__init__" in reason for reason in halted(cluster).values()] == [True, True]


def test_a_halt_replaces_the_warning():
    """Its remedies are different ones."""
    cluster = started("xyz")
    result(cluster, Site.sign.encode())
    assert found(cluster) == []


def test_the_halt_of_a_single_node_mentions_init():
    """After a crash, it has replayed its log from a new value."""
    cluster = started("x", first_command=Site.sign.encode())
    rollouts.kill_all(cluster)
    rollouts.start(cluster, 1, "a", partial(Site, "z"))
    assert "__init__" in warnings(cluster, "apply")[0]


@pytest.mark.parametrize("is_rolling", [True, False])
def test_the_remedy_makes_the_members_equal(is_rolling):
    """Snapshots, a deploy with a migration, and a command end the warning, and keep the other fields."""
    cluster = started("xyz", rolling_deploys=is_rolling)
    take_snapshots(cluster)
    assert rollouts.roll(cluster, "b", Corrected) == 0
    assert found(cluster) == []
    result(cluster, Site.set_key.encode("x"))
    assert warnings(cluster, "") == []
    assert states(cluster) == {("x", 1)}


def test_the_remedy_keeps_the_value_of_a_single_node():
    """After the snapshot, even a crash and an edited `__init__` change nothing."""
    cluster = started("x", first_command=Site.sign.encode())
    take_snapshots(cluster)
    assert rollouts.restart(cluster, 1, "b", Site, kills=True)
    assert states(cluster) == {("x", 0)}


def test_equal_members_never_warn():
    """That holds through a crash, a restore, a new member, and a deploy that changes a value."""
    cluster = started("xxx")
    same = partial(Site, "x")
    assert rollouts.restart(cluster, 3, "a", same, kills=True)
    assert rollouts.restart(cluster, 2, "a", same)
    add_learner(cluster, 4, same, "a")
    for each in cluster.nodes:
        result(cluster, VISIT)
        assert found(cluster) == []
        assert rollouts.restart(cluster, each, "b", Corrected)
    assert found(cluster) == []


def test_a_field_outside_of_the_snapshots_may_differ():
    """A class with its own snapshots decides what its state is."""
    assert found(started("xyz", OwnSnapshots)) == []


def test_different_writes_are_not_blamed_on_the_initial_state():
    """They have their own report."""
    cluster = prices.started(1, 2, 3, result_checks="majority", digest_interval=0.5)
    prices.buy(cluster)
    assert warnings(cluster, "divergence")
    assert found(cluster) == []


def test_a_new_part_with_the_same_field_causes_no_warning():
    """Both parts add to one hash, so it differs while the members run different code."""
    cluster = started("xxx", two_sites, b"one:" + VISIT, rolling_deploys=False)
    three_sites = partial(CompositeStateMachine, dict.fromkeys(["one", "two", "three"], Site))
    for each in cluster.nodes:
        assert rollouts.restart(cluster, each, "b", three_sites)
        assert found(cluster) == []
        result(cluster, b"one:" + VISIT)
        assert found(cluster) == []


def test_the_error_of_check_determinism_names_the_field():
    """A note has it, so the text and the attributes of the error stay as they were."""
    with pytest.raises(NotDeterministic, match=r"the initial value of Site\.key differs"):
        check_determinism(lambda: Site(secrets.token_hex()), [VISIT], other_processes=False)
