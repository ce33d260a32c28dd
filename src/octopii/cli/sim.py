"""`octopii sim`: runs many seeds of the simulator in several processes and prints a summary, or repeats one seed.

Standard output gets the summary table and the report of failed seeds. Progress goes to standard error, if that is a
terminal.
"""

import itertools
import logging
import multiprocessing
import shlex
import signal
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from itertools import islice
from types import FrameType
from typing import Annotated

import msgspec
import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

from octopii.cli.common import JsonOption, duration_option, load_class, one_line_errors, print_json
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_INTERRUPTED
from octopii.cli.stop_requests import StopRequests
from octopii.cli.terminal import escape_controls
from octopii.errors import ConfigError
from octopii.machines import KvStateMachine
from octopii.sim.checks.linearizability import Outcome
from octopii.sim.failure_report import format_count
from octopii.sim.nemesis.plan import resolve_profile
from octopii.sim.nemesis.profiles import GROUPS, PROFILES
from octopii.sim.shrink import shrink
from octopii.sim.simulation import RunReport, Simulation, SimulationFailed
from octopii.sim.traffic.workload import Workload
from octopii.state_machine import StateMachine

MAX_REPORTS_SHOWN = 3
"""Maximum number of failed seeds to report in full; all are listed."""

MAX_SEEDS_LISTED = 10
"""Maximum number of undecided seeds to list; all are counted."""

TABLE_COLUMNS = 110
"""Width of the tables if standard output is not a terminal."""

PLANNED_OFTEN = 50
"""A kind of fault that was planned this often has to occur at least once; that takes about 100 seeds."""

