"""The profile `rollouts` reaches each kind of switch, and shows what a wrong one does."""

import pytest

from octopii.replica.deploy import switch
from octopii.replica.deploy.phases import Phase, find_phase
from octopii.sim import Simulation, SimulationFailed
from octopii.sim.simulation import SimulationRun
from tests.mutants.deploys import MUTANTS
from tests.mutants.planting import planted
from tests.sim.specimens import Restocking, Stock
from tests.support.sampling import sample

SEEDS = 100
"""The searches end at the first seed that fits. One in ten does, whatever the random schedule is."""


def short_runs():
    """Yield runs without the programs that use the store, which take half of the time."""
    for seed in range(SEEDS):
        simulation = Simulation(seed=seed, profile="rollouts", members=3, seconds=8)
        simulation.store_uses = ()
        yield simulation


@pytest.mark.integration
def test_runs_switch_after_a_hold_and_without_an_active_voter():
    """Some switches have a hold as their base, and others an entry that the members have reported."""
    kinds = set()
    for simulation in short_runs():
        run = SimulationRun(simulation.plan, simulation.workload(), simulation.factories)
        run.run()
        run.close()
        kinds |= {each.base == each.held_at for each in run.checker.reference.programs.switches.values()}
        if len(kinds) == 2:
            break
    assert kinds == {False, True}


@pytest.mark.integration
@pytest.mark.parametrize("phase", [Phase.CAUGHT_UP, Phase.UNNEEDED])
def test_runs_hold_with_and_without_a_precopy(monkeypatch, phase):
    """The seed decides whether the small state counts as a large one."""
    seen = []
    monkeypatch.setattr(switch, "find_phase", lambda facts: seen.append(find_phase(facts)) or seen[-1])
    assert any(simulation.run() and phase in seen for simulation in short_runs())


RULES = {
    "a standby runs foreign commands": {"acknowledged state", "state-machine safety"},
    "a standby answers": {"active program", "state-machine safety"},
    "no hold": {"acknowledged state", "exactly once"},  # the switch cancels a call that was acknowledged
    "a late member crosses the switch": {"state-machine safety"},
    "the base ignores a killed member": {"acknowledged state"},
}


@pytest.mark.parametrize("name", sample(RULES, integration=list(RULES)[:2]))
def test_the_checker_does_not_rely_on_the_gate(name):
    """The reference has the same bug as the nodes, and the run fails nevertheless."""
    (mutant,) = (each for each in MUTANTS if each.name == name)
    with planted(mutant), pytest.raises(SimulationFailed) as caught:
        all(simulation.run() for simulation in short_runs())
    assert caught.value.rule in RULES[name]


@pytest.mark.parametrize("seed", sample(range(40), integration=range(2)))
def test_a_typed_state_machine_is_deployed(seed):
    """Its members also compare the hashes and the digests of their fields."""
    assert Simulation(Stock, workload=Restocking, seed=seed, profile="rollouts").run().calls > 0
