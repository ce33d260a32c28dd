"""Calls with idempotency keys in simulated clusters."""

from octopii import OctopiiError
from octopii.client.api.calls import result_bytes
from octopii.wire.conditions import Conditions, IdempotencyKey


def begin(cluster, key, *commands, at=None, client=None, min_version=1, for_store=False):
    """Start a call, by default from a new client."""
    conditions = Conditions(IdempotencyKey(key))
    return (client or cluster.client(at=at)).start(
        lambda protocol, deadline: protocol.propose(
            list(commands), deadline=deadline, min_version=min_version, for_store=for_store, conditions=conditions
        ),
        cluster.world.now + 30.0,
    )


def outcome(cluster, call):
    """Return the result of a call, or its exception."""
    cluster.wait(call)
    try:
        return call.error or result_bytes(call.result[0])
    except OctopiiError as error:
        return error


def once(cluster, key, *commands, **options):
    return outcome(cluster, begin(cluster, key, *commands, **options))
