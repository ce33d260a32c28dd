"""Measures the gaps between the messages that a follower gets from its leader."""

import time
from collections.abc import Callable

from octopii import OctopiiNode
from octopii.wire.peers import NodeMessage
from tests.node.internals import node_driver


class Heartbeats:
    """Observes the messages of the leader on a follower, and records the longest silence."""

    def __init__(self, node: OctopiiNode) -> None:
        engine = node_driver(node)
        self._said: Callable[[int, list[NodeMessage]], None] = engine.transport.on_peer_messages
        self._last = time.monotonic()
        self.longest = 0.0
        self.count = 0
        engine.transport.on_peer_messages = self._peer_said  # type: ignore[method-assign]

    def _peer_said(self, peer: int, outputs: list[NodeMessage]) -> None:
        now = time.monotonic()
        self.longest = max(self.longest, now - self._last)
        self._last = now
        self.count += 1
        self._said(peer, outputs)
