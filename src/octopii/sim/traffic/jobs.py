"""Programs that enqueue, cancel and retry jobs, and workers that run them, time out, lose replies, stop and die.

The workers decide with the code of real ones when to claim, and which tick to send. What must hold:

    jobs        an acknowledged one is never lost, exists once, and finishes when the faults have ended
    attempts    each is given to one worker, and not while that still runs an earlier one
    results     only that of the newest attempt is recorded, and it never changes
    wake-ups    no worker with room sleeps beside a job that it could take or has got, unless the news is on its way
    ticks       each makes one job at most, and none before its date
    limits      no more jobs run at a time, or start in a period, than the limits of their task allow
    unique      no two equal unique jobs wait, and no request is merged into a job that had started
    dates       no job starts before its date, and none for the first time after it has expired
    order       no job without a date passes an earlier one of its task, key and priority, not even one that has
                returned from a worker, and an attempt that has not begun does not count
    job ids     none is used twice, also after the cluster was restored from a backup

The state of the cluster is the built-in state of the reference (`sim/checks/invariants.py`).
"""

import random
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final

import msgspec

from octopii.client.api.jobs import JobCalls
from octopii.client.api.leases import LeaseHandle
from octopii.client.api.worker_calls import WorkerCalls
from octopii.errors import LeaseEnded, OctopiiError
from octopii.jobs import messages
from octopii.jobs.messages import (
    FINISHED,
    ClaimedJob,
    EnqueueOptions,
    JobRecord,
    Outcome,
    ScheduleRecord,
    TaskLimits,
    Work,
)
from octopii.jobs.queries import run_query
from octopii.jobs.states import JobStates
from octopii.jobs.task_jobs import MAX_LOSSES, SUSPECT_LOSSES
from octopii.jobs.tasks import Task, TaskSchedule
from octopii.jobs.ticks import IntervalTicks
from octopii.sim.checks.invariants import Violation
from octopii.sim.traffic.programs import Program
from octopii.sim.world.client import SimulatedClient
from octopii.sim.world.node import World
from octopii.store.built_in import BuiltInState
from octopii.store.messages import FIRST_CLIENT_LEASE, encode
from octopii.wire.handshake import MINIMUM_TTL_ELECTIONS
from octopii.wire.requests import JobsReply, WaitForJobs
from octopii.worker.claims import Claims
from octopii.worker.scheduler import RETRY_SECONDS, next_tick

WORKER_TASKS: Final = (("mail", "report"), ("mail", "resize", "report"))
"""The tasks of each worker. "report" has the schedule."""

LIMITED: Final = "sync"
"""The task with limits, which all workers have. Its jobs have further options."""

LIMITS: Final = (TaskLimits(1), TaskLimits(1, per_key=True), TaskLimits(2, 3, 1.0), TaskLimits(1, 1, 1.0, per_key=True))
"""The seed chooses one."""

TICK_SECONDS = 1.0
PAUSE_SECONDS = 0.3
"""Mean time between two calls of the program that enqueues."""

WORKER_SECONDS = 8.0
"""Mean time after which a worker dies, or loses its lease and joins again."""

STOP_CHANCE = 0.15
"""The probability that a worker gets SIGTERM while a claim with jobs is on its way."""

STEP_SECONDS = 0.03
"""Time between two looks of a worker at its own state."""

KEEP_SECONDS = 86_400.0
"""Time for which finished jobs are kept, except for some that are there to expire."""

_decode: Final = msgspec.msgpack.decode

ProgramCode = Callable[[Program], Coroutine[Any, Any, None]]


