"""How far a deploy is, for operators and for the gate of a rolling restart.

Readiness holds a rollout back. A standby becomes ready when its program has loaded the state, no switch to it is due,
and the next restart leaves an active voter. So the member that completes the majority is first ready after the switch,
and the last member with the old program is not stopped before it. A node that has been ready stays so for as long as it
can pass its callers on.
"""

from collections.abc import Mapping

from octopii.replica.core.local_node import LocalNode
from octopii.replica.deploy.decision import majority_program
from octopii.replica.deploy.standby import Standby
from octopii.wire.peer_messages import DeployStatus

UNNAMED_ELECTIONS = 10
"""Election timeouts after which a node warns that the log names no program. A new cluster needs less than one."""


class DeployProgress:
    """Reads the state of a deploy. `reports` are those of this node and the connected members."""

    def __init__(self, node: LocalNode, standby: Standby) -> None:
        self._node, self._standby = node, standby
        self._own = node.directory.local_program.name
        self._began = node.clock.now
        self._was_ready = False

    def missing(self, reports: Mapping[int, DeployStatus]) -> str:
        """Why a standby is not ready; empty if it is."""
        node, active = self._node, self._standby.standing.active.name
        voters = frozenset(node.raft.conf_state.voters)
        serving = {member for member, each in reports.items() if each.program == active and not each.is_standby}
        if active in ("", self._own):
            return "it is catching up with the active program"
        if not serving:
            return f"it runs program {self._own}, and reaches no member with the active one, {active}"
        if self._was_ready or self._standby.has_served:
            return ""
        if not reports[node.config.node_id].has_loaded:
            return f"its program {self._own} has not loaded the state yet"
        if majority_program(reports, voters) == self._own:
            return f"the cluster has not switched to its program {self._own} yet"
        if len(serving & voters) < (2 if len(voters) > 2 else 1):
            return (
                f"the next restart could stop the last voter with the active program {active}; start the missing "
                f"voters, and restart the other standbys with program {self._own} first"
            )
        self._was_ready = True
        return ""

    def unnamed_warning(self, reports: Mapping[int, DeployStatus]) -> str:
        """Why a restart with other code is not safe, although this node has `rolling_deploys`; empty if it is."""
        node = self._node
        if not node.config.rolling_deploys or node.config.program:
            return ""
        if not node.directory.local_program.is_exact:
            return (
                f"node {node.config.node_id} cannot read the source of its state machine, so the cluster will not "
                "notice a change of it: give each release its own name with --program (program= when embedded)"
            )
        is_late = node.clock.now > self._began + UNNAMED_ELECTIONS * node.config.election_timeout
        others = [
            f"node {member} runs {each.program}" if each.wants_name else f"node {member} has no rolling_deploys"
            for member, each in sorted(reports.items())
            if each.program not in ("", self._own)
        ]
        if self._standby.standing.active.name or not is_late or not others:
            return ""
        return (
            f"the log names no program yet, so a change of commands needs octopii deploy pause: node "
            f"{node.config.node_id} runs {self._own}, but {', '.join(others)}; start all members with the same one"
        )

    def report(self, reports: Mapping[int, DeployStatus]) -> dict[str, object]:
        """The part "deploy" of the status."""
        active = self._standby.standing.active
        if not self._standby.is_on:
            state = "active" if active.name else "unnamed"
        elif self._own in (active.name, active.held_for):
            state = "preparing"
        else:
            state = "standby" if any(not each.is_standby for each in reports.values()) else "waiting"
        return {
            "program": self._own,
            "state": state,
            "active_program": active.name or None,
            "active_since": active.since or None,
            "held_for": active.held_for or None,
        }
