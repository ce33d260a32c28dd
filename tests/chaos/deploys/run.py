"""One run with everything at once: deploys under kills, with a class, SQL, jobs and locks, and then restores.

Three nodes have a typed class beside SQL, a worker, locks and an archive. An operator deploys, goes back, aborts a
deploy, brings in a third program, and replaces all nodes at once.
"""

import asyncio
import contextlib
import random
import shutil
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

from octopii import Client, OctopiiError, sql
from octopii.replica.deploy.phases import Phase
from tests.chaos.clients import STAYING
from tests.chaos.cluster import complaints
from tests.chaos.deploys.checks import REFUSED, UNKNOWN, Outcome, State, contradictions, differences, read_state
from tests.chaos.deploys.customers import Customers
from tests.chaos.deploys.hosts import OCTOPII, Hosts, Release
from tests.chaos.deploys.rollouts import Operator, rounds
from tests.chaos.deploys.shop import CREATE_BALLAST, CREATE_TABLE
from tests.chaos.nemesis import RECOVERY_SECONDS
from tests.chaos.run import show_logs
from tests.chaos.store_clients import TTL, StoreClients
from tests.support.processes import WorkerProcess
from tests.support.waiting import eventually

MIN_ROUNDS = 2
"""Even the shortest run deploys and rolls back."""

ROUNDS_PER_EXPORT = 4
"""After one in this many rounds, the run notes a point in time to which it returns at the end."""

LARGE_ROUND = 2
"""From this round on, the database is large enough for a pre-copy."""

SHOWN_PROBLEMS = 20


@dataclass
class DeployReport:
    """The result of one run."""

    seed: int
    minutes: float
    title: str = "Deploys"
    events: Counter[str] = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        """Whether no problem was found."""
        return not self.problems

    def text(self) -> str:
        """Return the report as Markdown."""
        lines = [f"### {self.title}, {self.minutes:.1f} minutes, seed {self.seed}", ""]
        lines += [f"Problems: {len(self.problems)}.", *(f"- {each}" for each in self.problems[:SHOWN_PROBLEMS])]
        lines += ["", "| event | times |", "|---|---|"]
        return "\n".join(lines + [f"| {event} | {times:,} |" for event, times in sorted(self.events.items())])


@dataclass
class Point:
    """A log index between two rounds, the release that served there, and the outcomes that were known before it."""

    index: int
    release: Release
    outcomes: dict[str, Outcome]


async def deploys(*, minutes: float, seed: int, say: Callable[[str], None], keep: Path | None = None) -> DeployReport:
    """Run the scenario of this module."""
    return await run_scenario(Scenario, DeployReport(seed, minutes), say, keep)


async def run_scenario(
    create: Callable[..., Any], report: DeployReport, say: Callable[[str], None], keep: Path | None
) -> DeployReport:
    """Run a scenario, and always clean up. If a problem was found, all directories are copied to `keep`."""
    with tempfile.TemporaryDirectory(prefix="octopii-chaos-", ignore_cleanup_errors=True) as directory:
        async with contextlib.AsyncExitStack() as stack:
            scenario = create(Path(directory), report, stack, say)
            try:
                await scenario.run()
            except (AssertionError, OctopiiError) as error:  # a wait or a call has not ended in time
                report.problems.append(repr(error))
        for cluster in scenario.clusters:
            report.problems += complaints(cluster, scenario.expected_errors)
            if report.problems:
                show_logs(cluster, say)
        if report.problems and keep is not None:
            shutil.copytree(directory, keep / f"seed-{report.seed}-{report.title.lower()}", dirs_exist_ok=True)
    return report


