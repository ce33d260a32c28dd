"""Known bugs of jobs, their workers and schedules."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from octopii.sim import Simulation
from tests.mutants.planting import Build, Mutant

Function = Callable[..., Any]


def with_jobs(**options: Any) -> Simulation:
    """Return a run whose programs only use jobs."""
    simulation = Simulation(**options)
    simulation.store_uses = ("jobs",)
    return simulation


def record_late_outcomes(right: Function) -> Function:
    """An outcome counts whichever attempt it is from."""

    def wrong(attempts: Any, outcome: Any) -> Any:
        job = attempts._index.jobs.get(outcome.job)
        if job is not None and job.state in ("running", "succeeded"):
            attempts._states.move(job, "running", worker=job.worker or next(iter(attempts._workers.records)))
            outcome = replace(outcome, attempt=job.attempts)
        return right(attempts, outcome)

    return wrong


def drop_jobs_of_dead_workers(right: Function) -> Function:
    """The jobs of a worker end with it."""

    def wrong(workers: Any, lease: int) -> None:
        for job in sorted(workers._index.by_worker[lease]):
            workers._states.delete(workers._index.jobs[job])
        right(workers, lease)

    return wrong


def strand_jobs(right: Function) -> Function:
    """A job whose reply was lost stays with its worker."""
    return lambda attempts, claim: right(
        attempts, replace(claim, running=[*claim.running, *sorted(attempts._index.by_worker.get(claim.worker, ()))])
    )


def give_running_jobs(right: Function) -> Function:
    """A worker gets a job whose thread it still has."""
    return lambda attempts, worker, wanted, _revoked, *rest: right(attempts, worker, wanted, [], *rest)


def wake_only_for_the_first(right: Function) -> Function:
    """A job wakes nobody if another one is queued, even one that the workers cannot take."""

    def wrong(states: Any, job: Any) -> None:
        states.index.tasks[job.task].record.is_drained = False
        right(states, job)

    return wrong


def forget_news(right: Function) -> Function:
    """A worker forgets the news that has arrived while its claim was in flight."""

    def wrong(claims: Any, claim: Any, claimed: Any) -> Any:
        refused = right(claims, claim, claimed)
        claims._may_find_jobs = False
        return refused

    return wrong


def take_every_tick(_right: Function) -> Function:
    """A tick counts although that of another worker has."""

    def wrong(schedules: Any, tick: Any, now: float, enqueue: Function) -> None:
        if tick.task in schedules.records and tick.scheduled_at <= now:
            job = enqueue(0) if tick.scheduled_at else 0
            schedules._put(replace(schedules.records[tick.task], next_at=tick.next_at, job=job))

    return wrong


def continue_ids(right: Function) -> Function:
    """A restored cluster goes on with the ids of its backup."""

    def wrong(store: Any) -> Any:
        last_id, table = store.jobs.last_id, right(store)
        table.last_id = last_id
        return table

    return wrong


def forget_running_jobs(right: Function) -> Function:
    """Only the rate limits a task."""
    return lambda task, key, _change: right(task, key, 0)


def announce_no_limited_task(right: Function) -> Function:
    """Workers do not hear that a limit lets another job start."""
    return lambda states, task: None if task.is_limited else right(states, task)


def never_merge(right: Function) -> Function:
    """A unique job that waits is not found."""

    def wrong(table: Any, command: Any, *others: Any) -> Any:
        if command.task in table.index.tasks and command.options is not None:
            table.index.tasks[command.task].unique.pop((command.options.key, command.arguments), None)
        return right(table, command, *others)

    return wrong


def hand_over_in_silence(right: Function) -> Function:
    """A worker does not notice that its waiting claim has got jobs, unless the reply arrives."""
    return lambda claims, work: right(claims, replace(work, handed=work.handed and 0))


def keep_sequence_number(right: Function) -> Function:
    """A worker uses the number of a waiting claim again after it has started the jobs, and so gets them twice."""

    def wrong(claims: Any) -> Any:
        claimed = right(claims)
        claims._sequence -= 1
        return claimed

    return wrong


def lose_places(right: Function) -> Function:
    """A job that returns from a worker goes to the end of the queue."""
    return lambda states, job: {**right(states, job), "at": states.monotonic}


def count_every_attempt(right: Function) -> Function:
    """A job that its worker gives back has used an attempt and no longer expires, although it has not begun."""
    return lambda attempts, jobs, _interrupted: right(attempts, jobs, None)


def count_no_attempt(right: Function) -> Function:
    """An attempt that was interrupted does not count, so its number is used again."""
    return lambda attempts, jobs, _interrupted: right(attempts, jobs, [])


def merge_after_the_start(right: Function) -> Function:
    """A unique job that runs still takes requests."""
    return lambda job: job.options if job.state == "running" and job.options.is_unique else right(job)


def forget_expiry(right: Function) -> Function:
    """A job starts although it has expired."""
    return lambda table, job, command, given: right(table, job, command, replace(given, expires=0.0))


def _mutant(name: str, target: str, build: Build, profile: str = "network") -> Mutant:
    return Mutant(name, 26, f"octopii.{target}", build, profile=profile, simulation=with_jobs)


ATTEMPTS = "jobs.attempts:Attempts."

JOB_MUTANTS = [
    _mutant("jobs: late outcome recorded", ATTEMPTS + "_record", record_late_outcomes),
    _mutant("jobs: lost with their worker", "jobs.workers:Workers.remove", drop_jobs_of_dead_workers),
    _mutant("jobs: stranded by a lost reply", ATTEMPTS + "claim", strand_jobs),
    _mutant("jobs: second attempt beside the first", ATTEMPTS + "_take", give_running_jobs),
    _mutant("jobs: arrival wakes nobody", "jobs.states:JobStates.add", wake_only_for_the_first),
    _mutant("jobs: news forgotten at a reply", "worker.claims:Claims.on_reply", forget_news),
    _mutant("jobs: handed over in silence", "worker.claims:Claims.on_work", hand_over_in_silence),
    _mutant("jobs: handed over twice", "worker.claims:Claims.take_handed", keep_sequence_number),
    _mutant("jobs: place lost on return", "jobs.states:JobStates.earlier_place", lose_places),
    _mutant("jobs: attempt used before it began", ATTEMPTS + "_give_back", count_every_attempt),
    _mutant("jobs: interrupted attempt not counted", ATTEMPTS + "_give_back", count_no_attempt),
    _mutant(
        "jobs: never due", "replica.cluster.maintenance:LeaderMaintenance.wake_jobs", lambda _: lambda *_, **__: None
    ),
    _mutant("jobs: started after its expiry", "jobs.table:JobTable._with_options", forget_expiry),
    _mutant("jobs: max_running exceeded", "jobs.task_jobs:TaskJobs.count_running", forget_running_jobs),
    _mutant("jobs: rate exceeded", "jobs.task_jobs:TaskJobs.count_start", lambda _: lambda *_: None),
    _mutant("jobs: freed room wakes nobody", "jobs.states:JobStates._announce", announce_no_limited_task),
    _mutant("jobs: unique job made twice", "jobs.table:JobTable.enqueue", never_merge),
    _mutant("jobs: merged after the start", "jobs.index:_pending_options", merge_after_the_start),
    _mutant("jobs: tick counted twice", "jobs.schedules:Schedules.tick", take_every_tick),
    _mutant("jobs: ids used again", "store.built_in:BuiltInState.change_jobs", continue_ids, "rebuilds"),
]
