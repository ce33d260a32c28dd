"""Which nodes a client takes for unreachable."""

import random

from octopii.client.endpoints import EndpointSelector
from octopii.client.limits import ConnectionSettings


def test_failures_during_a_connection_do_not_count_after_it() -> None:
    """That node may be back since long, so the client must not warn that none is reachable."""
    endpoints = EndpointSelector(["a", "b"], rng=random.Random(1), settings=ConnectionSettings())
    endpoints.maybe_connect(0.0)
    (used,) = endpoints.dialled
    (other,) = {"a", "b"} - {used}
    endpoints.on_connected(used, 1, 0.0)
    endpoints.on_leader_hint(2, other, 10.0)
    endpoints.on_disconnected(other, 10.0)
    endpoints.on_disconnected(used, 100.0)
    endpoints.on_leader_hint(1, used, 200.0)
    endpoints.on_disconnected(used, 200.0)
    assert not endpoints.tried_all
