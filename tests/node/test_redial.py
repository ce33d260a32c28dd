"""A node does not wait for a dial that hangs once the peer has shown that it is back."""

import asyncio

from octopii.machines import KvStateMachine
from octopii.node import peers
from tests.support.waiting import wait_until


def test_a_dial_to_the_earlier_address_of_a_peer_ends_when_that_peer_connects(octopii_cluster, monkeypatch):
    """The old address of a replaced pod drops all packets. A rollout goes on meanwhile, and would cost the quorum."""
    cluster, hanging, dial = octopii_cluster(KvStateMachine, nodes=3), [], peers.dial

    async def hang_twice(address, *arguments, **options):
        if address == cluster.addresses[3] and len(hanging) < 2:
            hanging.append(address)
            await asyncio.Event().wait()
        await dial(address, *arguments, **options)

    def reaches_third(node_id):
        return 3 in cluster.nodes[node_id]._thread.driver.replica.node.connected

    wait_until(lambda: reaches_third(1) and reaches_third(2))
    monkeypatch.setattr(peers, "dial", hang_twice)
    cluster.kill(3)
    wait_until(lambda: len(hanging) == 2)
    cluster.restart(3)
    wait_until(lambda: reaches_third(1) and reaches_third(2))
