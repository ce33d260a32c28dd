"""Programs with locks, leases and transactions in simulated clusters."""

import random

import pytest

from octopii.client.api.kv import KeyValueStore
from octopii.errors import LockNotHeld
from octopii.machines import KvStateMachine
from octopii.sim.simulation import Simulation, SimulationRun
from octopii.sim.traffic.programs import Program, SimulatedLock
from octopii.store.messages import EndLeases, encode
from tests.replica.clusters import Cluster


def run_programs(profile: str, seed: int) -> SimulationRun:
    """Run a cluster, and return what has happened."""
    simulation = Simulation(KvStateMachine, seed=seed, profile=profile, members=3, seconds=12.0)
    run = SimulationRun(simulation.plan, simulation.workload(), simulation.factories, store_uses=("locks", "watches"))
    try:
        run.run()
    finally:
        run.close()
    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("profile", "seed"), [("calm", 1), ("crashes", 2), pytest.param("rebuilds", 3, marks=pytest.mark.integration)]
)
def test_programs_share_locks(profile: str, seed: int) -> None:
    """They get them one after the other, whatever fails, and nobody waits for ever."""
    assert run_programs(profile, seed).programs.granted > 5


def test_a_fence_stops_a_holder_that_does_not_know_of_its_loss() -> None:
    """Its lease has just ended, so only the cluster can refuse the write."""
    cluster = Cluster(1)
    program = Program(cluster.world, cluster.client(), random.Random(1))
    lock = SimulatedLock(program, "lock", "report", limit=1, ttl=60.0, timeout=None, holder="program")

    async def write_after_the_loss() -> None:
        keys, grant = KeyValueStore(program), await lock.acquire()
        await keys.put("report", "in time", fence=lock)
        await program._result_of(cluster.client().propose(encode(EndLeases([grant.lease.id])), for_store=True))
        assert not grant.lease.is_lost
        with pytest.raises(LockNotHeld):
            await keys.put("report", "too late", fence=lock)
        assert (await keys.get("report")).value == b"in time"

    program.run(write_after_the_loss())
    cluster.world.run_until(lambda: program.is_idle, what="the program has ended")


@pytest.mark.integration
def test_programs_give_up_and_try_again() -> None:
    """Attempts that are cancelled or time out block nobody."""
    assert any(run_programs("calm", seed).programs.given_up for seed in (2, 3))


@pytest.mark.slow
def test_programs_watch_what_others_change() -> None:
    """They get every change although connections break, and the checks have something to compare."""
    assert run_programs("network", 4).watchers.changes_seen > 50
