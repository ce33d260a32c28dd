"""Jobs and workers in simulated clusters."""

import itertools

import pytest

from octopii.jobs.messages import AddWorker, Claim, DeclaredTask, Enqueue, JobCommand, TaskLimits
from octopii.sim.simulation import Simulation, SimulationRun
from octopii.store.messages import FIRST_CLIENT_LEASE, encode
from octopii.version import CLUSTER_VERSION
from tests.replica.clusters import Cluster


def run_jobs(profile: str, seed: int) -> SimulationRun:
    """Run a cluster whose programs only use jobs, and return what has happened."""
    simulation = Simulation(seed=seed, profile=profile, members=3, seconds=12.0)
    run = SimulationRun(simulation.plan, simulation.workload(), simulation.factories, store_uses=("jobs",))
    try:
        run.run()
    finally:
        run.close()
    return run


def test_every_job_finishes_once() -> None:
    """Nodes crash and replies are lost, and the checks have something to look at."""
    counts = run_jobs("crashes", 6).jobs.counts
    assert counts["jobs"] + counts["limited jobs"] > 10
    assert counts["lost replies"]
    assert counts["limited jobs"] > 5
    assert counts["merged requests"]
    assert counts["handed jobs"]
    assert counts["stops"]


@pytest.mark.integration
def test_jobs_outlast_bad_links_and_dead_workers() -> None:
    """Some outcomes come too late."""
    runs = [run_jobs("network", seed).jobs.counts for seed in range(1, 7)]
    assert any(counts["workers"] > 2 for counts in runs)
    assert any(counts["late outcomes"] for counts in runs)


@pytest.mark.integration
def test_a_restored_cluster_goes_on_with_its_jobs() -> None:
    """The backup has them, and no id is used again."""
    assert any(run.injected["cluster restored"] for run in [run_jobs("rebuilds", seed) for seed in (100, 101, 103)])


@pytest.mark.integration
def test_a_unique_job_that_returns_before_it_has_begun_takes_requests_again() -> None:
    """In this run, the job returns from a worker while an equal request is on its way."""
    Simulation(seed=466, profile="removals").run()


@pytest.mark.slow
def test_a_rate_for_one_second_is_reached_and_never_exceeded() -> None:
    """The leader opens a full window when its period ends, and does not wait for its next tick."""
    cluster, starts, sequences = Cluster(1), list[float](), itertools.count(1)
    client, lease = cluster.client(), FIRST_CLIENT_LEASE + 1

    def apply(command: JobCommand) -> bytes:
        cluster.wait(call := client.propose(encode(command), min_version=CLUSTER_VERSION, for_store=True))
        return call.result[0]

    apply(AddWorker(lease, 600.0, "worker", [DeclaredTask("task", "", "", TaskLimits(rate=1, period=1.0))]))
    apply(Enqueue("task", "", b""))
    jobs = cluster.leader.applier.state.built_in.jobs
    for _ in range(11):
        cluster.world.run_until(lambda: not jobs.index.rate_timers, limit=2.0, what="the window is open")
        apply(Claim(lease, next(sequences), [], [], 1))  # gives the job back, and takes it again
        starts += [job.started_at for job in jobs.index.jobs.values()]
    periods = [later - earlier for earlier, later in itertools.pairwise(starts)]
    assert min(periods) >= 1.0
    assert sum(periods) / len(periods) < 1.03
