"""The parts of a running node, for tests of this package that inject a fault or look at a buffer.

Use `node.status` for whatever it reports.
"""

from octopii.net.connection import Connection
from octopii.node.driver import NodeDriver
from octopii.node.node import NodeBase


def node_driver(node: NodeBase) -> NodeDriver:
    """Return the driver of a node that has started."""
    return node._thread.driver


def accepted_connections(node: NodeBase) -> list[Connection]:
    """Return the connections to a node whose handshake is complete."""
    return node_driver(node).transport._server.connections