class JobLedger:
    """What has happened to the jobs of the present cluster."""

    def __init__(self, limits: TaskLimits) -> None:
        self.limits: Final = limits
        self.requests: dict[bytes, EnqueueOptions] = {}
        """The options of the limited jobs that are not unique, by their arguments."""
        self._starts: dict[str, list[float]] = {}  # the monotonic times, by the key for which the limits count
        self._followed_at = 0.0  # the monotonic time of the last change
        self.built_in: BuiltInState | None = None
        self.jobs: dict[int, JobRecord] = {}
        self.may_expire: set[int] = set()
        self.in_order: set[int] = set()
        """The jobs that were due when they were made, and have had no reason to lose their place since."""
        self._newest = 0  # the highest id in any cluster so far
        self._seen: set[int] = set()
        self._origins: set[tuple[bytes, float]] = set()  # the arguments or the tick of each job
        self._attempts: set[tuple[int, int]] = set()

    def on_new_cluster(self, built_in: BuiltInState) -> None:
        """Go on from the first state of another cluster: none, or that of a backup."""
        if built_in.store.revision and (lost := self.jobs.keys() - built_in.jobs.index.jobs.keys() - self.may_expire):
            raise Violation("jobs", f"the backup lacks job {min(lost)}")
        self.built_in, self.jobs = built_in, dict(built_in.jobs.index.jobs)
        self._seen, self._origins, self._attempts = set(self.jobs), set(), set()
        self._starts, self.in_order, self._followed_at = {}, set(), 0.0

    def follow(self, built_in: BuiltInState) -> None:
        """Check what the reference has applied, which may be several entries.

        `self.jobs` has the records of the previous call until all checks are done, so that they can compare the two.
        """
        self.built_in = built_in
        jobs = built_in.jobs.index.jobs
        if jobs == self.jobs:
            return
        if lost := self.jobs.keys() - jobs.keys() - self.may_expire:
            raise Violation("jobs", f"job {min(lost)} is gone: {self.jobs[min(lost)]}")

        for job in sorted(jobs.values(), key=lambda each: each.id):
            old = self.jobs.get(job.id)
            if job.id not in self._seen:
                self._check_new(job, jobs)
            _check_result_and_headers(job, old)
            if _may_have_lost_its_place(job):
                self.in_order.discard(job.id)
            has_new_attempt = job.state == "running" and (old is None or old.attempts < job.attempts)
            if has_new_attempt:
                if job.task == LIMITED:
                    self._check_start(job, jobs, built_in.jobs.states)
                self._check_order(job, jobs)
        _check_unique(jobs)

        self.jobs = dict(jobs)
        self._followed_at = built_in.jobs.states.monotonic

    def _has_never_run(self, job: JobRecord) -> bool:
        """Whether the cluster can know that no worker has begun the job."""
        return job.id in self.in_order and not job.losses and (job.id, 1) not in self._attempts

    def has_started(self, job: JobRecord) -> bool:
        """Whether the job has used an attempt. A worker can still return a first attempt that it has not begun."""
        may_return = job.state == "running" and job.attempts == 1 and (job.id, 1) not in self._attempts
        return job.attempts > 0 and not may_return

    def _check_order(self, job: JobRecord, jobs: dict[int, JobRecord]) -> None:
        if job.attempts > 1 and self._has_never_run(job):
            raise Violation("order", f"{job} has used an attempt that has not begun")
        asked = self.requests.get(job.arguments)
        if job.losses >= SUSPECT_LOSSES or (asked is not None and asked.at):  # an outage moves a date's place forward
            return
        for other in (jobs[each] for each in sorted(self.in_order & self.jobs.keys() & jobs.keys()) if each < job.id):
            is_rival = (other.task, other.limit_key, other.priority) == (job.task, job.limit_key, job.priority)
            if is_rival and other.state == "queued" and other is self.jobs[other.id]:  # it has waited all the time
                raise Violation("order", f"{job} has started before {other}")

    def _check_start(self, job: JobRecord, jobs: dict[int, JobRecord], states: JobStates) -> None:
        limits, now = self.limits, states.monotonic
        key = job.limit_key if limits.per_key else ""
        running = [each for each in jobs.values() if each.task == LIMITED and each.state == "running"]
        if sum(not limits.per_key or each.limit_key == key for each in running) > limits.max_running:
            raise Violation("limits", f"{job} is one job too many for {limits}")
        starts = self._starts.setdefault(key, [])
        if 0 < limits.rate <= sum(start + limits.period > now for start in starts):
            raise Violation("limits", f"{job} starts too soon for {limits}, after {starts[-limits.rate :]}")
        starts.append(now if job.started_at == states.date else self._followed_at)  # the earliest time that is possible
        asked = self.requests.get(job.arguments)  # a retry by hand takes it out
        if asked is not None and (job.attempts == 1 or self._has_never_run(job)):
            due = asked.at or job.enqueued_at
            if job.started_at < due or (asked.expires and job.started_at >= due + asked.expires):
                raise Violation("dates", f"{job} has started against {asked}")

    def _check_new(self, job: JobRecord, jobs: dict[int, JobRecord]) -> None:
        if job.id <= self._newest:
            raise Violation("job ids", f"{job.id} is used after {self._newest}")
        if (job.arguments, job.scheduled_at) in self._origins or job.scheduled_at > job.enqueued_at:
            raise Violation("ticks" if job.scheduled_at else "jobs", f"{job} was made twice, or too early")
        self._newest = job.id
        self._seen.add(job.id)
        self.in_order.add(job.id)
        if not job.key and not _is_unique(job):  # a key is free again when its job has expired
            self._origins.add((job.arguments, job.scheduled_at))
        elif job.key and sum(each.key == job.key for each in jobs.values()) > 1:
            raise Violation("jobs", f"the idempotency key of {job} has another job")

    def on_acknowledged(self, job: int) -> None:
        """A client has got the id of its job."""
        if job not in self._seen and job not in self.may_expire:
            raise Violation("jobs", f"job {job} was acknowledged, but the cluster does not have it")

    def on_claimed(self, job: ClaimedJob, *, is_running: bool) -> None:
        """A worker has got a job, of which it may still run an attempt."""
        if is_running or (job.id, job.attempt) in self._attempts:
            raise Violation("attempts", f"attempt {job.attempt} of job {job.id} runs beside another one")
        self._attempts.add((job.id, job.attempt))

    def on_sleep(self, lease: int, seen: Work | None, running: set[int], *, is_waiting: bool) -> None:
        """A worker with room has no reason to claim. `seen` is the last result of its observed query."""
        if self.built_in is None or seen is None:
            return
        table = self.built_in.jobs
        work = run_query(table, messages.GetWork(lease))
        if work not in (seen, msgspec.structs.replace(seen, handed=0)):  # an ordinary claim resets that unannounced
            return
        if not is_waiting and (unknown := table.index.by_worker[lease] - running):
            raise Violation("wake-ups", f"job {min(unknown)} was given to a worker that does not know of it")
        tasks = {declared.name for declared in table.workers.records[lease].tasks}
        jobs = [job for job in table.index.jobs.values() if job.task in tasks and job.state in ("queued", "running")]
        if any(job.losses >= MAX_LOSSES for job in jobs):
            return  # the worker may be keeping itself free for a job that runs alone
        for job in jobs:
            is_free = job.state == "queued" and job.losses < SUSPECT_LOSSES and job.id not in running
            if is_free and table.index.tasks[job.task].has_room(job.limit_key):
                raise Violation("wake-ups", f"job {job.id} is queued, and nothing wakes a worker that has room")