SEEDS_AHEAD = 4
"""Seeds that are queued per process."""


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A seed and its settings, for a worker process."""

    state_machine: str
    upgrade: str
    workload: str
    seed: int
    profile: str
    members: int | None = None
    seconds: float | None = None
    faults: frozenset[int] | None = None

    def simulation(self) -> Simulation:
        """Create the simulation; raises `ConfigError`."""
        state_machine = (
            load_class(self.state_machine, option="--state-machine", base=StateMachine)
            if self.state_machine
            else KvStateMachine
        )
        upgrade = load_class(self.upgrade, option="--upgrade", base=StateMachine) if self.upgrade else None
        workload = load_class(self.workload, option="--workload", base=Workload) if self.workload else None
        return Simulation(
            state_machine,
            workload=workload,
            seed=self.seed,
            profile=self.profile,
            upgrade=upgrade,
            members=self.members,
            seconds=self.seconds,
            faults=self.faults,
        )

    def check(self) -> None:
        """Create one instance of each class; raises `ConfigError` if that fails."""
        for option, kind in (("--state-machine", StateMachine), ("--upgrade", StateMachine), ("--workload", Workload)):
            name = getattr(self, option.removeprefix("--").replace("-", "_"))
            if not name:
                continue
            made: type[object] = load_class(name, option=option, base=kind)
            try:
                made()
            except Exception as error:
                text = f"cannot create {name} of {option}: {made.__name__}() raised {type(error).__name__}: {error}"
                raise ConfigError(text, field=option.removeprefix("--")) from error
        self.simulation()


class Failure(msgspec.Struct, frozen=True):
    """A failed seed, as text."""

    seed: int
    profile: str
    headline: str
    command: str
    text: str


def run_job(job: Job) -> RunReport | Failure:
    """Run one seed, without the log output of the simulated nodes."""
    logging.disable(logging.CRITICAL)
    try:
        return job.simulation().run()
    except SimulationFailed as failure:
        return failure_as_text(failure)


def failure_as_text(failure: SimulationFailed) -> Failure:
    """Convert a failure to text."""
    report, plan = failure.report, failure.plan
    return Failure(plan.seed, plan.profile_name, report.headline, report.command, report.text)


class Summary:
    """Results of all seeds."""

    def __init__(self) -> None:
        self.outcomes: dict[str, list[RunReport]] = {}
        self.failures: list[Failure] = []
        self.faults: Counter[str] = Counter()
        self.planned: Counter[str] = Counter()
        self.steps: int = 0
        self.seeds_done: set[int] = set()
        self.began: float = time.monotonic()

    def add(self, result: RunReport | Failure) -> None:
        """Add the result of a seed."""
        self.seeds_done.add(result.seed)
        if isinstance(result, Failure):
            self.failures.append(result)
            return
        self.outcomes.setdefault(result.profile, []).append(result)
        self.faults.update(result.faults)
        self.planned.update(result.planned)
        self.steps += result.steps

    @property
    def missing(self) -> list[str]:
        """Kinds of faults that were planned often but never occurred, so that the sweep has not tested them."""
        return sorted(kind for kind, times in self.planned.items() if times >= PLANNED_OFTEN and not self.faults[kind])

    @property
    def steps_per_second(self) -> float:
        """Steps of all seeds per second of real time."""
        return self.steps / max(1e-9, time.monotonic() - self.began)

    def report(self) -> dict[str, object]:
        """Return the results as JSON values."""
        runs = [run for runs in self.outcomes.values() for run in runs]
        return {
            "seeds": len(self.seeds_done),
            "failures": [msgspec.structs.asdict(failure) for failure in self.failures],
            "undecided": [{"profile": run.profile, "seed": run.seed} for run in undecided(runs)],
            "steps": self.steps,
            "faults": dict(self.faults),
            "never_occurred": self.missing,
        }

    def print(self, console: Console) -> None:
        """Print the tables and the failures."""
        console.print(self._profiles())
        console.print(self._faults())
        for failure in self.failures[:MAX_REPORTS_SHOWN]:
            console.print(escape_controls(failure.text), markup=False, highlight=False, soft_wrap=True)
        unknown = undecided([run for runs in self.outcomes.values() for run in runs])
        if unknown:
            seeds = ", ".join(f"{run.profile} {run.seed}" for run in unknown[:MAX_SEEDS_LISTED])
            more = f" and {len(unknown) - MAX_SEEDS_LISTED:,} more" if len(unknown) > MAX_SEEDS_LISTED else ""
            console.print(
                f"{format_count(len(unknown), 'seed')} undecided, neither passed nor failed: the checker could not "
                f"decide whether the history is linearizable: {seeds}{more}",
                markup=False,
                highlight=False,
                soft_wrap=True,
            )
        if self.failures:
            console.print(f"{format_count(len(self.failures), 'seed')} failed:")
            for failure in self.failures:
                line = f"  {failure.headline.splitlines()[0]}\n    {failure.command}"
                console.print(escape_controls(line), markup=False, highlight=False, soft_wrap=True)
        for kind in self.missing:
            console.print(
                f"{kind!r} never occurred, although it was planned {self.planned[kind]} times", soft_wrap=True
            )

    def _profiles(self) -> Table:
        table = Table(title="Runs", title_justify="left")
        for heading in (
            "profile",
            "seeds",
            "failed",
            "simulated hours",
            "steps",
            "calls",
            "undecided",
            "lost by design",
        ):
            table.add_column(heading, justify="left" if heading == "profile" else "right")
        failed = Counter(failure.profile for failure in self.failures)
        for name in PROFILES:
            runs = self.outcomes.get(name, [])
            if runs or failed[name]:
                table.add_row(name, *_row(runs, failed[name]))
        every = [run for runs in self.outcomes.values() for run in runs]
        table.add_section()
        table.add_row("all", *_row(every, len(self.failures)))
        table.caption = f"{self.steps_per_second:,.0f} steps/s"
        return table

    def _faults(self) -> Table:
        table = Table(title="Faults", title_justify="left")
        table.add_column("kind")
        table.add_column("times", justify="right")
        for kind in sorted(self.planned.keys() | self.faults.keys(), key=lambda kind: (-self.faults[kind], kind)):
            table.add_row(kind, f"{self.faults[kind]:,}")
        return table


def undecided(runs: list[RunReport]) -> list[RunReport]:
    """Return the runs that the linearizability checker could not decide, or that have no model to check against."""
    return [run for run in runs if run.expected_loss is None and run.verdict != Outcome.LINEARIZABLE.value]


def _row(runs: list[RunReport], failed: int) -> list[str]:
    return [
        f"{len(runs) + failed:,}",
        f"{failed:,}",
        f"{sum(run.seconds for run in runs) / 3600:,.2f}",
        f"{sum(run.steps for run in runs):,}",
        f"{sum(run.calls for run in runs):,}",
        f"{len(undecided(runs)):,}",
        f"{sum(run.expected_loss is not None for run in runs):,}",
    ]


class Interruption:
    """Context manager in which the first Ctrl-C starts no more seeds but lets the running ones finish."""

    def __init__(self) -> None:
        self.requested: bool = False
        self._requests = StopRequests()
        self._before: object = None

    def __enter__(self) -> "Interruption":
        """Replace the handler of Ctrl-C."""
        self._before = signal.signal(signal.SIGINT, self._ask)
        return self

    def __exit__(self, *error: object) -> None:
        """Restore the handler of Ctrl-C."""
        signal.signal(signal.SIGINT, self._before)  # type: ignore[arg-type]

    def _ask(self, _number: int, _frame: FrameType | None) -> None:
        if self._requests.add_signal() and self.requested:
            raise KeyboardInterrupt
        self.requested = True

    def until(self, jobs: Iterator[Job]) -> Iterator[Job]:
        """Yield the jobs until Ctrl-C."""
        return itertools.takewhile(lambda _: not self.requested, jobs)


def _ignore_interrupts() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def run_all(jobs: Iterator[Job], count: int, processes: int, summary: Summary) -> None:
    """Run all jobs in `processes` processes."""
    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, disable=not console.is_terminal) as progress:
        bar = progress.add_task("seeds", total=count)

        def note(result: RunReport | Failure) -> None:
            summary.add(result)
            failed = f", {len(summary.failures)} failed" if summary.failures else ""
            progress.update(bar, advance=1, description=f"{summary.steps_per_second:,.0f} steps/s{failed}")

        if processes == 1:
            for job in jobs:
                note(run_job(job))
            return
        # A fresh interpreter for each process: a fork would copy locks that this process's threads may hold.
        context = multiprocessing.get_context("spawn")
        with ProcessPoolExecutor(processes, mp_context=context, initializer=_ignore_interrupts) as pool:
            pending: set[Future[RunReport | Failure]] = set()
            while True:
                room = SEEDS_AHEAD * processes - len(pending)
                pending |= {pool.submit(run_job, job) for job in islice(jobs, room)}
                if not pending:
                    return
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                for future in done:
                    note(future.result())


def sim(
    state_machine: Annotated[
        str, typer.Option(help="The state machine, package.module:Class; the key-value store if none.")
    ] = "",
    workload: Annotated[
        str, typer.Option(help="What the clients do, package.module:Class: a subclass of octopii.sim.Workload.")
    ] = "",
    upgrade: Annotated[
        str, typer.Option(help="The state machine's next version, package.module:Class, for profiles that upgrade.")
    ] = "",
    profile: Annotated[
        str, typer.Option(help=f"Faults to simulate: {', '.join([*PROFILES, *GROUPS])}. Groups alternate by seed.")
    ] = "chaos",
    seeds: Annotated[int, typer.Option(help="Number of seeds to run.", min=1)] = 100,
    first_seed: Annotated[int, typer.Option(help="First seed.", min=0)] = 0,
    jobs: Annotated[int, typer.Option(help="Number of processes.", min=1)] = 1,
    seed: Annotated[int | None, typer.Option(help="Run only this seed and report its result.")] = None,
    members: Annotated[int | None, typer.Option(help="Number of nodes; by default the seed chooses it.")] = None,
    seconds: Annotated[float | None, duration_option("Maximum simulated time with faults.", minimum=0)] = None,
    faults: Annotated[
        str, typer.Option(help="With --seed: only these faults, by number, as in 3,7,9; or none.", metavar="NUMBERS")
    ] = "",
    shrink_it: Annotated[bool, typer.Option("--shrink", help="Reduce the first failure to fewer faults.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Test a state machine in simulated clusters with faults.

    A seed determines the whole run, so a failure can be repeated. The exit code is 1 if a seed fails, or if a kind of
    fault was planned 50 times and never occurred. The output has the command that repeats each failure, and the command
    that continues with further seeds. Ctrl-C lets the running seeds finish and then prints the summary.
    """
    with one_line_errors():
        resolve_profile(profile, 0)
        numbers = fault_numbers(faults)
        if numbers is not None and seed is None:
            raise ConfigError("--faults needs --seed, because the numbers of faults differ between seeds")
        job = Job(
            state_machine=state_machine,
            workload=workload,
            upgrade=upgrade,
            seed=first_seed if seed is None else seed,
            profile=profile,
            members=members,
            seconds=seconds,
            faults=numbers,
        )
        job.check()  # report wrong classes before running anything
        summary = Summary()
        if seed is not None:
            run_all(iter([job]), 1, 1, summary)
        else:
            work = (msgspec.structs.replace(job, seed=number) for number in range(first_seed, first_seed + seeds))
            with Interruption() as interruption:
                run_all(interruption.until(work), seeds, jobs, summary)
        if shrink_it and summary.failures:
            summary.failures[0] = _shrunk(job, summary.failures[0])
        _print_summary(summary, continuation(job, summary, seeds, jobs) if seed is None else "", as_json=as_json)
        if summary.failures or summary.missing:
            raise typer.Exit(EXIT_FAILED)
        if seed is None and len(summary.seeds_done) < seeds:
            raise typer.Exit(EXIT_INTERRUPTED)


