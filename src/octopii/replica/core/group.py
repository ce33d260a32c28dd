"""`Core`: the parts on which all groups of a replica build."""

from collections.abc import Callable, Iterator
from typing import Final

from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.deferred_appends import AppendScheduler
from octopii.replica.core.local_node import LocalNode
from octopii.replica.core.peer_health import PeerHealthTable
from octopii.replica.core.replicated_clock import ReplicatedClock
from octopii.replica.core.writer import ReadyWriter


class Core:
    """The way of an entry to the disk and the apply thread, the replicated time, and how the other members are."""

    def __init__(
        self,
        node: LocalNode,
        pipeline: ApplyPipeline,
        request_numbers: Iterator[int],
        *,
        on_snapshot_durable: Callable[[SnapshotManifest], None],
    ) -> None:
        self.node: Final = node
        self.pipeline: Final = pipeline
        self.request_numbers: Final = request_numbers
        """Numbers for requests to other nodes. All parts share them, so that a reply matches only one request."""
        self.append_scheduler: Final = AppendScheduler(node.raft)
        self.writer: Final = ReadyWriter(node, on_snapshot_durable=on_snapshot_durable)
        self.health: Final = PeerHealthTable(node)
        self.replicated_clock: Final = ReplicatedClock(node)
