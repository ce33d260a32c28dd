"""Real nodes get another value of a variable at their restarts, and the program keeps its name.

Each round has a new cluster. Its followers change, a command shows that, and the leader is stopped or killed. Then the
operator follows a remedy. An answer may be replaced only with "receipts", if it has the leader's rate, and if that
leader was killed at its first differing answer. `tests/sim/undeclared` has more faults, and a narrower window.
"""

import asyncio
import contextlib
import itertools
import random
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from octopii import Client, NotApplied, OctopiiError, OutcomeUnknown
from tests.chaos.clients import CALL_SECONDS, STAYING
from tests.chaos.cluster import complaints
from tests.chaos.deploys.hosts import OCTOPII, Hosts
from tests.chaos.deploys.run import DeployReport
from tests.chaos.nemesis import RECOVERY_SECONDS
from tests.chaos.run import show_logs
from tests.sim.undeclared import ledger
from tests.sim.undeclared.ledger import Ledger, first_repriced
from tests.sim.undeclared.run import REMEDIES
from tests.support.waiting import eventually, until

FAULTS = ("kill at the answer", "stop at the answer", "kill after the halt")

PAUSE_SECONDS = 0.05
"""Average time between two calls at one node."""


class Environment(NamedTuple):
    """What a node is started with. The source is the same in all environments."""

    rate: int
    options: tuple[str, ...] = ()

    def install(self, directory):
        """Copy the source into a directory, and return it."""
        if not (directory / "ledger.py").exists():
            shutil.copy(ledger.__file__, directory)
        return directory

    def wrap(self, command):
        """Return a command that runs in this environment."""
        return ["env", f"LEDGER_RATE={self.rate}", *command, "--state-machine=ledger:Ledger", *self.options]


OLD = Environment(0)
CHANGED = Environment(1)


class ChangingHosts(Hosts):
    """`installed` has the environment of each node."""

    def command(self, node_id):
        return self.installed[node_id].wrap(super().command(node_id))


class Plan(NamedTuple):
    """The choices for one round."""

    result_checks: str
    fault: str
    remedy: str


async def undeclared_changes(*, minutes, seed, say, keep=None, first=None):
    """Play at least one round. If a problem was found, the directories of its round are copied to `keep`."""
    report = DeployReport(seed, minutes, "Undeclared changes")
    rng = random.Random(seed)
    began = time.monotonic()
    plans = list(itertools.starmap(Plan, itertools.product(("receipts", "verdicts"), FAULTS, REMEDIES)))
    rng.shuffle(plans)
    for plan in itertools.cycle([first, *plans] if first else plans):
        say(str(plan))
        with tempfile.TemporaryDirectory(prefix="octopii-chaos-", ignore_cleanup_errors=True) as directory:
            current = Round(Path(directory), plan, random.Random(rng.random()), report.events)
            try:
                await current.play()
            except (AssertionError, OctopiiError) as error:
                report.problems.append(f"{plan}: {error!r}")
            finally:
                current.hosts.kill()
            report.problems += complaints(current.hosts.directory)
            if report.problems:
                show_logs(current.hosts.directory, say)
            if report.problems and keep is not None:
                shutil.copytree(directory, keep / f"seed-{seed}-undeclared", dirs_exist_ok=True)
        report.minutes = (time.monotonic() - began) / 60
        if report.problems or report.minutes >= minutes:
            break
    return report


