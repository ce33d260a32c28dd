"""Backups of a running cluster. Each has to contain all entries that were committed when it was asked for."""

from octopii.sim.checks.invariants import Checker, Violation
from octopii.sim.world.node import SimulatedNode
from octopii.wire.requests import Done, ForceSnapshot, Reply


def request_backup(node: SimulatedNode, origin: object) -> None:
    """Ask a node for a snapshot. It may refuse; a snapshot that is too old raises `Violation` when it is reported.

    The checker compares every snapshot with the committed history, so the index says what it contains.
    """
    checker = node.world.observer
    committed = checker.commit_index if isinstance(checker, Checker) else 0

    def check(reply: Reply) -> None:
        del node.reply_to[origin]
        if not isinstance(reply, Done):
            return
        newest = node.replica.directory.snapshots.newest
        index = reply.index if reply == node.passed_on else min(reply.index, newest.index if newest is not None else 0)
        if index < committed:
            detail = f"the backup of node {node.id} ends at entry {index}, but {committed} was committed before it"
            raise Violation("complete backups", detail, node=node.id)

    node.reply_to[origin] = check
    node.take_request(origin, ForceSnapshot(1))
