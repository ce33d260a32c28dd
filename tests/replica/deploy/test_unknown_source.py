"""Nodes that cannot read the source of their state machine, as in a notebook."""

from tests.replica.deploy.rollouts import Shop, order, roll
from tests.replica.deploys import running, warnings


def without_source(members):
    cluster = running(*[Shop] * members, code="", rolling_deploys=True)
    order(cluster, 1)
    cluster.world.run(1.0)
    return cluster


def test_only_member_does_not_warn(caplog):
    without_source(1)
    assert "cannot read the source" not in caplog.text


def test_members_warn_until_their_program_has_a_name():
    cluster = without_source(3)
    assert ["cannot read the source" in each for each in warnings(cluster, "program")] == [True] * 3
    assert roll(cluster, "", Shop, program="shop-1") == 0
    assert warnings(cluster, "program") == []