def _check_result_and_headers(job: JobRecord, old: JobRecord | None) -> None:
    """Check a job against its previous record, if it has one."""
    if old is not None and old.state == "succeeded" and job != old:
        raise Violation("results", f"{old} has become {job}")
    if job.state == "succeeded":
        # A simulated worker returns the number of its attempt, so the result shows whose outcome was recorded.
        if job.result != encode(job.attempts):
            raise Violation("results", f"the result of attempt {_decode(job.result)} is recorded for {job}")
    elif old is not None and job.headers != old.headers:  # a job keeps its headers until it has succeeded
        raise Violation("headers", f"{old} has become {job}")


def _may_have_lost_its_place(job: JobRecord) -> bool:
    """Whether later jobs may start before this job without breaking the rule "order"."""
    if job.failures or job.postponements or job.state == "delayed":
        return True
    return job.losses >= SUSPECT_LOSSES  # a job that is suspected of killing its workers waits in a separate queue


def _check_unique(jobs: dict[int, JobRecord]) -> None:
    """Check that no two unique jobs with the same key and arguments wait for their first attempt."""
    waiting = Counter((job.limit_key, job.arguments) for job in jobs.values() if _is_mergeable(job))
    if max(waiting.values(), default=0) > 1:
        key_and_arguments, _ = waiting.most_common(1)[0]
        raise Violation("unique", f"several unique jobs wait with key and arguments {key_and_arguments!r}")


def _is_unique(job: JobRecord) -> bool:
    return job.task == LIMITED and isinstance(_decode(job.arguments), int)


def _is_mergeable(job: JobRecord) -> bool:
    return job.options is not None and job.options.is_unique and not job.attempts and job.state not in FINISHED