class Scenario:
    """The steps of a run. `stack` ends its processes and clients."""

    expected_errors = ()
    """Texts of the errors that a node may log with a traceback."""

    def __init__(
        self, directory: Path, report: DeployReport, stack: contextlib.AsyncExitStack, say: Callable[[str], None]
    ) -> None:
        self._directory, self._report, self._stack, self._say = directory, report, stack, say
        self._archive = str(directory / "archive")
        self._points: list[Point] = []
        self.clusters: list[Path] = []
        """The directory of each cluster that was started."""

    async def run(self) -> None:
        """Deploy, compare the nodes, lose all of them, and restore."""
        (self._directory / "archive").mkdir(parents=True)
        hosts = await self._start("cluster", Release(), "--archive", self._archive)
        client = await self._stack.enter_async_context(Client(hosts.all_addresses, timeout=RECOVERY_SECONDS))
        outcomes = await self._deploy(hosts, client)
        if self._report.problems:
            return
        logs = "".join(hosts.log_path(node_id).read_text() for node_id in hosts.addresses)
        self._report.events["holds after a pre-copy"] = logs.count(Phase.CAUGHT_UP.value)
        self._report.events["pre-copies that a node has given up"] = logs.count("gives up the pre-copy")
        state = await read_state(client)
        self._report.events["programs that have served"] = len(list(groupby(order[2] for order in state.orders)))
        self._add("the cluster", contradictions(state, outcomes))
        await hosts.wait_for_archive(await client.read_index())
        for node_id, address in hosts.addresses.items():
            self._add(f"node {node_id}", differences(await _state_at(address), state))
        hosts.kill()
        for point in self._points:
            await self._restore_point(point, hosts.installed[1], state, outcomes)
        options = ("--archive", self._archive, "--restore", self._archive)
        restored = await self._start("cluster-restored", hosts.installed[1], *options)
        for address in restored.all_addresses:
            found = await _state_at(address)
            self._add("the restored cluster", differences(found, state) + contradictions(found, outcomes))
        self._report.events["restores of the newest state"] += 1

    def _add(self, where: str, problems: list[str]) -> None:
        self._report.problems += [f"{where}: {problem}" for problem in problems]

    async def _start(self, name: str, release: Release, *options: str, size: int = 3) -> Hosts:
        hosts = Hosts(self._directory / name, release, *options, size=size)
        self._stack.callback(hosts.kill)
        self.clusters.append(hosts.directory)
        await hosts.start_and_wait()
        return hosts

    async def _deploy(self, hosts: Hosts, client: Client) -> dict[str, Outcome]:
        """Play rounds while customers write and a worker runs. Returns the outcomes once all jobs have succeeded."""
        report, began = self._report, time.monotonic()
        async with sql.connect_async(client) as db:
            await db.execute(CREATE_TABLE)
        arguments = ("shop", "--cluster", ",".join(hosts.all_addresses), "--ttl", TTL)
        worker = WorkerProcess(arguments, hosts.directory / "worker.log", cwd=Release().install(hosts.directory))
        self._stack.callback(worker.close)
        worker.start()
        rng = random.Random(f"customers {report.seed}")
        store, customers = StoreClients(rng, lambda: hosts.all_addresses), Customers(hosts.all_addresses, rng)
        self._stack.push_async_callback(store.close)
        await store.start()
        customers.start()
        operator = Operator(hosts, report.events, self._say)
        try:
            await customers.wait_for_writes()
            for plan in rounds(random.Random(report.seed)):
                self._say(f"round {plan.number}: {plan}")
                if plan.number == LARGE_ROUND:
                    async with sql.connect_async(client) as db:
                        await db.execute(CREATE_BALLAST)
                if plan.is_quiet:
                    customers.may_write.clear()
                await operator.play(plan)
                report.events[f"rounds: {plan.kind}"] += 1
                if plan.kills_worker:
                    assert worker.end(signal.SIGKILL) == -signal.SIGKILL, f"the worker had ended: {worker.log}"
                    worker.start()
                    report.events["kills of the worker"] += 1
                ended = time.monotonic()
                last = await customers.wait_for_writes()
                self._say(f"all kinds of writes succeed after {time.monotonic() - ended:.1f} s; the last is: {last}")
                if plan.number % ROUNDS_PER_EXPORT == 1:
                    known = dict(customers.outcomes)
                    self._points.append(Point(await client.read_index(), operator.release, known))
                    await hosts.wait_for_archive(self._points[-1].index)
                if plan.number >= MIN_ROUNDS and time.monotonic() > began + report.minutes * 60:
                    break
        finally:
            await customers.stop()
            report.problems += customers.problems
        report.problems += await store.finish()

        async def have_succeeded() -> bool:
            return all(job.state == "succeeded" for job in await client.jobs.list())

        await eventually(have_succeeded, "all jobs have succeeded", RECOVERY_SECONDS)
        worker.close()
        report.minutes = (time.monotonic() - began) / 60
        report.events["grants of the lock"] = store.granted
        for outcome in customers.outcomes.values():
            report.events[f"writes: {outcome if outcome in (REFUSED, UNKNOWN) else 'acknowledged'}"] += 1
        return customers.outcomes

    async def _restore_point(self, point: Point, newest: Release, final: State, outcomes: dict[str, Outcome]) -> None:
        """Export an earlier state with the release of its time, and restore it with the newest release."""
        where, backup = f"the state at entry {point.index}", str(self._directory / f"{point.index}.backup")
        export = ["snapshot", "export", self._archive, backup, f"--until={point.index}", "--state-machine=shop:Shop"]
        home = point.release.install(self._directory)
        ran = await asyncio.to_thread(
            subprocess.run, [*OCTOPII, *export], cwd=home, capture_output=True, text=True, timeout=RECOVERY_SECONDS
        )
        if ran.returncode:
            self._add(where, [ran.stderr])
            return
        hosts = await self._start(f"cluster-{point.index}", newest, "--restore", backup, size=1)
        state = await _state_at(hosts.addresses[1])
        hosts.kill()
        self._add(where, contradictions(state, dict.fromkeys(outcomes, UNKNOWN) | point.outcomes))
        if state.orders != final.orders[: len(state.orders)] or not set(state.rows) <= set(final.rows):
            self._add(where, ["it has orders or rows that the final state does not continue"])
        self._report.events["restores of an earlier state"] += 1


@contextlib.asynccontextmanager
async def caught_up(address: str) -> AsyncIterator[Client]:
    """Yield a client that stays with one node, once that has applied all that is committed."""
    async with Client([address], limits=STAYING, timeout=RECOVERY_SECONDS) as client:
        index = await client.read_index()

        async def has_applied() -> bool:
            return (await client.node_status())["applied_index"] >= index

        await eventually(has_applied, f"{address} applies entry {index}", RECOVERY_SECONDS)
        yield client


async def _state_at(address: str) -> State:
    """Return the state that one node has itself."""
    async with caught_up(address) as client:
        return await read_state(client, "stale")