def _print_summary(summary: Summary, following: str, *, as_json: bool) -> None:
    """Print the result; `following` is the command that runs further seeds."""
    if as_json:
        print_json(summary.report() | {"continue": following})
        return
    console = Console(emoji=False)
    summary.print(console if console.is_terminal else Console(emoji=False, width=max(console.width, TABLE_COLUMNS)))
    if following:
        print(f"to continue: {following}")


def continuation(job: Job, summary: Summary, seeds: int, processes: int) -> str:
    """Return the command that runs the remaining seeds, or as many new ones if none remain."""
    following = next(number for number in itertools.count(job.seed) if number not in summary.seeds_done)
    left = job.seed + seeds - following or seeds
    words = ["octopii", "sim", "--profile", job.profile, "--first-seed", str(following), "--seeds", str(left)]
    for option in ("state_machine", "workload", "upgrade", "members", "seconds"):
        value = getattr(job, option)
        if value not in ("", None):
            words += [f"--{option.replace('_', '-')}", str(value)]
    if processes > 1:
        words += ["--jobs", str(processes)]
    return shlex.join(words)


def fault_numbers(text: str) -> frozenset[int] | None:
    """Parse --faults; raises `ConfigError`."""
    if not text:
        return None
    try:
        return frozenset(int(number) for number in text.split(",") if number.strip() not in ("", "none"))
    except ValueError:
        message = f"--faults has to be a list of numbers separated by commas, or none, not {text!r}"
        raise ConfigError(message, field="faults") from None


def _shrunk(job: Job, failure: Failure) -> Failure:
    """Reduce a failure to fewer faults, members and seconds."""
    job = msgspec.structs.replace(job, seed=failure.seed, profile=failure.profile)
    logging.disable(logging.CRITICAL)
    simulation = job.simulation()
    try:
        simulation.run()
    except SimulationFailed as found:
        return failure_as_text(shrink(simulation, found))
    return failure
