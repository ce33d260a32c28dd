"""When followers get the commit index, and spare members their entries: after a short delay, or at once if needed."""

import random

import pytest

from octopii.raft import ConfState, MemoryStorage, Message, MessageType, RaftConfig, RawNode
from octopii.replica.core.apply_pipeline import GROUP_SECONDS
from octopii.replica.core.deferred_appends import DEFER_SECONDS, EAGER_SECONDS, QUICK_COMMIT_SECONDS, AppendScheduler
from tests.replica.clusters import Cluster


class Leader:
    """The only voter, with two learners that have all entries. Its own disk commits an entry."""

    def __init__(self) -> None:
        self._storage = MemoryStorage(ConfState(voters=[1], learners=[2, 3]))
        config = RaftConfig(id=1, election_ticks=10, heartbeat_ticks=1, rng=random.Random(1), defer_empty_appends=True)
        self.raft = RawNode(config, self._storage)
        self.deferred = AppendScheduler(self.raft)
        self.raft.campaign()
        self._take_appends()
        for peer in (2, 3):
            self.raft.step(Message(type=MessageType.APPEND_RESPONSE, sender=peer, to=1, term=1, index=1))

    def commit(self) -> None:
        """Propose an entry, send it and commit it."""
        before = self.raft.committed
        self.raft.propose(b"x")
        assert not self.raft.deferred_appends
        assert self._take_appends() == [(2, before), (3, before)]

    def sent_at(self, now: float) -> list[tuple[int, int]]:
        """Return peer and commit index of each append that is due."""
        self.deferred.send_due(now)
        return self._take_appends()

    def _take_appends(self) -> list[tuple[int, int]]:
        sent = []
        while self.raft.has_ready():
            ready = self.raft.ready()
            if ready.entries:
                self._storage.append(ready.entries)
            sent += [(each.to, each.commit) for each in ready.messages if each.type is MessageType.APPEND]
            self.raft.advance(ready)
        return sent


def test_a_commit_index_waits_for_a_moment() -> None:
    """Entries carry it if they follow within `DEFER_SECONDS`. Otherwise it is sent alone, once."""
    leader = Leader()
    leader.commit()
    leader.commit()
    assert leader.sent_at(1.0) == []
    assert leader.deferred.next_wake == 1.0 + DEFER_SECONDS
    assert leader.sent_at(1.0 + DEFER_SECONDS * 0.9) == []
    assert leader.sent_at(1.0 + DEFER_SECONDS) == [(2, 3), (3, 3)]
    assert leader.sent_at(2.0) == []
    assert leader.deferred.next_wake is None


def test_a_follower_that_has_forwarded_calls_hears_at_once() -> None:
    """Its callers are waiting, so it gets each commit index of the next `EAGER_SECONDS` at once."""
    leader = Leader()
    leader.deferred.on_forwarded_calls(2, 1.0)
    leader.commit()
    assert leader.sent_at(1.0 + EAGER_SECONDS) == [(2, 2)]
    leader.commit()
    assert leader.sent_at(1.001 + EAGER_SECONDS) == []


def test_a_change_of_leadership_drops_what_is_held() -> None:
    """Deferred appends of an old term are never sent."""
    leader = Leader()
    leader.commit()
    assert leader.sent_at(1.0) == []
    leader.raft.step(Message(type=MessageType.HEARTBEAT, sender=2, to=1, term=2))
    assert (leader.sent_at(2.0), leader.deferred.next_wake) == ([], None)


def test_followers_apply_within_a_moment_when_nothing_else_happens() -> None:
    """All followers apply a single call long before the next heartbeat."""
    cluster = Cluster(1, heartbeat_interval=2.0, election_timeout=20.0)
    leader = cluster.wait_for_leader()
    call = cluster.client(at=leader.id).propose(cluster.name())
    cluster.world.run_until(lambda: call.done, what="the call is answered")
    index = leader.replica.core.pipeline.applied_index
    cluster.world.run(DEFER_SECONDS + GROUP_SECONDS + 0.02)
    assert min(node.replica.core.pipeline.applied_index for node in cluster.followers) >= index


