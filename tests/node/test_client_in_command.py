"""A command that calls its own cluster through a client."""

import pytest

from octopii import BlockingClient, BlockingNode, Config, Replicated, command, task
from octopii.errors import NodeHalted, OutcomeUnknown
from octopii.replica.core.availability import Availability
from tests.node.cluster import to_free_ports


@task
def send_receipt(order: int) -> None:
    """Do nothing; the tests only enqueue it."""


def shop(enqueue):
    """Return a state machine whose command passes every order but 0 to `enqueue`."""

    class Shop(Replicated):
        orders: list[int]

        @command
        def buy(self, order: int) -> int:
            self.orders.append(order)
            if order:
                enqueue(order)
            return len(self.orders)

    return Shop()


@pytest.mark.slow
def test_the_halt_names_the_client_and_its_remedy_works(tmp_path, monkeypatch):
    """With `task.enqueue` in its place, the node applies the same entry and goes on."""
    # Otherwise the only node would report `ClusterHalted` instead, from its next tick on.
    monkeypatch.setattr(Availability, "check_cluster", lambda *_, **__: None)
    address = to_free_ports("127.0.0.1:5001")("127.0.0.1:5001")
    config = Config(members=[address], bind_addr=address, data_dir=str(tmp_path))
    with BlockingClient(address, timeout=0.5) as client:
        mistaken = shop(lambda order: client.enqueue(send_receipt, order))
        with BlockingNode(config, mistaken) as node:
            client.propose(type(mistaken).buy.encode(0), timeout=30)  # without a connection, it would raise NoLeader
            with pytest.raises(OutcomeUnknown):
                node.call(type(mistaken).buy, 1)
            with pytest.raises(NodeHalted, match=r"must not use a client.*task\.enqueue"):
                node.call(type(mistaken).buy, 2)
    corrected = shop(send_receipt.enqueue)
    with BlockingNode(config, corrected) as node:
        assert node.call(type(corrected).buy, 3) == 3
