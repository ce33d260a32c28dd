"""An operator who deploys as docs/deploy.md says, and the kills that get in the way.

The operator knows only what the manual offers: the status, the log output, and the exit status of a node. The seed
determines the rounds; the moment at which a kill hits depends on the host.
"""

import asyncio
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from tests.chaos.deploys.hosts import Hosts, Release
from tests.chaos.nemesis import NotRecovered
from tests.support.waiting import until

ROLLOUT_SECONDS = 120.0
"""Seconds within which a rollout must end: a dozen restarts on a busy host."""

POLL_SECONDS, LOG_POLL_SECONDS = 0.1, 0.002
"""Seconds between two looks at the status, and at the log output. A hold lasts some tens of milliseconds."""

EXIT_CANNOT_LOAD = 2

KINDS = ("deploy", "rollback", "aborted deploy", "third program", "deploy of all at once")

MOMENTS = {
    "the loading": "is pre-copying the state",
    "the catching up": "is pre-copying the latest commands",
    "the hold": "is holding commands until",
    "the switch": "is switching to program",
    "the handover": "it does not have the state of the active program",
    "the release": "is ending the hold",
}
"""The leader's log output at the steps of a switch."""

VICTIMS = ("the leader", "a follower", "the followers", "all")

MIGRATION_ROUND = 6
"""From this round on, new releases have the migration. The cluster cannot go back behind it."""


@dataclass(frozen=True)
class Round:
    """One change of the program, and its kills."""

    number: int
    kind: str
    order: tuple[int, ...]  # in which the nodes are restarted
    killed: frozenset[int]  # these nodes get SIGKILL instead of SIGTERM
    moment: str  # a key of `MOMENTS`, or empty if no kill is aimed
    victims: str
    delay: float  # seconds from the moment to the kill
    returns_updated: bool  # whether the victims come back with the new release, as pods do
    kills_worker: bool
    is_quiet: bool  # whether the customers take a break, so that no command follows the snapshots

    def __str__(self) -> str:
        aimed = f", {self.victims} killed at {self.moment}" if self.moment else ""
        return f"{'quiet ' * self.is_quiet}{self.kind} of nodes {self.order}, SIGKILL for {sorted(self.killed)}{aimed}"


def rounds(rng: random.Random) -> Iterator[Round]:
    """Yield rounds without end: a deploy and a rollback with aimed kills, and then all kinds in random order."""
    deck, number = ["rollback", "deploy"], 0
    moments = rng.sample(["the hold", "the switch"], 2)
    while True:
        moments = moments or rng.sample([*MOMENTS, ""], len(MOMENTS) + 1)
        deck, number = deck or rng.sample(KINDS, len(KINDS)), number + 1
        yield Round(
            number=number,
            kind=deck.pop(),
            order=tuple(rng.sample((1, 2, 3), 3)),
            killed=frozenset(node_id for node_id in (1, 2, 3) if rng.random() < 0.4),
            moment=moments.pop(),
            victims=rng.choice(VICTIMS),
            delay=rng.choice((0.0, 0.0, 0.01, 0.05)) * rng.random(),
            returns_updated=rng.random() < 0.5,
            kills_worker=rng.random() < 0.25,
            is_quiet=number > 2 and rng.random() < 0.2,
        )