class SimulatedWorker:
    """A worker. Its programs share one client."""

    def __init__(self, owner: "JobPrograms", tasks: tuple[str, ...], client: SimulatedClient) -> None:
        self._owner = owner
        self._world = client.world
        self._tasks = tasks
        self._client = client
        self._rng = random.Random(owner.rng.random())
        self._concurrency = self._rng.choice((1, 2, 3))
        self._claims = Claims()
        self._running: dict[int, bool] = {}  # whether the outcome of each job still counts
        self._lease: LeaseHandle | None = None
        self._seen: Work | None = None
        self._rank = self._open_waits = 0
        self._programs: list[Program] = []

    def start(self) -> None:
        """Start the programs."""
        self._launch(self._serve)
        self._launch(self._send_ticks)

    def kill(self) -> None:
        """End without a word to the cluster."""
        for program in self._programs:
            program.kill()

    def _launch(self, code: ProgramCode) -> None:
        self._programs.append(program := Program(self._world, self._client, self._rng))
        program.run(code(program))

    async def _serve(self, program: Program) -> None:
        while not self._client.is_stranded:
            lease = LeaseHandle(
                program,
                self._owner.ttl,
                None,
                lease_id=FIRST_CLIENT_LEASE + self._rng.randrange(FIRST_CLIENT_LEASE),
                clock=lambda: self._world.now,
            )
            with suppress(OctopiiError):
                await self._join(program, lease)
                if (claimed := await self._claim_jobs(program, lease)) is not None:
                    await self._stop(program, lease, claimed)
                    break
                if self._rng.random() < 0.5:
                    break
            lease.release()
            self._owner.ledger.in_order -= self._running.keys()  # the worker cannot take them while their code goes on
            self._running = dict.fromkeys(self._running, False)
            await program.sleep(RETRY_SECONDS)
        self._world.at(0.0, partial(self._owner.replace, self, self._tasks))

    async def _join(self, program: Program, lease: LeaseHandle) -> None:
        lease.hold()
        schedule = self._owner.schedule.ticks.definition
        tasks = [messages.DeclaredTask(name, "default", schedule if name == "report" else "") for name in self._tasks]
        previous, ledger = 0 if self._lease is None else self._lease.id, self._owner.ledger
        tasks.append(messages.DeclaredTask(LIMITED, "default", "", ledger.limits))
        command = messages.AddWorker(lease.id, lease.ttl, self._client.name, tasks, previous, self._rank)
        self._rank = await WorkerCalls(program).register(command)
        self._owner.has_limited_task = True
        self._lease, self._seen = lease, None
        self._claims.on_lease(lease.id, [*self._tasks, LIMITED])
        self._launch(partial(self._observe, lease))

    async def _observe(self, lease: LeaseHandle, program: Program) -> None:
        news = WorkerCalls(program).observe_work(lease.id, lease.ttl)
        with suppress(OctopiiError):
            async with aclosing(news):
                async for work in news:
                    if work is None or lease is not self._lease:
                        break
                    self._seen = work
                    self._claims.on_work(work)
        lease.release()

    async def _claim_jobs(self, program: Program, lease: LeaseHandle) -> messages.Claimed | None:
        """Return when it is time for a fault; for SIGTERM, with the reply that is on its way. Raises `LeaseEnded`."""
        owner, rng = self._owner, self._rng
        ends_at = self._world.now + rng.expovariate(1 / WORKER_SECONDS)
        while self._world.now < ends_at or not owner.is_active:
            if not lease.is_renewed:
                raise lease.error
            room = self._concurrency - sum(self._running.values())
            if self._claims.handed_jobs_fit(room):
                for job in self._claims.take_handed().jobs:
                    owner.counts["handed jobs"] += 1
                    self._begin(job)
                continue
            if not self._claims.is_due(room):
                if room:
                    owner.ledger.on_sleep(lease.id, self._seen, set(self._running), is_waiting=self._open_waits > 0)
                if request := self._claims.maybe_wait(room, self._world.now, is_busy=bool(self._running)):
                    self._open_waits += 1
                    WorkerCalls(program).wait_for_jobs(request, partial(self._on_wait_ended, request))
                await program.sleep(STEP_SECONDS)
                continue
            timeout = rng.random() * 0.005 if owner.is_active and rng.random() < 0.15 else None  # loses the reply
            try:
                claimed = await self._claim(program, list(self._running), room, timeout)
            except LeaseEnded:
                raise
            except OctopiiError:
                owner.counts["lost replies"] += 1
                await program.sleep(STEP_SECONDS)
                continue
            if claimed.jobs and owner.is_active and rng.random() < STOP_CHANCE:
                return claimed
            for job in claimed.jobs:
                self._begin(job)
        return None

    async def _claim(self, program: Program, running: list[int], room: int, timeout: float | None) -> messages.Claimed:
        claim = self._claims.begin(running, room)
        claimed = await WorkerCalls(program).claim(claim, timeout)
        self._owner.counts["late outcomes"] += len(self._claims.on_reply(claim, claimed))
        self._running.update((job, False) for job in claimed.revoked if job in self._running)
        return claimed

    async def _stop(self, program: Program, lease: LeaseHandle, claimed: messages.Claimed) -> None:
        """Stop as after SIGTERM. Without a grace time, the worker does not wait for the jobs of its last claim."""
        if grace := self._rng.choice((0.0, 0.0, 0.2)):
            for job in claimed.jobs:
                self._begin(job)
            await program.sleep(grace)
        self._owner.counts["stops"] += 1
        self._running = dict.fromkeys(self._running, False)
        with suppress(OctopiiError):
            await self._claim(program, [], 0, None)
            await lease.end()

    def _on_wait_ended(self, request: WaitForJobs, reply: object) -> None:
        if isinstance(reply, JobsReply) and self._owner.is_active and self._rng.random() < 0.2:
            self._owner.counts["lost replies with jobs"] += 1
            reply = None
        self._open_waits -= 1
        self._claims.on_wait_ended(request, reply, self._world.now)

    def _begin(self, job: ClaimedJob) -> None:
        self._owner.ledger.on_claimed(job, is_running=job.id in self._running)
        self._running[job.id] = True
        self._claims.begun.add((job.id, job.attempt))
        seconds = self._rng.choice((0.0, 0.1, 0.5, 2.0)) * self._rng.random()
        if self._rng.random() < 0.2:  # its thread goes on after the timeout
            self._world.at(seconds / 4, partial(self._report, job, may_succeed=False))
        self._world.at(seconds, partial(self._end, job))

    def _end(self, job: ClaimedJob) -> None:
        self._claims.has_news |= not self._running[job.id]
        self._report(job, may_succeed=True)
        del self._running[job.id]

    def _report(self, job: ClaimedJob, *, may_succeed: bool) -> None:
        if not self._running[job.id]:
            return
        self._running[job.id], rng = False, self._rng
        if may_succeed and rng.random() < 0.8:
            seconds = rng.choice((0.5, KEEP_SECONDS, KEEP_SECONDS))
            if seconds < KEEP_SECONDS:
                self._owner.ledger.may_expire.add(job.id)
            outcome = Outcome(job.id, job.attempt, "succeeded", seconds, encode(job.attempt))
        elif may_succeed and job.has_controls and rng.random() < 0.4:
            is_crash = rng.random() < 0.5
            outcome = Outcome(job.id, job.attempt, "delayed", 0.2, is_postponed=not is_crash, is_crash=is_crash)
        elif job.failures < 2:
            outcome = Outcome(job.id, job.attempt, "delayed", rng.choice((0.0, 0.0, 0.3)), error="error")
        else:
            outcome = Outcome(job.id, job.attempt, "failed", KEEP_SECONDS, error="error")
        self._claims.outcomes.append(outcome)

    async def _send_ticks(self, program: Program) -> None:
        """Send ticks for a record that may be stale, by a clock that may be ahead."""
        calls, owner, date = WorkerCalls(program), self._owner, 0.0
        while owner.is_active:
            await program.sleep(self._rng.random() * TICK_SECONDS)
            with suppress(OctopiiError):
                record = await calls._read(messages.GetSchedule("report"), ScheduleRecord | None, None, "stale")
                if record is not None:
                    now = max(date, record.next_at) + self._rng.random() * 1.5 * TICK_SECONDS
                    date = await calls.tick(next_tick(owner.schedule, record, now))


