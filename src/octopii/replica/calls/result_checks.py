"""Keeps the cluster's `result_checks` at the strictest value among its voters.

The value is in the log, so a voter's choice also holds while that voter is down.
"""

from collections.abc import Callable
from typing import Final

from octopii.replica.core.local_node import LocalNode
from octopii.wire.entries import EntryItem, ResultChecks, SetResultChecks

_RISK_OF_RESYNC = (
    'has on_divergence="resync", so its result_checks is "majority". If all voters have that value, members with a '
    "changed package, file or variable can outvote the leader, and replace acknowledged results; set "
    'result_checks="receipts" to prevent that, or "majority" to accept it'
)


class ResultChecksCoordinator:
    """Collects the values of the voters. As leader, it logs the strictest."""

    def __init__(self, node: LocalNode, propose: Callable[[EntryItem], None]) -> None:
        self._node = node
        self._propose = propose
        name = node.config.result_checks
        if name is None and node.config.on_divergence == "resync":
            name = "majority"
            node.logger.warning(_RISK_OF_RESYNC)
        self.own: Final = ResultChecks[(name or "receipts").upper()]
        self.reported: Final = {node.config.node_id: self.own}
        """The values of this node and the connected ones."""
        self._next_proposal = node.clock.now

    def _find_strictest(self, *, if_absent: ResultChecks) -> ResultChecks:
        conf = self._node.raft.conf_state
        return max([self.reported.get(voter, if_absent) for voter in (*conf.voters, *conf.voters_outgoing)])

    def on_activating(self) -> None:
        """This leader is proposing cluster version 5, which begins with receipts."""
        wanted = self._find_strictest(if_absent=ResultChecks.MAJORITY)
        if wanted is not ResultChecks.RECEIPTS:
            self._propose(SetResultChecks(wanted))

    def review(self) -> None:
        """Propose a change. Call this on a leader that has applied cluster version 5 and an entry of its own term."""
        node = self._node
        logged = node.agreement.receipts.checks
        wanted = self._find_strictest(if_absent=logged)
        if wanted is not logged and node.clock.now >= self._next_proposal:
            self._next_proposal = node.clock.now + node.config.election_timeout
            node.logger.info('is setting result_checks to "%s"', wanted.name.lower())
            self._propose(SetResultChecks(wanted))
