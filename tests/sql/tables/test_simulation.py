"""A class with tables in simulated clusters, beside SQL clients and under every kind of fault."""

from unittest import mock

import pytest

from octopii.sim import PROFILES, Simulation
from octopii.sim.checks.invariants import Checker
from tests.sql.tables.deliveries import Deliveries, check_jobs, contents_of
from tests.sql.tables.depot import Depot


def simulate(seed, profile="all", **plan):
    """Run a seed, and return its report. A workload cannot see jobs, so the comparison of the members checks them."""
    compare_states = Checker.compare_states

    def compare_with_jobs(checker, nodes):
        compare_states(checker, nodes)
        for node in nodes:
            check_jobs(contents_of(node.state_machine), node.applier)

    with mock.patch.object(Checker, "compare_states", compare_with_jobs):
        return Simulation(Depot, workload=Deliveries, seed=seed, profile=profile, **plan).run()


@pytest.mark.slow
def test_fields_rows_and_jobs_agree_under_faults():
    """All members have what the callers were told."""
    assert simulate(2, "chaos", members=3, seconds=4.0).faults


@pytest.mark.integration
def test_simulator_ignores_where_rows_lie_in_the_file():
    """Members that have restored a snapshot lack the free pages of the others."""
    assert simulate(20, "rollouts").faults


@pytest.mark.heavy
@pytest.mark.parametrize("profile", PROFILES)
def test_fields_rows_and_jobs_agree_in_every_profile(profile):
    """Among them are new clusters, new members and restarts from snapshots."""
    assert all(simulate(seed, profile).calls for seed in range(3))


@pytest.mark.heavy
def test_concurrent_queries_end_within_the_timeout_of_a_run_with_slow_disks():
    """The disks of this seed are so fast that a call has only 0.3 s."""
    assert simulate(215245314, "slow disk").calls > 0


@pytest.mark.heavy
def test_fields_rows_and_jobs_agree_with_new_seeds(sweep):
    """The seed chooses the profile."""
    sweep(simulate)