class JobPrograms:
    """All of these programs of a run."""

    def __init__(self, world: World, new_client: Callable[[str], SimulatedClient], seed: int) -> None:
        self._world = world
        self._new_client = new_client
        self.rng: Final = random.Random(f"job programs {seed}")
        self.ttl: float = MINIMUM_TTL_ELECTIONS * max(node.config.election_timeout for node in world.nodes.values())
        report: Task[[], None] = Task(lambda: None, name="report", every=TICK_SECONDS, overlap=seed % 2 == 0)
        self.schedule: Final = TaskSchedule(report, IntervalTicks(TICK_SECONDS), 0, 0.0)
        self.ledger: Final = JobLedger(LIMITS[seed // 2 % len(LIMITS)])
        self.has_limited_task: bool = False
        self.is_active: bool = False
        self.counts: Final = Counter[str]()
        """How often each thing has happened."""
        self._workers: list[SimulatedWorker] = []
        self._caller: Program | None = None

    def begin(self) -> None:
        """Start the programs."""
        self.is_active = True
        self._start()

    def end(self) -> None:
        """Make no more jobs. The workers go on."""
        self.is_active = False

    @property
    def are_finished(self) -> bool:
        """Whether all jobs have finished, if there are programs."""
        caller = self._caller
        return caller is None or (caller.is_idle and all(job.state in FINISHED for job in self.ledger.jobs.values()))

    def on_applied(self, built_in: BuiltInState) -> None:
        """Check what the reference has applied. Jobs of the user's commands are not checked."""
        if self.counts["workers"]:
            self.ledger.follow(built_in)

    def on_new_cluster(self, built_in: BuiltInState) -> None:
        """The cluster was replaced, and its programs with it. `store` is its first state."""
        self.ledger.on_new_cluster(built_in)
        self.has_limited_task = False
        if self._caller is not None:
            self.close()
            self._start()

    def close(self) -> None:
        """End all programs."""
        workers, caller, self._workers, self._caller = self._workers, self._caller, [], None
        for each in (*workers, caller):
            if each is not None:
                each.kill()

    def replace(self, worker: SimulatedWorker, tasks: tuple[str, ...]) -> None:
        """Let a worker die, and start another one."""
        if worker in self._workers:
            self._workers.remove(worker)
            worker.kill()
            self._add_worker(tasks)

    def _start(self) -> None:
        for tasks in WORKER_TASKS:
            self._add_worker(tasks)
        self._caller = Program(self._world, self._new_client("enqueuer"), random.Random(self.rng.random()))
        self._caller.run(self._call(self._caller))

    def _add_worker(self, tasks: tuple[str, ...]) -> None:
        self.counts["workers"] += 1
        self._workers.append(SimulatedWorker(self, tasks, self._new_client(f"worker-{self.counts['workers']}")))
        self._workers[-1].start()

    async def _call(self, program: Program) -> None:
        rng, calls, last = program.rng, JobCalls(program), [0]
        while self.is_active:
            await program.sleep(rng.expovariate(1 / PAUSE_SECONDS))
            with suppress(OctopiiError):
                if rng.random() < 0.2:
                    running = [job.id for job in self.ledger.jobs.values() if job.state == "running"]
                    job = rng.choice(last[-3:] + running * 3)  # the outcome of a running one may come too late
                    self.ledger.in_order.discard(job)
                    await calls._command(messages.CancelJob(job), None)
                    if rng.random() < 0.7:
                        if job in self.ledger.jobs:
                            self.ledger.requests.pop(self.ledger.jobs[job].arguments, None)
                        await calls._command(messages.RetryJob(job), None)
                    continue
                if self.has_limited_task and rng.random() < 0.5:
                    last += await self._enqueue_limited(calls, rng)
                    continue
                key = rng.choice(("", "", "", f"key {rng.randrange(4)}"))
                task, arguments = "mail" if key else rng.choice(("mail", "resize")), encode(key or rng.random())
                command = messages.Enqueue(task, "default", arguments, rng.choice((0, 0, 0.5)), rng.randrange(2), key)
                command = msgspec.structs.replace(command, headers=encode({"call": str(len(last))}))
                last.append(_decode(await calls._command(command, None)))
                self.ledger.on_acknowledged(last[-1])
                self.counts["jobs"] += 1

    async def _enqueue_limited(self, calls: JobCalls, rng: random.Random) -> list[int]:
        """Enqueue two jobs of one key. The arguments of unique ones are a few whole numbers."""
        ledger, key = self.ledger, rng.choice(("", "a", "b", "c"))
        if is_unique := rng.random() < 0.5:
            arguments, options = [encode(rng.randrange(2)) for _ in range(2)], EnqueueOptions(key, is_unique=True)
        else:
            now = max((job.changed_at for job in ledger.jobs.values()), default=0.0)
            at, expires = rng.choice((0.0, now and now + 1.0)), rng.choice((0.0, 0.5))
            arguments, options = [encode(rng.random()) for _ in range(2)], EnqueueOptions(key, False, at, expires)
            ledger.requests |= dict.fromkeys(arguments, options)
        known = set(ledger.jobs)
        started = {job.id for job in ledger.jobs.values() if ledger.has_started(job)}
        command = messages.EnqueueMany(LIMITED, "default", arguments, options=options)
        jobs: list[int] = _decode(await calls._command(command, None))
        for job in jobs:
            ledger.on_acknowledged(job)
            if job in started:
                raise Violation("unique", f"a request was merged into job {job}, which had started before")
        self.counts["limited jobs"] += len(set(jobs) - known)
        self.counts["merged requests"] += is_unique and len(set(jobs) - known) < len(jobs)
        return jobs
