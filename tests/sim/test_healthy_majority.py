"""The profiles in which a minority stays sick: what holds in them, and that each of their checks can fail."""

from itertools import product

import pytest
from msgspec.structs import replace

from octopii.replica.deploy.progress import DeployProgress, NotReady, Obstacle
from octopii.replica.health import monitor
from octopii.replica.status.readiness import Readiness
from octopii.sim import Simulation, SimulationFailed
from octopii.sim.healthy_majority import HealthyMajorityCheck
from octopii.sim.nemesis import sickness
from octopii.sim.nemesis.plan import Fault
from octopii.sim.nemesis.profiles import SICK_KINDS
from octopii.sim.world.node import SimulatedNode
from octopii.wire.peer_messages import HEALTHY, Diagnosis, Fitness, Resource
from tests.sim.specimens import Restocking, Stock
from tests.support.sampling import sample


@pytest.fixture
def simulate(monkeypatch):
    """Return a function that runs three voters with one sickness, and with few calls beside those of the checks."""

    def run(kind, role, *, profile="sick minority", uses=(), **arguments):
        monkeypatch.setattr(sickness, "LEADER_SHARE", float(role == "leader"))
        simulation = Simulation(profile=profile, members=3, **arguments)
        simulation.store_uses = uses
        faults = [Fault(number=9, round=0, at=3.0, kind=kind, lasts=19.0, pick=0.0, amount=0.3)]
        faults += [fault for fault in simulation.plan.faults if fault.kind == "rollout"]
        return simulation.replay(replace(simulation.plan, clients=1, pause=1.0, faults=faults)).run()

    return run


@pytest.fixture
def without_the_rule(monkeypatch):
    """No node ever finds that it is slow or sick."""
    monkeypatch.setattr(monitor, "diagnose", lambda symptoms: HEALTHY)


CASES = list(product(SICK_KINDS, ("leader", "follower"), ("sick minority", "sick rollouts")))


@pytest.mark.slow
@pytest.mark.parametrize("case", sample(CASES, CASES[0]), ids=", ".join)
def test_the_healthy_majority_serves(simulate, case):
    """Each sickness takes effect, and breaks no rule."""
    kind, role, profile = case
    assert simulate(kind, role, profile=profile).faults[kind] == 1


@pytest.mark.heavy
def test_client_that_is_refused_at_the_start_does_not_stay_at_a_follower():
    """In this run, that follower gets slow links."""
    assert Simulation(seed=302789264, profile="sick minority").run().faults["lasting slow links"] == 1


@pytest.mark.heavy
def test_slow_links_show_although_the_node_resets_its_longest_round_trip():
    """In this run, the node always does so before the check looks again."""
    assert Simulation(seed=42, profile="sick minority").run().faults["lasting slow links"] == 1


@pytest.mark.heavy
def test_leader_with_slow_links_gives_way_while_a_follower_s_disk_hangs():
    faults = Simulation(seed=599554897, profile="sick minority").run().faults
    assert (faults["hung disk"], faults["lasting slow links"]) == (1, 1)


@pytest.mark.heavy
def test_hold_for_a_standby_with_a_slow_disk_may_cover_half_of_the_timed_calls():
    assert Simulation(seed=215245316, profile="sick rollouts").run().faults["lasting slow disk"] == 1


BROKEN_RULES = {
    "lasting slow disk": "calls in time",
    "starvation": "calls in time",
    "lasting slow links": "calls in time",
    "lasting slow apply": "calls in time|calls succeed|ready nodes answer",
    "hung disk": "ready nodes answer",
    "stuck apply": "ready nodes answer",
}


@pytest.mark.slow
@pytest.mark.usefixtures("without_the_rule")
@pytest.mark.parametrize("kind", sample(BROKEN_RULES, "lasting slow disk"))
def test_a_sick_leader_that_stays_is_found(simulate, kind):
    """The same runs fail without the rule for sick nodes."""
    with pytest.raises(SimulationFailed, match=BROKEN_RULES[kind]):
        simulate(kind, "leader")


@pytest.mark.heavy
@pytest.mark.usefixtures("without_the_rule")
def test_the_class_of_a_user_is_not_judged_by_its_speed(simulate):
    """Its run passes although calls fail."""
    assert simulate("stuck apply", "leader", state_machine=Stock, workload=Restocking).faults["stuck apply"] == 1


@pytest.mark.heavy
@pytest.mark.usefixtures("without_the_rule")
@pytest.mark.parametrize("rule", ["calls succeed", "watches"])
def test_callers_that_stay_with_a_stuck_leader_are_found(simulate, monkeypatch, rule):
    """No node claims to be ready, so only the clients show it."""
    monkeypatch.setattr(Readiness, "missing", lambda self: ["it is modest"])
    if rule == "watches":
        monkeypatch.setattr(HealthyMajorityCheck, "finish", lambda self, users: None)
    with pytest.raises(SimulationFailed, match=f": {rule}: "):
        simulate("stuck apply", "leader", uses=["watches"])


@pytest.mark.heavy
def test_a_stuck_follower_that_is_ready_is_found(simulate, monkeypatch):
    """A client that knows only this node gets no answer."""
    monkeypatch.setattr(Readiness, "missing", lambda self: [])
    with pytest.raises(SimulationFailed, match="ready nodes answer"):
        simulate("stuck apply", "follower")


@pytest.mark.heavy
def test_leadership_that_keeps_moving_is_found(simulate, monkeypatch):
    """Each leader takes itself for slow."""
    slow = Diagnosis(Fitness.SLOW, Resource.DISK)
    monkeypatch.setattr(monitor, "RECOVERY_ELECTIONS", 0)
    monkeypatch.setattr(monitor.WaitMeter, "is_idle", False)
    monkeypatch.setattr(
        monitor.HealthMonitor, "_diagnose", lambda self: slow if self._node.leadership.is_leader else HEALTHY
    )
    with pytest.raises(SimulationFailed, match="no needless election"):
        simulate("stuck snapshot", "follower")


@pytest.mark.heavy
def test_a_rollout_that_waits_without_a_reason_is_found(simulate, monkeypatch):
    """No standby ever says that it has loaded the state."""
    missing = NotReady(Obstacle.STATE_NOT_LOADED, "new", "old", frozenset())
    monkeypatch.setattr(DeployProgress, "missing", lambda self, reports: missing)
    with pytest.raises(SimulationFailed, match="rollouts go on"):
        simulate("lasting slow links", "follower", profile="sick rollouts")


@pytest.mark.heavy
def test_a_fault_without_an_effect_is_found(simulate, monkeypatch):
    """A run must not pass because the disk has never hung."""
    monkeypatch.setattr(SimulatedNode, "stall_disk", lambda self, stalled: None)
    with pytest.raises(SimulationFailed, match="faults take effect"):
        simulate("hung disk", "follower")