# --- spare members ----------------------------------------------------------------------------------------------------


class Voters:
    """Three cores, led by node 1. Messages of node 2 arrive before those of node 3."""

    def __init__(self) -> None:
        self._storages = {node: MemoryStorage(ConfState(voters=[1, 2, 3])) for node in (1, 2, 3)}
        self.nodes = {
            node: RawNode(
                RaftConfig(
                    id=node, election_ticks=10, heartbeat_ticks=1, rng=random.Random(node), defer_empty_appends=True
                ),
                storage,
            )
            for node, storage in self._storages.items()
        }
        self.leader, self.now = self.nodes[1], 0.0
        self.deferred = AppendScheduler(self.leader)
        self.appends_to_third: list[int] = []
        """The number of entries in each append to node 3."""
        self.leader.campaign()
        self.run()

    def propose(self, count: int, *, pause: float = 0.0) -> None:
        """Propose entries, one after the other."""
        for _ in range(count):
            self.now += pause
            self.leader.propose(b"x")
            self.run()

    def run(self, seconds: float = 0.0) -> None:
        """Let time pass without ticks, and deliver all messages."""
        self.now += seconds
        while True:
            self.deferred.send_due(self.now)
            node = next((node for node, raft in self.nodes.items() if raft.has_ready()), None)
            if node is None:
                return
            ready = self.nodes[node].ready()
            if ready.entries:
                self._storages[node].append(ready.entries)
            if ready.committed_entries and node == 1:
                self.deferred.on_committed(self.now)
            self.nodes[node].advance(ready)
            for message in (*ready.messages, *ready.messages_after_persist):
                if message.to == 3 and message.entries:
                    self.appends_to_third.append(len(message.entries))
                if message.to in self.nodes:
                    self.nodes[message.to].step(message)


@pytest.fixture
def busy() -> Voters:
    """A cluster that has committed 7 entries, the last 5 of them without node 3."""
    voters = Voters()
    voters.propose(6)
    assert (voters.leader.committed, voters.nodes[3].last_index) == (7, 2)
    return voters


def test_a_spare_member_gets_its_entries_together(busy: Voters) -> None:
    """One message has all of them and the commit index, and then no timer is left."""
    busy.run(DEFER_SECONDS)
    assert (busy.appends_to_third, busy.nodes[3].committed, busy.deferred.next_wake) == ([1, 1, 5], 7, None)


def test_no_member_is_spare_if_commits_are_slow() -> None:
    """Each entry is then committed by the fastest quorum."""
    voters = Voters()
    voters.propose(6, pause=QUICK_COMMIT_SECONDS * 1.1)
    assert voters.appends_to_third == [1] * 7


def test_a_spare_member_replaces_one_that_fails(busy: Voters) -> None:
    """One entry waits for `DEFER_SECONDS`, and the later ones do not."""
    del busy.nodes[2]
    busy.propose(1)
    busy.run(DEFER_SECONDS)
    busy.propose(5)
    assert busy.leader.committed == 13


def test_a_spare_member_that_reads_gets_its_entries_at_once(busy: Voters) -> None:
    """Its query waits for them."""
    busy.nodes[3].read_index(b"read")
    busy.run()
    assert busy.nodes[3].committed == 7


def test_a_member_that_forwards_commands_is_not_spare(busy: Voters) -> None:
    """Its callers wait for the entries."""
    busy.deferred.on_forwarded_calls(3, busy.now)
    busy.propose(3)
    assert busy.nodes[3].committed == 10


def test_leadership_goes_to_a_spare_member_at_once(busy: Voters) -> None:
    """All calls wait during a transfer."""
    busy.leader.transfer_leader(3)
    busy.run()
    assert busy.leader.leader == 3


