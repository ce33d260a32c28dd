"""Leases in simulated clusters: what ends one, and what must not."""

import pytest

from octopii.client.core.endpoints import Connect
from octopii.errors import LeaseEnded
from octopii.replica.status import limits
from octopii.sim.filesystem import survive_none
from octopii.sim.world.client import LIMITS, STICKY_LIMITS, ClientCall, SimulatedClient
from octopii.store import store as store_module
from octopii.store.messages import FIRST_CLIENT_LEASE, EndLeases, GetPrefix, KeyChange, NewLease, Write, encode
from octopii.store.store import Changes, Compacted
from octopii.wire.entries import ExpireLeases
from octopii.wire.handshake import MINIMUM_TTL_ELECTIONS
from octopii.wire.requests import Done, KeepAlive
from tests.replica.clusters import Cluster, Node

ELECTION = 0.4
"""Election timeout of simulated clusters, in seconds."""

TTL = MINIMUM_TTL_ELECTIONS * ELECTION


class Holder:
    """A program with a lease, and a key that exists as long as the program lives."""

    def __init__(self, cluster: Cluster, number: int = 1, *, at: int | None = None) -> None:
        self.cluster = cluster
        self.lease = FIRST_CLIENT_LEASE + number
        self.key = f"alive/{number}"
        nodes = [cluster.nodes[at]] if at is not None else list(cluster.nodes.values())
        limits = LIMITS if at is None else STICKY_LIMITS
        self.client = SimulatedClient(
            cluster.world, f"holder-{number}", addresses=[node.address for node in nodes], limits=limits
        )
        self.held: ClientCall = self.client.hold_lease(self.lease, TTL)
        command = Write([KeyChange(self.key, b"", self.lease)], leases=[NewLease(self.lease, TTL)])
        created = self.client.propose(encode(command), for_store=True)
        cluster.wait(created)
        assert created.error is None, repr(created.error)

    def die(self) -> None:
        """End the program without a word."""
        self.client.protocol.close()
        self.client.break_connections()

    def cut_off(self) -> None:
        """Let nothing through between the program and the cluster."""
        protocol, poll = self.client.protocol, self.client.protocol.poll
        protocol.poll = lambda now: [one for one in poll(now) if not isinstance(one, Connect)]  # type: ignore[method-assign]
        self.client.break_connections()

    def exists(self) -> bool:
        """Whether the leader has the key."""
        return self.key in self.cluster.wait_for_leader().applier.state.built_in.store.read_prefix(self.key).items

    def was_deleted(self, node: Node) -> bool:
        """Whether a node has applied the end of the lease."""
        store = node.applier.state.built_in.store
        found = store.changes(self.key, 0)
        if isinstance(found, Compacted):
            found = store.changes(self.key, found.oldest)
        assert isinstance(found, Changes)
        return any(change.value is None for change in found.changes)


def run(cluster: Cluster, seconds: float, holder: Holder) -> None:
    """Let time pass, and check at each step that the key exists as long as its owner relies on the lease."""
    end = cluster.world.now + seconds
    while cluster.world.now < end:
        cluster.world.run(0.02)
        for node in cluster.nodes.values():
            if not holder.held.done and node.up:
                assert not holder.was_deleted(node), f"node {node.id} has ended a lease that its client relies on"


@pytest.mark.slow
def test_a_lease_lives_as_long_as_its_client() -> None:
    """It is kept alive without log entries, and ends `ttl` after the program has died; never before."""
    cluster = Cluster(1)
    holder = Holder(cluster)
    committed = cluster.wait_for_leader().replica.raft.committed
    run(cluster, 3 * TTL, holder)
    assert not holder.held.done
    assert cluster.wait_for_leader().replica.raft.committed < committed + 10  # 15 keep-alives, and no entry for them
    holder.die()
    died = cluster.world.now
    cluster.world.run_until(lambda: not holder.exists(), what="the lease has ended")
    assert 0.7 * TTL < cluster.world.now - died < TTL + 2 * ELECTION
    cluster.settle()
    assert not any(node.applier.state.built_in.store.leases for node in cluster.nodes.values())


