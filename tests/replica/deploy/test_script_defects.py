"""A deploy stops before the switch if its scripts lose an index or break a view. Anywhere else, the log warns."""

import pytest

from octopii.version import SCRIPT_MOMENT_VERSION
from tests.replica.deploy.depots import DepotRollout, depot
from tests.replica.deploy.precopies import deployed
from tests.replica.deploy.rollouts import active
from tests.replica.deploys import halted
from tests.sql.tables.depot import TABLES

pytestmark = pytest.mark.integration

SEATS = TABLES + "; CREATE TABLE seat (name); CREATE UNIQUE INDEX one_name ON seat (name)"
COPY = "CREATE TABLE copy (name NOT NULL); DROP TABLE seat; ALTER TABLE copy RENAME TO seat"
LOSS = "schema[1] loses the index one_name of seat"


def rollout_of(first, second, third=(), **options):
    return DepotRollout(a=depot(0, first), b=depot(1, first + second), c=depot(2, first + second + third), **options)


def stopped(rollout):
    rollout.begin()
    rollout.run(2.0)
    return halted(rollout.cluster)


def test_loss_stops_the_deploy():
    rollout = rollout_of((SEATS,), (COPY,))
    assert LOSS in stopped(rollout)[2]
    assert active(rollout.cluster) == "a"


def test_further_script_lets_the_deploy_go_on():
    rollout = rollout_of((SEATS,), (COPY,), ("CREATE UNIQUE INDEX one_name ON seat (name)",))
    for node_id in stopped(rollout):
        rollout.start(node_id, "c")
    rollout.run(1.0)
    rollout.start(1, "c")
    rollout.run(3.0)
    assert active(rollout.cluster) == "c"


def test_loss_of_the_first_program_only_warns(caplog):
    """Its scripts may have run elsewhere, so they cannot be edited."""
    deployed(rollout_of((SEATS, COPY), ("CREATE TABLE other (a)",)))
    assert LOSS in caplog.text


def test_older_cluster_version_only_warns(caplog):
    """Release 1.8 has accepted such a deploy."""
    deployed(rollout_of((SEATS,), (COPY,), settings={"cluster_version": SCRIPT_MOMENT_VERSION - 1}))
    assert LOSS in caplog.text