class Round:
    """One cluster, from its start to its restore."""

    def __init__(self, directory, plan, rng, events):
        self._directory = directory
        self._plan = plan
        self._rng = rng
        self._events = events
        self._archive = str(directory / "archive")
        self._numbers = itertools.count()
        self._answers = []
        self._is_priced = False
        self._is_calling = True
        self._has_priced_answer = asyncio.Event()
        self.hosts = ChangingHosts(directory / "cluster", OLD, "--archive", self._archive)
        (directory / "archive").mkdir()
        with (self.hosts.directory / "node.toml").open("a") as settings:
            print(f'\nresult_checks = "{plan.result_checks}"', file=settings)

    async def play(self):
        """Raises `AssertionError` for a replaced result, and if the cluster does not recover."""
        hosts = self.hosts
        hosts.start_stopped()
        await self._find_serving()
        callers = [asyncio.ensure_future(self._call(address)) for address in hosts.all_addresses]
        try:
            await self._change_and_strike()
            await self._repair()
        finally:
            self._is_calling = False
            await asyncio.gather(*callers)

        await self._restart(hosts.addresses, hosts.installed[1])
        assert len(await self._find_serving()) == 3, "a node halts after the remedy"
        await self._add_priced("before a clean change")
        present = hosts.installed[1]
        await self._restart(hosts.addresses, present._replace(rate=1 - present.rate))
        assert len(await self._find_serving()) == 3, "a node halts after a clean change"
        await self._add_priced("last")
        lines = await self._check_answers(1)
        await self._check_restores(lines)

    async def _add_priced(self, name):
        """Add a line that shows the rate, and wait until all nodes have its receipt."""
        async with Client(self.hosts.all_addresses, timeout=RECOVERY_SECONDS) as client:
            self._answers.append(await client.call(Ledger.add, name, True))
            await client.call(Ledger.add, "carries the receipt", False)
        for address in self.hosts.all_addresses:
            await _read_lines(address)

    async def _call(self, address):
        rng = random.Random(self._rng.random())
        async with Client([address], limits=STAYING, timeout=CALL_SECONDS) as client:
            while self._is_calling:
                with contextlib.suppress(NotApplied, OutcomeUnknown):
                    if rng.random() < 0.4:
                        line = await client.call(Ledger.last)
                    else:
                        line = await self._add(client)
                    if line is not None:
                        self._answers.append(line)
                    if line is not None and line.rates:
                        self._is_priced = False
                        self._has_priced_answer.set()
                await asyncio.sleep(rng.expovariate(1 / PAUSE_SECONDS))

    async def _add(self, client):
        """Add a line. A leader that is killed at its answer gets only one with a price.

        It may have saved the first in a snapshot. Then the second would be its first differing answer after the start.
        """
        is_priced = self._is_priced
        if self._plan.fault == "kill at the answer":
            self._is_priced = False
        try:
            return await client.call(Ledger.add, str(next(self._numbers)), is_priced)
        except (NotApplied, OutcomeUnknown):
            if is_priced and not self._is_priced:
                # A follower fails the call when it halts, but the leader has applied it. Its next answer shows that.
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._has_priced_answer.wait(), CALL_SECONDS)
            self._is_priced |= is_priced and not self._has_priced_answer.is_set()
            raise

    async def _change_and_strike(self):
        hosts = self.hosts
        fault = self._plan.fault
        async with Client(hosts.all_addresses) as client:
            leader = await hosts.leader(client)
        for follower in sorted(hosts.addresses.keys() - {leader}):
            await self._restart([follower], CHANGED, kills=self._rng.random() < 0.5)
            assert len(await self._find_serving()) == 3, "a node halts before any command differs"

        self._is_priced = True
        await asyncio.wait_for(self._has_priced_answer.wait(), RECOVERY_SECONDS)
        if fault == "kill after the halt":
            await eventually(self._has_halt, "a node halts", RECOVERY_SECONDS)
        await self._stop([leader], kills=fault != "stop at the answer")
        self._events[fault] += 1
        await asyncio.sleep(CALL_SECONDS)  # the followers elect a leader, and the priced calls end
        await self._restart([leader], self._rng.choice((OLD, CHANGED)))
        if not await self._find_serving():
            await self._restart([leader], OLD)

    async def _repair(self):
        hosts = self.hosts
        plan = self._plan
        serving = await self._find_serving()
        assert serving, "no node serves with the old environment"
        is_in_window = plan.result_checks == "receipts" and plan.fault == "kill at the answer"
        lines = await self._check_answers(serving[0], is_in_window=is_in_window)
        halted = sorted(hosts.addresses.keys() - serving)
        remedy = plan.remedy if len(halted) == 2 else "undo"
        self._events[remedy] += 1
        if remedy == "undo":
            wanted = Environment(int(lines[-1].rates[-1]))
        elif remedy == "finish":
            wanted = Environment(1, ("--program", "changed"))
        else:
            wanted = CHANGED
            await self._stop(hosts.addresses)
            self._answers.clear()
            await self._restart(halted, wanted, "--accept-replay")
            await self._wait_until_ready(halted)

        for group in (halted, serving):
            outdated = [node for node in group if hosts.installed[node] != wanted or node not in hosts.processes]
            await self._restart(outdated, wanted)
            for node_id in sorted(set(group) - set(await self._find_serving())):
                self._events["resyncs"] += 1
                await self._restart([node_id], wanted, "--accept-replay", "--on-divergence=resync")
                await self._wait_until_ready([node_id])

    async def _stop(self, node_ids, *, kills=False):
        stopping = {node_id: process for node_id, process in self.hosts.processes.items() if node_id in node_ids}
        for process in stopping.values():
            process.send_signal(signal.SIGKILL if kills else signal.SIGTERM)
        for node_id, process in stopping.items():
            await until(lambda each=process: each.poll() is not None, f"node {node_id} stops", RECOVERY_SECONDS)
            self.hosts.kill(node_id)

    async def _restart(self, node_ids, environment, *flags, kills=False):
        """Restart nodes. The flags count for this start only."""
        await self._stop(node_ids, kills=kills)
        for node_id in node_ids:
            self.hosts.installed[node_id] = environment._replace(options=environment.options + flags)
            self.hosts.start_node(node_id)
            self.hosts.installed[node_id] = environment

    async def _has_halt(self):
        return any(status["failure"] for status in (await self.hosts.statuses()).values())

    async def _find_serving(self):
        """Wait until each running node is ready or has halted, and return those that are ready."""
        statuses = {}

        async def are_decided():
            nonlocal statuses
            statuses = await self.hosts.statuses()
            return sum(bool(each["failure"]) or not each["not_ready"] for each in statuses.values()) == len(
                self.hosts.processes
            )

        await eventually(are_decided, "each node is ready or has halted", RECOVERY_SECONDS)
        return [node_id for node_id, status in statuses.items() if not status["failure"]]

    async def _wait_until_ready(self, node_ids):
        async def are_ready():
            return set(node_ids) <= set(await self._find_serving())

        await eventually(are_ready, f"nodes {node_ids} are ready", RECOVERY_SECONDS)

    async def _check_answers(self, node_id, *, is_in_window=False):
        """Compare the answers since the last check with the lines of a node, and return these."""
        answers = self._answers
        self._answers = []
        lines = await _read_lines(self.hosts.addresses[node_id])
        for answer in answers:
            self._events["answers"] += 1
            if repriced := first_repriced(answer, lines):
                is_first_of_leader = len(repriced.rates) == 1 and set(answer.rates) == {str(OLD.rate)}
                is_allowed = is_in_window and is_first_of_leader
                assert is_allowed, f"{answer} is replaced from {repriced} on"
                self._events["answers replaced in the window"] += 1
        self._answers.append(lines[-1])  # it stands for all that were just checked
        return lines

    async def _check_restores(self, lines):
        """The final environment restores these lines. The other one does too, or is refused."""
        hosts = self.hosts

        async def has_arrived():
            archives = [status["archive"] for status in (await hosts.statuses()).values()]
            return any((each["index"] or 0) >= lines[-1].entry and not each["snapshot_due"] for each in archives)

        await eventually(has_arrived, "the archive has the last line", RECOVERY_SECONDS)
        hosts.kill()
        for environment in (OLD, CHANGED):
            backup = str(self._directory / f"{environment.rate}.backup")
            export = environment.wrap([*OCTOPII, "snapshot", "export", self._archive, backup])
            ran = await asyncio.to_thread(
                subprocess.run, export, cwd=hosts.directory, capture_output=True, text=True, timeout=RECOVERY_SECONDS
            )
            if ran.returncode:
                assert environment.rate != hosts.installed[1].rate, ran.stderr
                assert "--accept-replay" in ran.stderr, ran.stderr
                self._events["refused restores"] += 1
                continue
            restored = ChangingHosts(
                self._directory / f"restored-{environment.rate}", environment, "--restore", backup, size=1
            )
            try:
                restored.start_stopped()
                assert await _read_lines(restored.addresses[1]) == lines, f"{environment} restores other lines"
            finally:
                restored.kill()
            self._events["restores"] += 1


async def _read_lines(address):
    async with Client([address], limits=STAYING, timeout=RECOVERY_SECONDS) as client:
        return await client.call(Ledger.listed)
