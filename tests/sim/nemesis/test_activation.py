"""Rolling upgrades in the simulator activate cluster version 2 and `transactional=True`, under faults."""

import pytest

from octopii.machines import KvStateMachine
from octopii.sim import Simulation
from octopii.typed.transactional import is_active
from tests.sim.specimens import NextStock, Restocking, Stock


@pytest.mark.integration
def test_the_upgrade_of_the_default_state_machine_raises_the_cluster_version(caplog):
    """Its nodes begin as the previous release, so the activation follows their restarts."""
    caplog.set_level("INFO", "octopii.node")
    assert Simulation(KvStateMachine, seed=1, profile="upgrade").run().verdict == "linearizable"
    before, found, _ = caplog.text.partition("is activating cluster version 2")
    assert found
    assert "has replayed its log" in before


def test_the_keyword_takes_effect_at_the_same_command_in_every_replay():
    """The next version of the class has it."""
    seen = {}

    class Transactional(NextStock, transactional=True):
        def apply(self, command):
            if self.clock.context.cluster_id:
                seen.setdefault((self.clock.index, self.clock.context.position), set()).add(is_active(self))
            return super().apply(command)

    Simulation(Stock, workload=Restocking, upgrade=Transactional, seed=1, profile="upgrade").run()
    modes = [mode for _, (mode,) in sorted(seen.items())]
    assert modes == sorted(modes)
    assert set(modes) == {False, True}
