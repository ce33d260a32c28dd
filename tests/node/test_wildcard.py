"""A node that listens on all interfaces, and does not know its own address."""

import asyncio
from pathlib import Path

from octopii import BlockingNode, Config
from octopii.testing.cluster import FAST_SETTINGS, TIMEOUT
from tests.node.cluster import free_addresses, until


def test_a_new_member_finds_a_leader_that_announces_a_wildcard(tmp_path: Path) -> None:
    """It dials the host that the leader has dialled from. The test stays on loopback, and only changes the hello."""
    addresses = dict(enumerate(free_addresses(2), 1))
    one, two = (
        BlockingNode(
            Config(node_id=i, bind_addr=at, data_dir=tmp_path / str(i), is_initial_leader=i == 1, **FAST_SETTINGS)
        )
        for i, at in addresses.items()
    )
    with one, two:
        one.kv.put("key", "value", timeout=TIMEOUT)
        one._thread.driver.transport.address = addresses[1].replace("127.0.0.1", "0.0.0.0")
        one.add_learner(2, addresses[2], timeout=TIMEOUT)
        asyncio.run(until(lambda: two.status["caught_up"], "the new member has replied to the leader"))
        assert two.status["leader_address"] == addresses[1]
