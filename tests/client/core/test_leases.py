"""The client's side of a lease: when keep-alives are sent, and how long the client relies on it."""

import random

import pytest

from octopii.client.core.endpoints import Connect
from octopii.client.core.inflight import SendRequests
from octopii.client.core.lease_keeper import MAX_LEASES, HeldLease
from octopii.client.core.protocol import ClientProtocol, FailedCall
from octopii.errors import LeaseEnded, Overloaded, ShuttingDown, WrongCluster
from octopii.wire.requests import Done, KeepAlive
from tests.client.model_cluster import NODE_SETTINGS

TTL = 10.0


class Driver:
    """A client that is connected to one node."""

    def __init__(self) -> None:
        self.protocol = ClientProtocol(["n1"], rng=random.Random(1))
        self.sent: list[KeepAlive] = []
        self.failed: dict[int, Exception] = {}

    def advance(self, now: float, *, ticks: bool = True) -> None:
        """Let the client do what is due."""
        if ticks:
            self.protocol.tick(now)
        for _ in range(2):
            for action in self.protocol.poll(now):
                if isinstance(action, SendRequests):
                    self.sent += [request for request in action.requests if isinstance(request, KeepAlive)]
                elif isinstance(action, FailedCall):
                    self.failed[action.call_id] = action.error
            self.protocol.connected("n1", node_id=1, now=now, settings=NODE_SETTINGS)


def test_one_message_renews_all_leases() -> None:
    """Each answer prolongs them from the moment at which it was asked for."""
    driver, leases = Driver(), [HeldLease(7, TTL), HeldLease(8, 2 * TTL)]
    for held in leases:
        driver.protocol.hold_lease(held, now=0.0)
    driver.advance(2.0)
    assert [request.leases for request in driver.sent] == [[7, 8]]
    driver.protocol.receive("n1", Done(driver.sent[0].request_id), 3.0)
    assert [held.trusted_until for held in leases] == [11.0, 20.0]
    driver.advance(3.9)
    assert len(driver.sent) == 1
    driver.advance(4.0)
    assert len(driver.sent) == 2


def test_a_late_answer_does_not_revive_a_lost_lease() -> None:
    """The process was paused: the answer is handled first, and the lease may have ended in the meantime."""
    driver, held = Driver(), HeldLease(7, TTL)
    call = driver.protocol.hold_lease(held, now=0.0)
    driver.advance(8.9)
    driver.protocol.receive("n1", Done(driver.sent[-1].request_id), 9.1)
    driver.advance(9.1, ticks=False)
    assert held.trusted_until == 9.0
    assert isinstance(driver.failed[call], LeaseEnded)


def test_a_released_lease_is_never_renewed() -> None:
    """Closing the client gives up the others."""
    driver = Driver()
    calls = [driver.protocol.hold_lease(HeldLease(number, TTL), now=0.0) for number in (7, 8)]
    driver.protocol.cancel(calls[0])
    driver.advance(2.0)
    assert [request.leases for request in driver.sent] == [[8]]
    driver.protocol.close()
    driver.advance(2.0, ticks=False)
    assert driver.failed.keys() == {calls[1]}
    assert isinstance(driver.failed[calls[1]], ShuttingDown)


def test_a_client_has_a_limited_number_of_leases() -> None:
    """The error says what to do, and so does one warning above 80 %."""
    warnings: list[str] = []
    protocol = ClientProtocol(["n1"], rng=random.Random(1), warn=warnings.append)
    for number in range(MAX_LEASES):
        assert len(warnings) == (number > 0.8 * MAX_LEASES)
        protocol.hold_lease(HeldLease(number, TTL), now=0.0)
    assert "40,001 of at most 50,000 leases" in warnings[0]
    with pytest.raises(Overloaded, match="use one lease for several keys"):
        protocol.hold_lease(HeldLease(MAX_LEASES, TTL), now=0.0)


@pytest.mark.parametrize("addresses", [["n1"], ["n1", "down"]])
def test_another_cluster_ends_all_leases(addresses) -> None:
    """The client dials as soon as its connection breaks, not only for the next keep-alive."""
    protocol = ClientProtocol(addresses, rng=random.Random(1))
    calls = {protocol.hold_lease(HeldLease(lease, 600.0), now=0.0) for lease in (7, 8)}
    protocol.disconnected("n1", now=0.0)
    failed = {}
    for tick in range(300):
        protocol.tick(now := tick / 10)
        for action in protocol.poll(now):
            if isinstance(action, Connect):
                refusal = WrongCluster("another cluster") if action.address == "n1" else None
                protocol.disconnected(action.address, now=now, refusal=refusal)
            elif isinstance(action, FailedCall):
                failed[action.call_id] = type(action.error)
    assert failed == dict.fromkeys(calls, WrongCluster)
