"""A simulated cluster whose calls take time, under load that does not wait for answers."""

import itertools
import random

from octopii.sim.world.client import DEFAULT_LIMITS, sticky
from tests.replica.journal import Journal
from tests.replica.slow_clusters import slow_cluster

COST = 0.04
CAPACITY = 25
CHEAP = 0.00001
TIMEOUT = 10.0


def cost_of(command):
    """A command or query ends with its cost in seconds."""
    return float(command.partition(b" ")[2] or CHEAP)


def seconds(call):
    return call.ended_at - call.started_at


def failures(calls):
    return [call.error for call in calls if call.error is not None]


class CostlyJournal(Journal):
    def __init__(self, ledger, spend):
        super().__init__(ledger)
        self.trouble = spend

    def query(self, command):
        self.trouble(command)
        return super().query(command)


class LoadedCluster:
    """It has the default timeouts, and so have its clients."""

    def __init__(self, seed=1, **changes):
        self.cluster = slow_cluster(
            seed=seed, state_machine=lambda ledger: CostlyJournal(ledger, self._spend), **changes
        )
        self.world = self.cluster.world
        self.rng = random.Random(seed)
        self.leader = self.cluster.leader
        self._first_term = self.leader.replica.raft.term

    def _spend(self, command):
        self.world.spent_seconds += cost_of(command)

    @property
    def elections(self):
        return self.cluster.leader.replica.raft.term - self._first_term

    def client(self, node=None):
        """Return a client with a session, which follows the leader or stays at a node."""
        limits = DEFAULT_LIMITS if node is None else sticky(DEFAULT_LIMITS)
        client = self.cluster.client(at=node and node.id, limits=limits)
        self.cluster.write(client)
        return client

    def write(self, client, cost=COST, **options):
        return client.propose(b"%b %f" % (self.cluster.name(), cost), **options)

    def read(self, client, cost=COST, **options):
        return client.query(command=b"count %f" % cost, **options)

    def offer(self, call, clients, rate, duration, *, after=0.0):
        """Let the clients begin `rate` calls a second, round robin. The returned list grows as they do."""
        calls, callers = [], itertools.cycle(clients)
        for number in range(int(rate * duration)):
            self.world.at(after + number / rate, lambda: calls.append(call(next(callers))))
        return calls

    def goodput(self, calls, duration):
        """The share of the time, from the first call on, in which the state machine has worked for a waiting caller."""
        end = calls[0].started_at + duration
        return sum(cost_of(call.commands[0]) for call in calls if call.result and call.ended_at < end) / duration

    def check(self):
        """Wait for all calls, and compare their outcomes with what was applied."""
        self.cluster.recover()
        self.cluster.check()
