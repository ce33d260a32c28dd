"""Simulated clusters whose class reads a price that its program's name does not show."""

from functools import cache

from octopii import ClientLimits, ConnectionSettings, TypedStateMachine, command, query
from tests.replica.deploy import rollouts
from tests.replica.deploys import outcome, result, running


@cache
def priced(price):
    """Return the class as it behaves on a host with this price."""

    class Shop(TypedStateMachine, transactional=True):
        visits: int = 0
        sold: list[int]

        @command
        def visit(self) -> None:
            self.visits += 1

        @command
        def buy(self) -> int:
            self.sold.append(price)
            return price

        @query
        def listed(self) -> list[int]:
            return list(self.sold)

    return Shop


Shop = priced(100)
BUY = Shop.buy.encode()
VISIT = Shop.visit.encode()
LISTED = Shop.listed.encode()


def started(*prices, **settings):
    """Return a cluster with one node for each price. Node 1 leads, and no command has used a price yet."""
    settings = {"rolling_deploys": True, "digest_interval": 60.0} | settings
    cluster = running(*map(priced, prices), code="a", **settings)
    result(cluster, VISIT)
    cluster.world.run(1.0)
    assert cluster.leader.id == 1
    return cluster


def buy(cluster):
    return Shop.buy.decode(result(cluster, BUY))


def start(cluster, node_id, price, **settings):
    """Start a node, after a clean stop if it runs."""
    rollouts.start(cluster, node_id, "a", priced(price), **settings)


def client_at(cluster, node_id):
    """Return a client that stays with one node, and has its session."""
    client = cluster.client(at=node_id, limits=ClientLimits(connection=ConnectionSettings(follow_leader=False)))
    cluster.wait(client.propose(VISIT))
    return client


def served(cluster):
    """Return the prices that a linearizable read finds, for each node that is ready after a while."""
    cluster.world.run(4.0)
    ready = [each for each in cluster.nodes if rollouts.is_ready(cluster, each)]
    return {each: Shop.listed.decode(outcome(cluster, LISTED, at=each).result[0]) for each in ready}


def everywhere(*prices):
    return {each: list(prices) for each in (1, 2, 3)}
