"""Requests that a test sends to a simulated node itself, without the logic of a client."""

from octopii.wire.entries import CommandBatch
from octopii.wire.requests import OpenSessionRequest, Propose


def open_session(cluster):
    return cluster.reply(cluster.leader, OpenSessionRequest(request_id=1, nonce=bytes(16), ttl_ns=0)).session


def propose(cluster, node, session, sequence, *commands):
    batch = CommandBatch(session=session, base_sequence=sequence, acked=1, commands=list(commands))
    return cluster.reply(node, Propose(1, batch)).results
