"""Simulated clusters that replay their logs slowly after a crash, so that a read can arrive meanwhile."""

from msgspec.structs import replace

from octopii.replica import replica
from octopii.sim.filesystem import survive_none
from octopii.wire.entries import CompareDigests
from tests.replica.integrity.prices import buy, started


def crashed(**settings):
    """Return a cluster that has sold three times, and has then lost its power."""
    cluster = started(100, 100, 100, **settings)
    for _ in range(3):
        buy(cluster)
    for _ in range(5):  # entries without the user's commands, which no checkpoint follows
        cluster.world.run(0.5)
        cluster.leader.enter(lambda: cluster.leader.replica.calls.proposals.propose_system(CompareDigests()))
    cluster.world.run(2.0)
    for node in cluster.nodes.values():
        node.crash(survive_none)
    return cluster


def replay_one_entry_at_a_time(monkeypatch):
    monkeypatch.setattr("octopii.raft.log.MAX_ENTRIES_PER_READ", 1)
    create = replica.raft_config
    monkeypatch.setattr(replica, "raft_config", lambda *a, **k: replace(create(*a, **k), max_applying_bytes=1))