class Operator:
    """Carries out rounds. `events` counts the kills, and the advice that was followed.

    With `adds_scripts`, the releases of every second round have two more scripts.
    """

    def __init__(
        self, hosts: Hosts, events: Counter[str], say: Callable[[str], None], *, adds_scripts: bool = False
    ) -> None:
        self._hosts, self._events, self._say = hosts, events, say
        self._adds_scripts = adds_scripts
        self.release = self._previous = hosts.installed[1]
        """The release that all nodes shall run."""

    async def play(self, plan: Round) -> None:
        """Carry out a round, until all nodes serve with one release. Raises `NotRecovered`."""
        before, version = self.release, 1 + (plan.number >= MIGRATION_ROUND)
        scripts = plan.number + plan.number % 2 if self._adds_scripts else 0
        new, other = Release(2 * plan.number, version, scripts), Release(2 * plan.number + 1, version, scripts)
        killer = asyncio.ensure_future(self._kill_at_moment(plan))
        try:
            if plan.kind == "aborted deploy":
                await self._roll(new, plan, restarts=1 + plan.number % 2)
            elif plan.kind == "third program":
                await self._roll(other, plan, restarts=1)
                self.release = new
                await self._restart(plan.order[1:2], new, plan)
            elif plan.kind == "deploy of all at once":
                self.release = new
                await self._restart(plan.order, new, plan)
            await self._roll({"rollback": self._previous, "aborted deploy": before}.get(plan.kind, new), plan)
        finally:
            killer.cancel()
        if self.release != before:
            self._previous = before

    async def _roll(self, release: Release, plan: Round, restarts: int = -1) -> None:
        """Restart one node at a time with a release, until all serve with it or after this many restarts."""
        hosts, deadline = self._hosts, time.monotonic() + ROLLOUT_SECONDS
        self.release, statuses = release, {}
        while time.monotonic() < deadline:
            await asyncio.sleep(POLL_SECONDS)
            self._handle_exits()
            hosts.start_stopped()
            statuses = await hosts.statuses()
            if len(statuses) < 3 or len(hosts.processes) < 3 or await self._follow_advice(statuses, plan):
                continue
            if any(status["not_ready"] for status in statuses.values()):
                continue
            outdated = [node_id for node_id in plan.order if hosts.installed[node_id] != self.release]
            if restarts == 0 or (not outdated and all(map(_serves, statuses.values()))):
                return
            if outdated:
                await self._restart(outdated[:1], self.release, plan)
                restarts -= 1
        shown = {node: [each[key] for key in ("deploy", "not_ready", "warnings")] for node, each in statuses.items()}
        raise NotRecovered(f"{self.release} does not serve after {ROLLOUT_SECONDS:g} s, in: {plan}; {shown}")

    async def _restart(self, node_ids: Sequence[int], release: Release, plan: Round, *, may_kill: bool = True) -> None:
        hosts = self._hosts
        stopping = {node_id: hosts.processes[node_id] for node_id in node_ids if node_id in hosts.processes}
        for node_id, process in stopping.items():
            is_killed = may_kill and node_id in plan.killed
            self._events["restarts by SIGKILL" if is_killed else "restarts by SIGTERM"] += 1
            process.send_signal(signal.SIGKILL if is_killed else signal.SIGTERM)
        for node_id, process in stopping.items():
            await until(lambda each=process: each.poll() is not None, f"node {node_id} stops", ROLLOUT_SECONDS)
            if process.returncode not in (0, -signal.SIGKILL, -signal.SIGTERM):  # it may have had no handler yet
                raise NotRecovered(f"node {node_id} was stopped, and has the exit status {process.returncode}")
            hosts.servers.pop(node_id, None)
        hosts.installed |= dict.fromkeys(node_ids, release)

    # --- what the manual says -------------------------------------------------------------------------------------

    def _handle_exits(self) -> None:
        for node_id, process in list(self._hosts.processes.items()):
            if process.poll() is None:
                continue
            if process.returncode != EXIT_CANNOT_LOAD:
                raise NotRecovered(f"node {node_id} has ended by itself, with the exit status {process.returncode}")
            self.release = self._hosts.installed[node_id] = self._with_migration(node_id)
            self._hosts.kill(node_id)

    def _with_migration(self, node_id: int) -> Release:
        """Return the release for a node that cannot load the state: keep the migration, and revert only the logic."""
        version = max(release.snapshot_version for release in self._hosts.programs.values())
        scripts = max(release.scripts for release in self._hosts.programs.values())
        installed = self._hosts.installed[node_id]
        if installed.snapshot_version >= version and installed.scripts >= scripts:
            raise NotRecovered(f"node {node_id} cannot load a state that its release should read")
        self._note("advice: keep the migration")
        return self.release._replace(snapshot_version=version, scripts=scripts)

    async def _follow_advice(self, statuses: dict[int, dict[str, Any]], plan: Round) -> bool:
        """Act as "If a rollout stops" says. Returns whether there was anything to do."""
        hosts = self._hosts
        standbys = [node_id for node_id in plan.order if statuses[node_id]["deploy"]["state"] != "active"]
        for node_id, status in statuses.items():
            said, active = str([status["not_ready"], status["warnings"]]), status["deploy"]["active_program"]
            if "restore() raised" in said:  # it has started from a snapshot of its own that is older than the migration
                self.release = self._with_migration(node_id)
                await self._restart([node_id], self.release, plan)
                return True
            if "no voter has the state of the active program" in said:
                if hosts.programs[active] not in hosts.installed.values():
                    self._note("advice: start a voter with the old code")
                    await self._restart(plan.order[:1], hosts.programs[active], plan, may_kill=False)
                    return True
            elif "the next restart could stop the last voter" in said and hosts.installed[node_id] == self.release:
                if others := [each for each in standbys if hosts.installed[each] != self.release]:
                    self._note("advice: restart the other standby")
                    await self._restart(others[:1], self.release, plan)
                    return True
            elif "the switch to program" in said and "has failed" in said and standbys:
                self._note("advice: restart a standby after a failed switch")
                await self._restart(standbys[:1], self.release, plan, may_kill=False)
                return True
        return False

    def _note(self, event: str) -> None:
        self._events[event] += 1
        self._say(event)

    # --- aimed kills ----------------------------------------------------------------------------------------------

    async def _kill_at_moment(self, plan: Round) -> None:
        hosts = self._hosts
        if not plan.moment:
            return
        leader = await self._wait_for_line(MOMENTS[plan.moment])
        await asyncio.sleep(plan.delay)
        followers = [node_id for node_id in plan.order if node_id != leader]
        victims = dict(zip(VICTIMS, ([leader], followers[:1], followers, [leader, *followers])))[plan.victims]
        victims = [node_id for node_id in victims if node_id in hosts.processes]
        for node_id in victims:
            hosts.processes[node_id].kill()
        for node_id in victims:
            hosts.kill(node_id)
        if plan.returns_updated:
            hosts.installed |= dict.fromkeys(victims, self.release)
        self._note(f"kills at {plan.moment}")

    async def _wait_for_line(self, text: str) -> int:
        """Return the first node that logs a text from now on."""
        paths = {node_id: self._hosts.log_path(node_id) for node_id in self._hosts.addresses}
        starts = {node_id: path.stat().st_size for node_id, path in paths.items()}
        sizes = dict(starts)
        while True:
            await asyncio.sleep(LOG_POLL_SECONDS)
            for node_id, path in paths.items():
                if (size := path.stat().st_size) > sizes[node_id]:
                    sizes[node_id] = size
                    if text.encode() in path.read_bytes()[starts[node_id] :]:
                        return node_id


def _serves(status: dict[str, Any]) -> bool:
    return status["deploy"]["state"] == "active" and not status["deploy"]["held_for"]
