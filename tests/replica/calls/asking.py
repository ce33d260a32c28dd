"""Sends queries straight to one node of a simulated cluster."""

from octopii.wire.requests import Consistency, Query


def query(*commands, consistency=Consistency.LINEARIZABLE, timeout=10.0):
    return Query(request_id=1, consistency=consistency, commands=list(commands), timeout_ns=int(timeout * 1e9))


def results_of(cluster, replies):
    cluster.world.run_until(lambda: bool(replies) and not replies[-1].more, what="the query has its results")
    return [found for reply in replies for found in reply.results]


def ask(cluster, node, *commands, **options):
    return results_of(cluster, cluster.request(node, query(*commands, **options)))
