"""How far a deploy is, for operators and for the gate of a rolling restart.

Readiness holds a rollout back. A standby becomes ready when its program has loaded the state, no switch to it is due,
and the next restart leaves an active voter. So the member that completes the majority is first ready after the switch,
and the last member with the old program is not stopped before it. A node that has been ready stays so for as long as it
can pass its callers on. A member that does not keep up counts for none of this.
"""

import enum
from collections.abc import Mapping

import msgspec

from octopii.base.advice import removal_advice
from octopii.program import ProgramName
from octopii.replica.core.group import Core
from octopii.replica.deploy.decision import majority_program
from octopii.replica.deploy.standby import Standby
from octopii.replica.deploy.switch import SwitchCoordinator
from octopii.replica.snapshot.snapshot_transfer import SnapshotSender
from octopii.wire.peer_messages import DeployStatus, Resource


class Obstacle(enum.Enum):
    """What keeps a standby from being ready."""

    CATCHING_UP = enum.auto()
    NO_ACTIVE_MEMBER = enum.auto()
    STATE_NOT_LOADED = enum.auto()
    SWITCH_DUE = enum.auto()
    LAST_ACTIVE_VOTER = enum.auto()
    SICK_MEMBER = enum.auto()


class NotReady(msgspec.Struct, frozen=True):
    """Why a standby with the program `own` is not ready. `str` puts it into words."""

    obstacle: Obstacle
    own: ProgramName
    active: ProgramName
    absent_voters: frozenset[int]
    sick_member: int = 0

    def __str__(self) -> str:
        match self.obstacle:
            case Obstacle.CATCHING_UP:
                return "it is catching up with the active program"
            case Obstacle.NO_ACTIVE_MEMBER:
                return f"it runs program {self.own}, and reaches no member with the active one, {self.active}"
            case Obstacle.STATE_NOT_LOADED:
                return f"its program {self.own} has not loaded the state yet"
            case Obstacle.SWITCH_DUE:
                return f"the cluster has not switched to its program {self.own} yet"
            case Obstacle.SICK_MEMBER:
                return (
                    f"the deploy needs node {self.sick_member} to keep up with the others; if that lasts, "
                    "see its status, and repair or restart it"
                )
            case Obstacle.LAST_ACTIVE_VOTER:
                remedy = f"restart the other standbys with program {self.own} first"
                if absent := min(self.absent_voters, default=0):
                    remedy = f"start node {absent}; {removal_advice(absent)}"
                return f"the next restart could stop the last voter with the active program {self.active}; {remedy}"


class DeployProgress:
    """Reads the state of a deploy. `reports` are those of this node and the connected members."""

    def __init__(self, core: Core, standby: Standby, switch: SwitchCoordinator, sender: SnapshotSender) -> None:
        self._node = core.node
        self._health = core.health
        self._standby = standby
        self._switch = switch
        self._sender = sender
        self._was_ready = False
        self._loaded_at = 0  # the last applied entry when this standby had loaded the state
        self.sick: set[int] = set()
        """The other members that are sick or stuck."""

    def step(self, reports: Mapping[int, DeployStatus]) -> None:
        """Note that this standby is ready, so that the restart of the next node does not end that."""
        node = self._node
        # A node that is still joining may complete the majority of its program once it votes.
        is_joining = node.config.members and not node.raft.is_voter
        # So may one that has not heard from all voters.
        voters = node.raft.conf_state.voters
        own = reports[node.config.node_id]
        if own.has_loaded and not self._loaded_at:
            self._loaded_at = self._standby.index
        may_be_majority = 2 * sum(reports.get(voter, own).program == own.program for voter in voters) > len(voters)
        if node.leadership.leader and not (is_joining or may_be_majority) and self.missing(reports) is None:
            self._was_ready = True

    def missing(self, reports: Mapping[int, DeployStatus]) -> NotReady | None:
        """Why a standby is not ready; None if it is."""
        node = self._node
        own = reports[node.config.node_id]
        active = self._standby.standing.active.name
        voters = frozenset(node.raft.conf_state.voters)
        serving = {member for member, each in reports.items() if each.program == active and not each.is_standby}
        needed = 2 if len(voters) > 2 else 1  # a cluster of two has no voter to spare
        awaited: set[int] = set()

        if active in ("", own.program):
            obstacle = Obstacle.CATCHING_UP
        elif not serving:
            obstacle = Obstacle.NO_ACTIVE_MEMBER
        elif serving <= self.sick and not any(map(self._keeps_up, serving)):
            obstacle = Obstacle.SICK_MEMBER
            awaited = serving
        elif self._was_ready or self._standby.has_served:
            return None
        elif not own.has_loaded:
            obstacle = Obstacle.STATE_NOT_LOADED
        elif majority_program(reports, voters) == own.program:
            healthy = {member: each for member, each in reports.items() if member not in self.sick}
            obstacle = Obstacle.SWITCH_DUE if majority_program(healthy, voters) else Obstacle.SICK_MEMBER
            awaited = self.sick - serving
        elif len(serving & voters) < needed:
            obstacle = Obstacle.LAST_ACTIVE_VOTER
        elif len(set(filter(self._keeps_up, serving & voters))) < needed:
            obstacle = Obstacle.SICK_MEMBER
            awaited = {each for each in serving & voters if not self._keeps_up(each)}
        else:
            return None

        absent = voters - node.connected - {node.config.node_id}
        program = ProgramName.parse(own.program)
        return NotReady(obstacle, program, self._standby.active_name, absent, min(awaited, default=0))

    def _keeps_up(self, member: int) -> bool:
        """Whether an active member could serve alone until the switch."""
        health = self._health
        # A standby that has just started has not watched the others for long enough to know which is stuck.
        if health.applied_index(member) < self._loaded_at:
            return False
        # One sync covers any number of entries, so no backlog grows behind a slow disk.
        has_only_slow_disk = health.diagnosis(member).resource is Resource.DISK and not health.lags(member)
        return member not in self.sick or has_only_slow_disk

    def report(self, reports: Mapping[int, DeployStatus]) -> dict[str, object]:
        """The part "deploy" of the status."""
        active, own = self._standby.standing.active, reports[self._node.config.node_id]
        if not self._standby.is_on:
            state = "active" if active.name else "unnamed"
        elif own.program in (active.name, active.held_for, self._standby.standing.precopy.program):
            state = "preparing"
        else:
            state = "standby" if any(not each.is_standby for each in reports.values()) else "waiting"
        return {
            "program": own.program,
            "packages": own.versions,
            "state": state,
            "active_program": active.name or None,
            "active_since": active.since or None,
            "held_for": active.held_for or None,
            "precopy": self._report_precopy(reports),
        }

    def _report_precopy(self, reports: Mapping[int, DeployStatus]) -> dict[str, object] | None:
        precopy, phase = self._standby.standing.precopy, self._switch.phase
        if phase is None or precopy.term != self._node.raft.term:
            return None
        standbys = {member: each for member, each in reports.items() if each.program == precopy.program}
        transfers = filter(None, map(self._sender.find, standbys))
        followed = min((each.followed for each in standbys.values()), default=0)
        return {
            "program": precopy.program,
            "phase": phase.name.lower().replace("_", " "),
            "bytes_to_send": sum(each.manifest.size - each.confirmed for each in transfers),
            "entries_behind": max(0, self._standby.index - max(followed, precopy.began_at)),
        }
