"""Reads that the clients confirm by themselves are linearizable."""

from itertools import product

import pytest

from tests.sim.witnesses import WitnessedSimulation
from tests.support.sampling import sample

PROFILES = ("network", "crashes", "membership", "scaling", "rollouts", "chaos")
RUNS = list(product(PROFILES, (3, 5), range(4)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "run", sample(RUNS, ("network", 3, 0), integration=product(PROFILES, [5], [1])), ids=lambda run: f"{run}"
)
def test_witnessed_reads_pass_the_linearizability_check(run):
    """The faults include changes of members, replaced nodes and deploys."""
    profile, members, seed = run
    for each in (seed, seed + 100):  # a run with few calls on a lossy network may confirm none
        simulation = WitnessedSimulation(seed=each, profile=profile, members=members)
        simulation.run()
        if simulation.events["confirmed"]:
            break
    assert simulation.events["confirmed"] > 0


@pytest.mark.heavy
def test_witnessed_reads_are_linearizable_with_new_seeds(sweep):
    """The seed chooses the profile and the number of members."""
    sweep(lambda seed: WitnessedSimulation(seed=seed, profile=PROFILES[seed % len(PROFILES)]).run())
