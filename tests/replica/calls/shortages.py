"""Simulated clusters that run short of memory or disk space, and the errors and warnings that result."""

from octopii import ClientLimits, ConnectionSettings
from octopii.machines import KvStateMachine
from octopii.store.messages import encode
from tests.replica.clusters import Cluster

MAX_MEMORY = 128 << 20


def new_cluster(**settings):
    """Return three nodes with the default state machine."""
    return Cluster(1, state_machine=lambda _: KvStateMachine(), max_memory=MAX_MEMORY, **settings)


def error_of(cluster, command, *, at=None):
    """Send a command from a new client, which stays at the node `at`, and return its error; None if it was applied."""
    for_store = not isinstance(command, bytes)
    limits = ClientLimits(connection=ConnectionSettings(follow_leader=at is None))
    call = cluster.client(at=at, limits=limits).propose(encode(command) if for_store else command, for_store=for_store)
    cluster.wait(call)
    assert call.error or isinstance(call.result[0], bytes), call.result
    return call.error


def warnings(node):
    """Return the warnings of a node."""
    return node.replica.status.warnings.find()
