"""Whom a leader asks to confirm a read: the quickest quorum, and all members if one of that stalls."""

import random

import pytest

from octopii.raft import (
    ChangeOperation,
    ConfState,
    MembershipChange,
    MembershipStep,
    MemoryStorage,
    Message,
    MessageType,
    RaftConfig,
    RawNode,
)
from octopii.replica.core.read_fallback import FALLBACK_SECONDS, ReadFallback
from tests.replica.clusters import Cluster


class Leader:
    """Node 1, which has committed an entry. The test answers in place of the other members."""

    def __init__(self, conf: ConfState) -> None:
        self._storage = MemoryStorage(conf)
        config = RaftConfig(
            id=1, election_ticks=10, heartbeat_ticks=1, rng=random.Random(1), pre_vote=False, thrifty_reads=True
        )
        self.raft = RawNode(config, self._storage)
        self.fallback = ReadFallback(self.raft)
        self.confirmed = 0
        self.raft.campaign()
        for kind in (MessageType.VOTE_RESPONSE, MessageType.APPEND_RESPONSE):
            self.asked()
            for peer in self.raft.peers():
                self.raft.step(Message(type=kind, sender=peer, to=1, term=1, index=1))
        self.asked()

    def asked(self, now: float = 0.0) -> list[int]:
        """Return the members that get a heartbeat at this time."""
        self.fallback.poll(now)
        sent = []
        while self.raft.has_ready():
            ready = self.raft.ready()
            if ready.entries:
                self._storage.append(ready.entries)
            sent += [each.to for each in ready.messages if each.type is MessageType.HEARTBEAT]
            self.confirmed += len(ready.read_states)
            self.raft.advance(ready)
        return sent

    def answer(self, *peers: int, now: float = 0.0) -> list[int]:
        """Let members answer the newest round, and return who is asked next."""
        number = self.raft.heartbeat_round
        for peer in peers:
            self.raft.step(Message(type=MessageType.HEARTBEAT_RESPONSE, sender=peer, to=1, term=1, index=number))
        return self.asked(now)

    def race(self, *order: int) -> None:
        """Send a regular heartbeat, which every member has to get, and let them answer in this order."""
        self.raft.tick(0.0)
        assert self.asked() == self.raft.peers()
        self.answer(*order)

    def read(self, now: float = 0.0) -> list[int]:
        """Begin a read, and return who is asked."""
        self.raft.read_index(b"read")
        return self.asked(now)


@pytest.fixture
def leader() -> Leader:
    """The leader of three voters, of which node 3 is the quicker one."""
    leader = Leader(ConfState(voters=[1, 2, 3]))
    leader.race(3, 2)
    return leader


@pytest.mark.parametrize(
    ("conf", "order", "asked"),
    [
        (ConfState(voters=[1, 2, 3]), [3, 2], [3]),
        (ConfState(voters=[1, 2, 3, 4, 5]), [5, 2, 3, 4], [2, 5]),
        (ConfState(voters=[1, 2, 3], learners=[4]), [4, 2, 3], [2]),
        (ConfState(voters=[1, 4, 5], voters_outgoing=[1, 2, 3]), [3, 5, 2, 4], [3, 5]),
    ],
    ids=["three", "five", "learner", "joint"],
)
def test_a_read_asks_the_quickest_quorum(conf: ConfState, order: list[int], asked: list[int]) -> None:
    """The read is confirmed when all of these have answered, and not before. No timer is left then."""
    leader = Leader(conf)
    leader.race(*order)
    assert leader.read() == asked
    leader.answer(*asked[1:])
    assert leader.confirmed == 0
    leader.answer(asked[0])
    assert (leader.confirmed, leader.fallback.next_wake) == (1, None)


def test_all_members_are_asked_if_one_stalls(leader: Leader) -> None:
    """One read waits for `FALLBACK_SECONDS`. Later ones ask all members, until the next race has another winner."""
    assert leader.read(1.0) == [3]
    assert leader.asked(1.0 + FALLBACK_SECONDS * 0.9) == []
    assert leader.asked(1.0 + FALLBACK_SECONDS) == [2, 3]
    leader.answer(2)
    assert leader.confirmed == 1
    assert leader.read() == [2, 3]
    leader.race(2)
    assert leader.read() == [2]


def test_each_round_has_its_own_time(leader: Leader) -> None:
    """Under load, one round follows the other without a pause."""
    leader.read(1.0)
    leader.read(1.0)
    assert leader.answer(3, now=1.0 + FALLBACK_SECONDS * 0.9) == [3]
    assert leader.asked(1.0 + FALLBACK_SECONDS) == []


def test_the_read_of_a_follower_asks_all_members(leader: Leader) -> None:
    """The heartbeat brings that follower the commit index, also if its read has waited for another round."""
    leader.read()
    leader.raft.step(Message(type=MessageType.READ_INDEX, sender=2, to=1, term=1, context=b"remote"))
    assert leader.answer(3) == [2, 3]
    leader.answer(3)
    assert leader.read() == [3]


def test_a_new_membership_needs_a_new_race(leader: Leader) -> None:
    """The earlier winners may be no quorum of it."""
    leader.raft.apply_membership(MembershipChange(steps=[MembershipStep(ChangeOperation.ADD_VOTER, 4)]))
    assert leader.read() == [2, 3, 4]


def test_a_former_leader_asks_nobody(leader: Leader) -> None:
    """Its timer ends with its term."""
    leader.read()
    leader.raft.step(Message(type=MessageType.HEARTBEAT, sender=2, to=1, term=2))
    assert (leader.asked(1.0), leader.fallback.next_wake) == ([], None)


def test_a_read_does_not_wait_for_the_next_heartbeat() -> None:
    """The replica's driver wakes for the fallback, although nothing else happens."""
    cluster = Cluster(1, heartbeat_interval=2.0, election_timeout=20.0)
    world, leader = cluster.world, cluster.wait_for_leader()
    world.conditions.delay = world.conditions.job_time = (0.0001, 0.0002)
    client, raft = cluster.client(at=leader.id), leader.replica.raft
    cluster.write(client)
    world.run(5.0)
    query = client.query()
    world.run_until(lambda: bool(raft.unasked_members), what="the read has left a member out")
    world.network.isolate(*set(raft.peers()) - raft.unasked_members)
    world.run(FALLBACK_SECONDS * 0.9)
    assert not query.done
    world.run(FALLBACK_SECONDS)
    assert query.result == [b"1"]
