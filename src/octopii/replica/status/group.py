"""`StatusGroup`: the parts that tell operators, load balancers and the other members how this node is."""

from typing import Final

from octopii.replica.archiving.archiver import Archiver
from octopii.replica.calls.group import CallGroup
from octopii.replica.cluster.group import ClusterGroup
from octopii.replica.core.actions import Origin
from octopii.replica.core.group import Core
from octopii.replica.deploy.group import DeployGroup
from octopii.replica.integrity.group import IntegrityGroup
from octopii.replica.snapshot.group import SnapshotGroup
from octopii.replica.status.exchange import StatusExchange
from octopii.replica.status.limits import Limits
from octopii.replica.status.readiness import Readiness
from octopii.replica.status.report import StatusReporter
from octopii.replica.status.warnings import Warnings
from octopii.wire import peer_messages, requests


class StatusGroup:
    """Creates these parts. They read the other groups, and no group depends on them."""

    def __init__(
        self,
        core: Core,
        calls: CallGroup,
        snapshots: SnapshotGroup,
        cluster: ClusterGroup,
        integrity: IntegrityGroup,
        deploy: DeployGroup,
        archiver: Archiver,
    ) -> None:
        node = core.node
        self.exchange: Final = StatusExchange(node, core, calls, cluster, integrity, deploy)
        self.warnings: Final = Warnings(
            node, core, calls, snapshots, cluster, integrity, deploy, archiver, Limits(core, calls, snapshots)
        )
        self.readiness: Final = Readiness(
            node, core.health, core.pipeline, core.writer, cluster.catch_up, deploy, calls.shortage
        )
        self._reporter = StatusReporter(
            node,
            core,
            calls,
            snapshots,
            cluster,
            integrity,
            deploy,
            archiver,
            self.exchange,
            self.warnings,
            self.readiness,
        )

    def report(self) -> dict[str, object]:
        """The status of this node as JSON values."""
        return self._reporter.report()

    def reply(self, origin: Origin, request: requests.StatusRequest) -> None:
        """Reply to a request for the status."""
        self._reporter.reply(origin, request)

    def on_member_status(self, peer: int, status: peer_messages.MemberStatus) -> None:
        """Note how far a member is."""
        self.exchange.on_member_status(peer, status)
        self.readiness.on_member_status(peer, status)