@pytest.mark.parametrize(("silent_ticks", "leader"), [(10, 2), (9, 1)])
def test_the_timeout_of_a_spare_member_elects_the_other_one(busy: Voters, silent_ticks: int, leader: int) -> None:
    """So a failover takes no longer than with equal logs. A member that may still hear its leader stays with it."""
    del busy.nodes[1]
    voter = busy.nodes[2]
    for _ in range(silent_ticks):
        voter.tick(0.0)
    assert not voter.has_ready()  # its own timeout has not ended
    for _ in range(19):
        busy.nodes[3].tick(0.0)
    busy.run()
    assert voter.leader == leader


def test_a_removed_node_does_not_campaign_for_a_spare_member(busy: Voters) -> None:
    """It knows of its removal from a handshake, and is still a voter in its own log. As leader it serves nobody."""
    del busy.nodes[1]
    for _ in range(10):
        busy.nodes[2].tick(0.0, campaigns=False)
    for _ in range(19):
        busy.nodes[3].tick(0.0)
    busy.run()
    assert busy.nodes[2].term == 1


def test_a_node_that_lost_entries_does_not_campaign_for_a_spare_member(busy: Voters) -> None:
    """Its log is the longer one, but it lacks an entry that may be committed."""
    del busy.nodes[1]
    busy.nodes[2].restrict_voting(term=1, log_term=1, log_index=8)
    for _ in range(10):
        busy.nodes[2].tick(0.0)
    for _ in range(19):
        busy.nodes[3].tick(0.0)
    busy.run()
    assert busy.nodes[2].term == 1


@pytest.mark.slow
def test_a_spare_member_needs_no_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets its entries before the leader trims them."""
    monkeypatch.setattr("octopii.sim.world.node.VIEW_TIME", (0.0, 0.0001))
    cluster = Cluster(1, log_keep_entries=0, snapshot_every_entries=7)
    conditions = cluster.world.conditions
    conditions.delay = conditions.sync_time = conditions.job_time = (0.00005, 0.0001)
    client = cluster.client(at=cluster.wait_for_leader().id)
    cluster.world.run(1.0)
    before = [node.replica.statistics.snapshots.installed for node in cluster.followers]
    for _ in range(100):
        cluster.write(client)
    cluster.settle()
    assert cluster.wait_for_leader().replica.store.first_index() > 50
    assert [node.replica.statistics.snapshots.installed for node in cluster.followers] == before


@pytest.mark.parametrize("sync_ends", [True, False])
def test_a_follower_acknowledges_before_it_applies(sync_ends: bool) -> None:
    """An append brings an entry and commits the one before. That one waits for the sync, but not for a stalled one."""
    # With these checks, each write has exactly one entry.
    cluster = Cluster(1, heartbeat_interval=2.0, election_timeout=20.0, result_checks="majority")
    world, leader, follower = cluster.world, cluster.wait_for_leader(), cluster.followers[0]
    cluster.followers[1].stop()
    world.conditions.delay = world.conditions.job_time = (0.0001, 0.0001)
    client = cluster.client(at=leader.id)
    cluster.write(client)
    world.run(0.1)
    cluster.write(client)
    index = leader.replica.raft.committed
    follower.stall_disk(True)
    client.propose(cluster.name())
    world.run(GROUP_SECONDS / 4)
    assert (follower.replica.raft.committed, follower.applier.state.index) == (index, index - 1)
    follower.stall_disk(not sync_ends)
    world.run(GROUP_SECONDS / 4 if sync_ends else GROUP_SECONDS)
    assert follower.applier.state.index == index


def test_a_leader_that_is_elected_again_has_no_spare_members(busy: Voters) -> None:
    """No timer would end their wait."""
    busy.leader.transfer_leader(2)
    busy.run()
    busy.nodes[2].transfer_leader(1)
    busy.run(1.0)
    assert (busy.leader.leader, busy.nodes[3].last_index) == (1, busy.leader.last_index)


def test_a_group_may_need_several_appends(busy: Voters) -> None:
    """None of them waits for the acknowledgement of another."""
    for _ in range(3):
        busy.leader.propose(bytes(700_000))
        busy.run()
    del busy.nodes[3]
    busy.run(DEFER_SECONDS)
    assert sum(busy.appends_to_third) == busy.leader.last_index
