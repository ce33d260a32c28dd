"""Checks replicated time against the true time, which only the simulator knows.

`monotonic`: while one node leads and accepts calls, its count follows its own clock to within `COUNT_TICKS`. A single
step adds at most two ticks: the rest of one, and the next. Over all leaders, the count is never faster than the fastest
clock, apart from `EARLY_ELECTIONS`. So nothing that lasts ends early or late.

`utc`: while a majority of the voters have the right time, the date does not run ahead of it. When all faults have
ended, the date is right, unless a majority had been ahead before.
"""

import msgspec

from octopii.raft import ConfState
from octopii.sim.world.node import START_WALL, SimulatedNode
from octopii.wire.entries import ReplicatedTime

COUNT_TICKS = 3
"""Ticks by which a leader's count may differ from its clock. It catches up with late ticks, but not with pauses."""

EARLY_ELECTIONS = 10
"""Election timeouts by which something may end early: a leader without a majority counts until it steps down."""

RIGHT_SECONDS = 1.0
"""Seconds by which a right wall clock may differ from the true time. In a run, drift adds up to that."""

FORGET_SECONDS = 10.0
"""Seconds after which nobody remembers a wrong wall clock. Messages may be late, and processes may be paused."""


class LeaderCount(msgspec.Struct):
    """What one leader has counted: `counted` at its own time `now`. Both began at the first pair."""

    leadership: tuple[int, int]
    """The incarnation of the node, and its term."""
    now: float
    counted: float
    first_now: float
    first_counted: float


class WrongTime(Exception):
    """Replicated time is wrong."""


class ClockCheck:
    """Watches the replicated time of one cluster. The methods raise `WrongTime`."""

    def __init__(self) -> None:
        self._wrong_until: dict[int, float] = {}  # by node: until when its wall clock counts as wrong
        self._counts: dict[int, LeaderCount] = {}
        self._at: float | None = None
        self._fastest = 0.0  # what the fastest clocks have counted until `_at`
        self._behind = float("inf")  # the least that a leader was ahead of `_fastest`
        self._ahead: float | None = None  # by how much the date may be ahead of the true time

    def on_step(self, node: SimulatedNode) -> None:
        """Note the node's wall clock. If it leads, check the time that it would write into an entry now."""
        now = node.world.now
        if abs(_ahead(node.wall, now)) > RIGHT_SECONDS:
            self._wrong_until[node.id] = now + FORGET_SECONDS
        replica = node.replica
        if not replica.leadership.is_leader or node.is_disconnected or node.applier.state.term != replica.raft.term:
            self._counts.pop(node.id, None)  # a new leader first applies what earlier ones have written
            return
        time = replica.core.replicated_clock.read()
        self._check_count(node, time.monotonic / 1e9)
        self._check_speed(node, time.monotonic / 1e9)
        self._check_date(node, time)

    def _check_count(self, node: SimulatedNode, counted: float) -> None:
        tick, now = node.config.tick_interval, node.replica.clock.now
        leadership = node.incarnation, node.replica.raft.term
        last = self._counts.get(node.id)
        if last is None or last.leadership != leadership:
            self._counts[node.id] = LeaderCount(leadership, now, counted, now, counted)
            return
        if counted - last.counted > 2 * tick + 1e-6:
            raise WrongTime(f"one step added {counted - last.counted:.3f} s, more than two ticks")
        if now - last.now > 1.5 * tick or node.replica.availability.write_refusal is not None:
            last.first_now, last.first_counted = now, counted  # such time need not count
        passed, its_count = now - last.first_now, counted - last.first_counted
        if abs(passed - its_count) > COUNT_TICKS * tick:
            raise WrongTime(f"the leader counted {its_count:.3f} s while {passed:.3f} s passed")
        last.now, last.counted = now, counted

    def _check_speed(self, node: SimulatedNode, counted: float) -> None:
        now = node.world.now
        rate = max(1.0, *(each.clock_rate for each in node.world.nodes.values()))
        self._fastest += (now - self._at) * rate if self._at is not None else 0.0
        self._at = now
        ahead = counted - self._fastest
        if ahead > self._behind + EARLY_ELECTIONS * node.config.election_timeout:
            raise WrongTime(f"the leaders counted {ahead - self._behind:.3f} s more than has passed")
        self._behind = min(self._behind, ahead)

    def _check_date(self, node: SimulatedNode, time: ReplicatedTime) -> None:
        ahead = _ahead(time.utc, node.world.now)
        if self._ahead is None or not self._has_right_majority(node.replica.raft.conf_state, node.world.now):
            self._ahead = max(self._ahead or 0.0, ahead)
        elif ahead > self._ahead + 2 * RIGHT_SECONDS:
            raise WrongTime(f"the date is {ahead:.3f} s ahead, although a majority of the clocks is right")
        else:
            self._ahead = max(0.0, min(self._ahead, ahead))

    def _has_right_majority(self, conf: ConfState, now: float) -> bool:
        halves = [half for half in (conf.voters, conf.voters_outgoing) if half]
        right = [sum(self._wrong_until.get(voter, 0.0) < now for voter in half) for half in halves]
        return all(2 * count > len(half) for count, half in zip(right, halves, strict=True))

    def check_settled(self, leader: SimulatedNode) -> None:
        """Check the date when all faults have ended, and the leader has had time to hear of the voters' clocks."""
        replica = leader.replica
        if replica.clock.now - replica.leadership.since < leader.config.election_timeout:
            return
        voters = replica.raft.conf_state.voters
        walls = sorted(leader.world.nodes[voter].wall for voter in voters)
        behind = (walls[(len(walls) - 1) // 2] - replica.core.replicated_clock.read().utc) / 1e9
        if behind > RIGHT_SECONDS:
            raise WrongTime(f"the date is {behind:.3f} s behind the voters' clocks without a fault")


def _ahead(utc: int, now: float) -> float:
    return (utc - START_WALL) / 1e9 - now
