"""Links with a bandwidth: when messages arrive, and what the profiles of slow links and disks demand."""

import pytest

from octopii.raft import Entry, EntryKind, Message, MessageType
from octopii.sim import Simulation
from octopii.sim.world.links import Link, LinkConditions, TrafficMeter

SLOW = LinkConditions(delay=(0.5, 0.5), bandwidth=1000.0, queue_bytes=2000)


def send(link: Link, size: int, *, now: float = 0.0, is_data: bool = True) -> float:
    """Send a message over a link with 1000 bytes per second, and return its arrival time."""
    return link.carry(size, SLOW, now=now, delay=0.5, is_data=is_data)


def test_data_waits_for_the_data_before_it() -> None:
    """A message arrives when the link has carried everything that was sent before, and after the delay."""
    link = Link()
    assert [send(link, 1000), send(link, 3000), send(link, 1000, now=10.0)] == [1.5, 4.5, 11.5]


def test_control_messages_wait_only_for_the_queue_of_the_link() -> None:
    """Data that is still on the sender's host does not delay them."""
    link = Link()
    assert send(link, 1000, is_data=False) == 1.5
    send(link, 50_000)
    assert send(link, 100, now=1.0, is_data=False) == pytest.approx(1.0 + 2.0 + 0.1 + 0.5)


def test_a_stalled_link_keeps_the_order() -> None:
    """Everything that is sent during a stall arrives at its end or later."""
    link = Link()
    link.stall(5.0)
    assert [send(link, 1000), send(link, 1000, is_data=False), send(link, 6000)] == [5.0, 5.0, 8.5]


def test_entries_that_are_sent_again_are_not_needed() -> None:
    """The meter counts each entry once as needed, and each time as sent."""
    meter = TrafficMeter()
    entries = [Entry(1, index, EntryKind.NORMAL, b"12345") for index in (1, 2, 3)]
    meter.count(Message(type=MessageType.APPEND, to=2, entries=entries[:2]))
    meter.count(Message(type=MessageType.APPEND, to=2, entries=entries))
    assert (meter.sent_bytes, meter.needed_bytes) == (25, 15)


@pytest.mark.slow
def test_leader_stays_in_a_run_whose_writes_fill_the_links() -> None:
    """No fault is a reason for an election in this run, but the writes lengthen the leader's round trips."""
    Simulation(seed=116, profile="low bandwidth").run()


@pytest.mark.heavy
@pytest.mark.parametrize("profile", ["high latency", "low bandwidth", "slow disk"])
def test_many_seeds_of_slow_links_and_disks(profile: str) -> None:
    """Calls succeed in time, the leader stays, and nothing is sent twice."""
    for seed in range(200):
        Simulation(seed=seed, profile=profile).run()
