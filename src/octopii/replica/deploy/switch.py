"""Carries out the leader's decisions about the active program, one at a time."""

from collections.abc import Callable, Mapping

from octopii.base.advice import removal_advice
from octopii.replica.cluster.group import ClusterGroup
from octopii.replica.core.group import Core
from octopii.replica.deploy.decision import Decision, Facts, GiveUp, HandOver, NoState, decide
from octopii.replica.deploy.naming import Naming
from octopii.replica.deploy.packages import ActivePackages
from octopii.replica.deploy.standby import Standby
from octopii.replica.snapshot.group import SnapshotGroup
from octopii.wire.entries import EntryItem, NameProgram, SetHold, SwitchProgram
from octopii.wire.peer_messages import DeployStatus

HOLD_SECONDS = 10.0
"""Seconds that standbys have to load the state once they have received it, apart from `HOLD_LOADS`."""

HOLD_LOADS = 3
"""They also get this many times as long as their slowest load so far has taken."""

PATIENCE_ELECTIONS = 4
"""Election timeouts for which a leader without the state waits for absent members, before it asks for an operator."""


class SwitchCoordinator:
    """The leader's part of a deploy."""

    def __init__(
        self,
        core: Core,
        snapshots: SnapshotGroup,
        cluster: ClusterGroup,
        standby: Standby,
        naming: Naming,
        packages: ActivePackages,
        propose: Callable[[EntryItem], None],
    ) -> None:
        self._node, self._snapshots, self._cluster, self._standby = core.node, snapshots, cluster, standby
        self._naming = naming
        self._packages = packages
        self._propose = propose
        self._situation: object = None  # the term and the active program at the last step
        self._waits_since = self._repeat_at = 0.0
        self._failed: set[tuple[int, bytes]] = set()  # the processes that have taken part in a failed switch
        self._has_vouched = False  # for a state that only this process has
        self.problem: str = ""
        """Why the deploy cannot go on, and what to do; empty if it can."""

    def on_leadership_change(self) -> None:
        """The next leader tries for itself."""
        self._failed, self.problem = set(), ""

    def step(self, reports: Mapping[int, DeployStatus], *, is_new: bool) -> None:
        """As leader, decide and act. `reports` are those that `Facts` asks for."""
        node, standby, now = self._node, self._standby, self._node.clock.now
        assert node.leadership.is_leader
        if standby.term != node.raft.term or node.raft.conf_state.voters_outgoing:
            return
        situation = node.raft.term, standby.standing.active
        if situation != self._situation:
            self._situation, self._waits_since, self._repeat_at = situation, now, now
        elif self._is_sending_state():
            self._waits_since = now
        if self._failed and not self._failed >= self._standby_processes(reports):
            self._failed = set()
        if now >= self._repeat_at:
            self._carry_out(decide(self._facts(reports, is_new=is_new)), reports)

    def _is_sending_state(self) -> bool:
        sender, recently = self._snapshots.sender, self._node.clock.now - self._node.config.election_timeout
        transfers = map(sender.find, sender.peers)
        return self._snapshots.snapshotter.is_running or any(each and each.heard > recently for each in transfers)

    def _standby_processes(self, reports: Mapping[int, DeployStatus]) -> set[tuple[int, bytes]]:
        processes = {peer: hello.incarnation for peer, hello in self._cluster.peers.hellos.items()}
        return {(member, processes.get(member, b"")) for member, each in reports.items() if each.is_standby}

    def _facts(self, reports: Mapping[int, DeployStatus], *, is_new: bool) -> Facts:
        node, standby, directory = self._node, self._standby, self._node.directory
        patience = HOLD_SECONDS + HOLD_LOADS * max(each.load_ms for each in reports.values()) / 1e3
        waited = node.clock.running_since(self._waits_since)
        newest, membership = directory.snapshots.newest, directory.membership.newest
        is_only_here = self._has_vouched and standby.standing.follows_missed
        is_saved = not is_only_here or (newest is not None and newest.index >= standby.standing.active.since)
        return Facts(
            leader=node.config.node_id,
            term=node.raft.term,
            active=standby.standing.active,
            voters=frozenset(node.raft.conf_state.voters),
            members=frozenset(directory.membership.members.by_id),
            reports=reports,
            applied=standby.index,
            is_new=is_new,
            excused=self._naming.excused,
            may_rename=self._naming.may_rename,
            is_at_end=standby.index == node.raft.last_index,
            members_changed_at=membership.index if membership is not None else 0,
            may_hold=not self._failed,
            may_release=is_saved or bool(self._snapshots.snapshotter.failure_reason),
            is_late=waited > patience,
            awaits_absent=waited <= PATIENCE_ELECTIONS * node.config.election_timeout,
        )

    def _carry_out(self, decision: Decision, reports: Mapping[int, DeployStatus]) -> None:
        active = self._standby.standing.active
        if isinstance(decision, GiveUp):
            self._failed = self._standby_processes(reports)
            remedy = f"restart the standbys with program {active.name}, or with a corrected one"
            self.problem = f"the switch to program {decision.program} has failed: {decision.reason}; {remedy}"
        elif isinstance(decision, NoState):
            self.problem = self._describe_lost_state()
        elif not self._failed or self._standby.is_on or not any(each.is_standby for each in reports.values()):
            self.problem = ""
        if isinstance(decision, HandOver):
            self._cluster.transfer.hand_over(decision.voters, "it does not have the state of the active program")
        elif isinstance(decision, NameProgram | SetHold | SwitchProgram):
            self._log(decision)
            self._repeat_at = self._node.clock.now + self._node.config.election_timeout
            if isinstance(decision, SwitchProgram):
                self._has_vouched = bool(decision.source)
            self._propose(decision)

    def _describe_lost_state(self) -> str:
        node, active = self._node, self._standby.standing.active.name
        text = (
            f"the cluster serves nobody: no voter has the state of the active program {active}, and no other program "
            "may apply its commands; start one voter with that program. "
        )
        text += self._packages.describe_difference()
        text += (
            "If a command halts that node, restart it with the --skip-entry that its message names (skip_entries when "
            "embedded). "
        )
        if absent := node.directory.membership.members.by_id.keys() - node.connected - {node.config.node_id}:
            text += f"But {removal_advice(min(absent))}. "
        return text + (
            "If you cannot run that program, start one voter with --accept-replay (accept_replay=True when embedded) "
            "to go on with what its code makes of the log, which can change acknowledged writes"
        )

    def _log(self, item: NameProgram | SetHold | SwitchProgram) -> None:
        if isinstance(item, NameProgram):
            text = f"is naming {item.program} as the active program"
        elif isinstance(item, SwitchProgram):
            text = f"is switching to program {item.program}, which inherits the state at entry {item.base}"
        elif item.program:
            text = f"is holding commands until the members with program {item.program} have loaded the state"
        else:
            text = "is ending the hold of commands"
        self._node.logger.info("%s", text, kind=text)
