"""Queries whose results a client confirms with witnesses, in simulated clusters."""

from octopii.wire.requests import Consistency, ListWitnesses, WitnessedQuery
from tests.replica.integrity.prices import LISTED


def listed(cluster, node_id=1):
    return cluster.reply(cluster.nodes[node_id], ListWitnesses(1))


def query(term, witnesses):
    return WitnessedQuery(
        request_id=1, consistency=Consistency.LINEARIZABLE, commands=[LISTED], term=term, witnesses=witnesses
    )
