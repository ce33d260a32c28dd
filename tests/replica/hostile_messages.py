"""Sends hostile messages to a simulated cluster, and checks that they have changed nothing."""

import contextlib
from typing import Any

from octopii.raft import Message, MessageType
from octopii.wire import requests
from octopii.wire.frames import WireError
from octopii.wire.peers import NodeMessage
from tests.replica.clusters import Cluster, Node


def tell(target: Node, sender: int, message: NodeMessage) -> None:
    """Let a node receive a message. A violation of the protocol costs the connection, and nothing else."""

    def receive() -> None:
        with contextlib.suppress(WireError):
            target.replica.receive(sender, message)

    target.enter(receive)


STRANGER = 9


def of_raft(target: Node, sender: int, kind: MessageType, *, newer: int = 0, **fields: Any) -> Message:
    """Return a Raft message to `target`, in a term that is `newer` than its own."""
    fields = {"term": target.replica.raft.term + newer, **fields}
    return Message(type=kind, sender=sender, to=target.id, **fields)


def attacked_cluster() -> Cluster:
    """Return a running cluster whose nodes have a snapshot."""
    cluster = Cluster(2)
    cluster.write(cluster.client(), 5)
    cluster.commit_receipts()
    for node in cluster.nodes.values():
        cluster.reply(node, requests.ForceSnapshot(1))
    return cluster


def facts(cluster: Cluster) -> list[object]:
    """Return what must not change: for each node its leader, term, log, version, members and own quarantine."""
    replicas = [node.replica for node in cluster.nodes.values()]
    return [
        (
            each.leadership.leader,
            each.raft.term,
            each.store.last_index(),
            each.calls.upgrades.active_version,
            sorted((member, info.address) for member, info in each.membership.members.by_id.items()),
            each.raft.has_lost_entries,
        )
        for each in replicas
    ]


def assert_all_well(cluster: Cluster) -> None:
    """Check that every node is running, and that calls succeed."""
    assert all(node.up and node.broken is None for node in cluster.nodes.values())
    cluster.write(cluster.client(), 3)
    cluster.recover()
    cluster.check()
