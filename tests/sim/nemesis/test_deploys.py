"""The profile `deploys` shows a node that serves what new code has made of earlier commands."""

from octopii.replica.integrity.replay import ReplayCheck
from octopii.sim import Simulation, SimulationFailed
from octopii.sim.nemesis.plan import create_plan

SEEDS = 100
"""About a third of the harmful deploys show the bug, so one of these does, whatever the random schedule is."""


def harmful_deploys():
    """Yield runs with no other faults."""
    for seed in range(SEEDS):
        plan = create_plan(seed, "deploys", members=1, seconds=6)
        if faults := frozenset(fault.number for fault in plan.faults if fault.kind == "harmful deploy"):
            simulation = Simulation(seed=seed, profile="deploys", members=1, seconds=6, faults=faults)
            simulation.plan.settings["result_checks"] = "majority"  # a receipt would halt the node despite the bug
            yield simulation


def broken_rule(simulation):
    """Return the rule that a run violates; empty for none."""
    try:
        simulation.run()
    except SimulationFailed as failed:
        return failed.rule
    return ""


def test_a_node_that_confirms_any_replay_is_caught(monkeypatch):
    """The same run passes with the check."""
    with monkeypatch.context() as patch:
        patch.setattr(ReplayCheck, "_start", lambda self: self.publish())
        caught = next(filter(broken_rule, harmful_deploys()), None)
        assert caught is not None
        assert broken_rule(caught) == "acknowledged state"
    caught.run()