def test_many_keys_of_dead_programs_are_deleted_by_many_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader goes on with the next tick, so that other commands are applied in between."""
    monkeypatch.setattr(store_module, "MAX_CHANGES", 1)
    cluster = Cluster(1)
    holders = [Holder(cluster, number) for number in range(1, 11)]
    for holder in holders:
        holder.die()
    cluster.world.run(TTL + 6 * ELECTION)
    assert not any(holder.exists() for holder in holders)


@pytest.mark.slow
def test_operators_learn_that_the_store_is_nearly_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """The warning names the limit and the remedy, and ends with its reason."""
    monkeypatch.setattr(limits, "NEARLY_FULL_PART", 0.0)
    cluster = Cluster(1)
    node = cluster.wait_for_leader()
    assert "store" not in node.replica.status.warnings.find()
    holder = Holder(cluster)
    expected = "the built-in store is nearly full: 1 of 1,000,000 keys are in use; delete keys"
    assert expected in node.replica.status.warnings.find()["store"]
    holder.die()
    cluster.world.run(TTL + 2 * ELECTION)
    assert "store" not in node.replica.status.warnings.find()


@pytest.mark.slow
def test_a_follower_passes_keep_alives_on() -> None:
    """A client that knows only one follower keeps its lease, also when the leader changes."""
    cluster = Cluster(2)
    holder = Holder(cluster, at=cluster.followers[0].id)
    run(cluster, 2 * TTL, holder)
    cluster.wait_for_leader().crash(survive_none)
    run(cluster, 2 * TTL, holder)
    assert not holder.held.done


@pytest.mark.slow
@pytest.mark.parametrize("leader_crashes", [False, True])
def test_a_slow_state_machine_costs_nobody_a_lease(leader_crashes: bool) -> None:
    """Each job takes longer than the ttl, and the leader may even crash meanwhile."""
    cluster = Cluster(3)
    holder = Holder(cluster)
    for node in cluster.nodes.values():
        node.slow_apply = 1.5 * TTL
    cluster.client().propose(cluster.name(), timeout=100.0)
    run(cluster, TTL, holder)
    if leader_crashes:
        cluster.wait_for_leader().crash(survive_none)
    run(cluster, 4 * TTL, holder)
    assert not holder.held.done


@pytest.mark.slow
def test_a_new_leader_counts_from_zero() -> None:
    """Leaders change all the time, and the lease of a client that is alive never ends."""
    cluster = Cluster(4)
    holder = Holder(cluster)
    for _ in range(6):
        leader = cluster.wait_for_leader()
        leader.crash(survive_none)
        run(cluster, 0.6 * TTL, holder)
        leader.start()
    run(cluster, TTL, holder)
    assert not holder.held.done


@pytest.mark.slow
def test_a_client_that_is_cut_off_gives_up_before_the_lease_ends() -> None:
    """It learns of the loss by its own clock, a tenth of the ttl before anyone else can see it."""
    cluster = Cluster(5)
    holder = Holder(cluster)
    cluster.world.run(0.3 * TTL)
    holder.cut_off()
    cluster.world.run_until(lambda: holder.held.done, what="the client gives the lease up")
    assert isinstance(holder.held.error, LeaseEnded)
    assert holder.held.error.lease == holder.lease
    cluster.world.run(0.08 * TTL)
    assert holder.exists()
    cluster.world.run(0.3 * TTL)
    assert not holder.exists()


@pytest.mark.slow
def test_a_leader_that_was_replaced_answers_no_keep_alive() -> None:
    """It was paused while another was elected. A keep-alive that it notes afterwards must count for nothing."""
    cluster = Cluster(6)
    old = cluster.wait_for_leader()
    holder = Holder(cluster, at=old.id)
    old.pause()
    for other in cluster.nodes:
        if other != old.id:
            cluster.world.network.cut(old.id, other)
    cluster.world.run(0.8 * TTL)
    old.resume()
    replies = cluster.request(old, KeepAlive(7, [holder.lease]))
    cluster.world.run(0.2 * TTL)
    assert not any(isinstance(reply, Done) for reply in replies)
    run(cluster, 2 * TTL, holder)
    assert holder.held.done


def test_what_an_earlier_leader_decided_may_arrive_late() -> None:
    """An entry of another term than that of the decision ends nothing."""
    cluster = Cluster(7)
    holder = Holder(cluster)
    old = cluster.wait_for_leader()
    term = old.replica.raft.term
    old.crash(survive_none)
    cluster.world.run(2 * ELECTION)
    leader = cluster.wait_for_leader()
    propose, now = leader.replica.calls.proposals.propose_system, leader.replica.raft.term
    leader.enter(lambda: propose(ExpireLeases(term, [holder.lease])))
    run(cluster, TTL, holder)
    assert holder.exists()
    leader.enter(lambda: propose(ExpireLeases(now, [holder.lease])))
    cluster.world.run(0.5)
    assert not holder.exists()


def test_a_paused_leader_ends_no_lease_when_it_continues() -> None:
    """The only voter was stopped for longer than the ttl; its clients had no chance to renew."""
    cluster = Cluster(8, members=1)
    holder = Holder(cluster)
    node = cluster.wait_for_leader()
    node.pause()
    cluster.world.run(2 * TTL)
    node.resume()
    cluster.world.run(0.5 * TTL)
    assert holder.exists()
    cluster.world.run(TTL)
    assert not holder.exists()


@pytest.mark.slow
def test_a_lease_survives_snapshots_and_restarts() -> None:
    """All nodes restart from snapshots, and the client keeps its lease; then it ends it by itself."""
    cluster = Cluster(9, snapshot_every_entries=5)
    holder = Holder(cluster)
    cluster.write(cluster.client(), 20)
    for node in list(cluster.nodes.values()):
        node.crash(survive_none)
        node.start()
    run(cluster, 2 * TTL, holder)
    assert not holder.held.done
    ended = holder.client.propose(encode(EndLeases([holder.lease])), for_store=True)
    cluster.wait(ended)
    assert not holder.exists()
    query = holder.client.query(command=encode(GetPrefix("alive/")), for_store=True)
    cluster.wait(query)
    assert holder.key.encode() not in query.result[0]  # type: ignore[index, operator]


def test_leases_that_have_ended_take_no_memory() -> None:
    """Each put with a ttl ends the lease of the one before, long before its time. The last one still ends in time."""
    cluster = Cluster(1)
    client, leader = Holder(cluster).client, cluster.wait_for_leader()
    for ttl in (*[86_400.0] * 20, TTL):
        puts = Write([KeyChange(f"session/{number}", b"", 0, ttl) for number in range(100)])
        cluster.wait(client.propose(encode(puts), for_store=True))
    assert len(leader.replica.cluster.leases._due) < 500
    cluster.world.run(TTL + 2 * ELECTION)
    assert len(leader.applier.state.built_in.store) == 1
