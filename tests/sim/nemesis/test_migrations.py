"""A class with tables in the profile `migrations`: its deploys add scripts, under all faults of a rollout.

The members have to have the rows of the reference, which runs each script on a snapshot of the entry with the switch.
"""

import random
from unittest import mock

import pytest

from octopii.environment.scripts import Moment
from octopii.replica.apply.snapshots import SnapshotRunner
from octopii.replica.deploy.phases import Phase
from octopii.sim import Simulation, SimulationFailed
from octopii.sql.tables import schema
from octopii.sql.tables.database import Tables
from tests.replica.deploy.depots import depot
from tests.sql.tables.deliveries import Deliveries
from tests.sql.tables.depot import TABLES
from tests.sql.tables.new_scripts import BACKFILL, KINDS, REWRITE, numbered

RELEASES = 10
SEEDS = 20
SHORT = {"members": 3, "seconds": 6}


def simulate(seed, kinds=KINDS, **plan):
    """Run a seed, which also chooses the order of the scripts. Return its report."""
    scripts = numbered(random.Random(f"scripts {seed}").choices(kinds, k=RELEASES))
    releases = tuple(depot(number, (TABLES, *scripts[:number])) for number in range(RELEASES))
    simulation = Simulation(releases[0], workload=Deliveries, seed=seed, profile="migrations", **plan)
    simulation.factories = releases
    return simulation.run()


@pytest.mark.integration
def test_deploys_with_new_scripts_lose_nothing(caplog):
    """The runs pass all checks, up to the first with a hold after a pre-copy."""
    caplog.set_level("INFO", "octopii")
    assert any(simulate(seed, **SHORT) and Phase.CAUGHT_UP.value in caplog.text for seed in range(SEEDS))


@pytest.mark.heavy
def test_new_scripts_lose_nothing_with_new_seeds(sweep):
    """The same in whole runs."""
    sweep(simulate)


@pytest.mark.heavy
def test_a_run_finds_a_hold_that_rewrites_too_few_rows(monkeypatch):
    """All members that have pre-copied make the same mistake, and no result shows it."""
    run_due_scripts, run = Tables.run_due_scripts, schema._run

    def miss_a_row(writes, sql, *parameters):
        return run(writes, sql.replace("= id +", "= nullif(id, 1) +"), *parameters)

    def run_wrongly(tables):
        with mock.patch.object(schema, "_run", miss_a_row):
            run_due_scripts(tables)

    monkeypatch.setattr(Tables, "run_due_scripts", run_wrongly)
    with pytest.raises(SimulationFailed, match=r"the reference and node \d differ"):
        all(simulate(seed, [REWRITE], **SHORT) for seed in range(SEEDS))


@pytest.mark.heavy
def test_a_run_finds_a_backfill_with_the_time_of_the_snapshot(monkeypatch):
    """Members have different snapshots of the same state."""

    def of_snapshot(_runner, manifest, _attached):
        return Moment(manifest.time.utc / 1e9, manifest.index, follows_version_10=True)

    monkeypatch.setattr(SnapshotRunner, "_find_moment", of_snapshot)
    with pytest.raises(SimulationFailed, match="reference"):
        all(simulate(seed, [BACKFILL], **SHORT) for seed in range(SEEDS))
