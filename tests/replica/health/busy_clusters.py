"""A simulated cluster with the default timeouts under steady calls, and the faults that make a node slow."""

import math
import random

from octopii import ClientLimits, ConnectionSettings
from tests.replica.slow_clusters import slow_cluster

LIMITS = ClientLimits(connection=ConnectionSettings(silence_timeout=math.inf))
"""The defaults, except that simulated nodes send no signs of life."""


class BusyCluster:
    """Makes a call every `pause` seconds on average, and records what the nodes make of their waits."""

    def __init__(self, *, seed=1, pause=0.2, **settings):
        self.cluster = slow_cluster(seed=seed, **settings)
        self.world = self.cluster.world
        self.nodes = list(self.cluster.nodes.values())
        self.rng = random.Random(seed)
        self.pause = pause
        self.client = self.cluster.client(limits=LIMITS)
        self.cluster.write(self.client)
        self.first_leader = self.cluster.leader
        self.elections = []
        """When each new term was seen."""
        self.most_sick = 0
        self._term = self.first_leader.replica.raft.term
        self._call()

    def _call(self):
        if all(call.done for call in self.client.calls[-2:-1]):
            self.client.propose(self.cluster.name(), timeout=60.0)
        self.world.at(self.rng.uniform(0, 2 * self.pause), self._call)

    def run(self, seconds, each_step=lambda: None):
        """Let time pass in steps of 0.1 s. No call may fail."""
        for _ in range(round(10 * seconds)):
            each_step()
            self.world.run(0.1)
            running = [node.replica for node in self.nodes if node.up]
            term = max(replica.raft.term for replica in running)
            self.elections += [self.world.now] * (term - self._term)
            self._term = term
            self.most_sick = max(self.most_sick, sum(replica.availability.is_sick for replica in running))
        assert [call.error for call in self.client.calls if call.error] == []


def starve(node, stopped=0.4, running=0.04):
    """Let a process run only now and then."""
    node.pause()
    node.world.at(stopped, node.resume)
    node.world.at(stopped + running, lambda: starve(node, stopped, running))


def move_away(node, round_trip):
    """Delay all messages between a node and the others."""
    for peer in node.world.nodes.keys() - {node.id}:
        node.world.network.slow_down(node.id, peer, round_trip / 2)
        node.world.network.slow_down(peer, node.id, round_trip / 2)


def seen_by(observer, node):
    """Return the fitness of a node and what it waits for, from the status of a member."""
    member = observer.replica.status.report()["members"][str(node.id)]
    return member["fitness"], member["waits_for"]


def is_ready(node):
    return not node.replica.status.readiness.missing()
