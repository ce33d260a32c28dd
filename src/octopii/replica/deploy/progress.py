"""How far a deploy is, for operators and for the gate of a rolling restart.

Readiness holds a rollout back. A standby becomes ready when its program has loaded the state, no switch to it is due,
and the next restart leaves an active voter. So the member that completes the majority is first ready after the switch,
and the last member with the old program is not stopped before it. A node that has been ready stays so for as long as it
can pass its callers on.
"""

from collections.abc import Mapping

from octopii.base.advice import removal_advice
from octopii.replica.core.local_node import LocalNode
from octopii.replica.deploy.decision import majority_program
from octopii.replica.deploy.standby import Standby
from octopii.wire.peer_messages import DeployStatus


class DeployProgress:
    """Reads the state of a deploy. `reports` are those of this node and the connected members."""

    def __init__(self, node: LocalNode, standby: Standby) -> None:
        self._node, self._standby = node, standby
        self._was_ready = False

    def missing(self, reports: Mapping[int, DeployStatus]) -> str:
        """Why a standby is not ready; empty if it is."""
        node, active = self._node, self._standby.standing.active.name
        own, voters = reports[node.config.node_id].program, frozenset(node.raft.conf_state.voters)
        serving = {member for member, each in reports.items() if each.program == active and not each.is_standby}
        if active in ("", own):
            return "it is catching up with the active program"
        if not serving:
            return f"it runs program {own}, and reaches no member with the active one, {active}"
        if self._was_ready or self._standby.has_served:
            return ""
        if not reports[node.config.node_id].has_loaded:
            return f"its program {own} has not loaded the state yet"
        if majority_program(reports, voters) == own:
            return f"the cluster has not switched to its program {own} yet"
        if len(serving & voters) < (2 if len(voters) > 2 else 1):
            remedy = f"restart the other standbys with program {own} first"
            if absent := voters - node.connected - {node.config.node_id}:
                remedy = f"start node {min(absent)}; {removal_advice(min(absent))}"
            return f"the next restart could stop the last voter with the active program {active}; {remedy}"
        self._was_ready = True
        return ""

    def report(self, reports: Mapping[int, DeployStatus]) -> dict[str, object]:
        """The part "deploy" of the status."""
        active, own = self._standby.standing.active, reports[self._node.config.node_id]
        if not self._standby.is_on:
            state = "active" if active.name else "unnamed"
        elif own.program in (active.name, active.held_for):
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
        }
