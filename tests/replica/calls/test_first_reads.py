"""The reads of a new cluster wait for its cluster version, as its commands do."""

import pytest

from octopii import StateMachine
from octopii.replica.calls.upgrades import BOOTSTRAP_ELECTIONS
from octopii.state_machine import cluster_version_of
from octopii.store.messages import GetKey, encode
from octopii.version import BASE_VERSION, CLUSTER_VERSION
from octopii.wire.requests import Consistency, Query, StoreQuery
from octopii.wire.subscriptions import Event, Observe
from tests.replica.deploys import deploy, running

NEWEST = b"%d" % CLUSTER_VERSION


class Versions(StateMachine):
    """Tells by which rules a query runs."""

    def apply(self, command):
        return b""

    def query(self, command):
        return b"%d" % cluster_version_of(self.clock)

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


def query(consistency=Consistency.LINEARIZABLE, timeout=10.0):
    return Query(1, consistency, [b"version"], timeout_ns=int(timeout * 1e9))


def new_cluster(members=3):
    """Return a cluster at the moment when it has its first leader."""
    cluster = running(*[Versions] * members)
    cluster.wait_for_leader()
    assert cluster.leader.replica.calls.cluster_upgrades.active_version == 1
    return cluster


def timed_reply(cluster, request):
    began = cluster.world.now
    return cluster.reply(cluster.leader, request), cluster.world.now - began


@pytest.mark.slow_variants
@pytest.mark.parametrize("consistency", Consistency)
@pytest.mark.parametrize("members", [1, 3])
def test_first_query_sees_the_newest_version(members, consistency):
    """By the rules of version 1, it could not return a `Counter`."""
    cluster = new_cluster(members)
    assert cluster.reply(cluster.leader, query(consistency)).results == [NEWEST]


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(3))
def test_query_before_the_bootstrap_sees_the_newest_version_on_every_member(seed):
    """A client sends it again and again, until a node answers."""
    cluster = running(Versions, Versions, Versions, seed=seed)
    calls = [cluster.client(at=node_id).query(command=b"version") for node_id in cluster.nodes]
    cluster.wait(*calls)
    assert [call.result for call in calls] == [[NEWEST]] * 3


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_stale_read_before_the_bootstrap_sees_the_newest_version(members):
    """An embedded node has started before its cluster exists."""
    cluster = running(*[Versions] * members)
    assert cluster.reply(cluster.nodes[members], query(Consistency.STALE)).results == [NEWEST]


def test_stale_read_of_a_node_that_stays_alone_waits_only_after_its_start():
    """It needs no cluster."""
    cluster = running(Versions, Versions, Versions)
    cluster.nodes[1].kill()
    cluster.nodes[2].kill()
    node = cluster.nodes[3]
    cluster.world.run(BOOTSTRAP_ELECTIONS * node.config.election_timeout + 0.1)
    replies = cluster.request(node, query(Consistency.STALE))
    cluster.world.run(0.05)
    assert [reply.results for reply in replies] == [[b"1"]]


def test_first_observed_result_sees_the_newest_version():
    """The activation changes no state, so an earlier result would stay."""
    cluster = new_cluster()
    replies = cluster.request(cluster.leader, Observe(1, b"version"))
    cluster.world.run(0.5)
    assert [reply.result for reply in replies if isinstance(reply, Event)] == [NEWEST]


def test_query_waits_for_half_of_its_timeout_at_most():
    """The activation waits for a member that has failed, and most queries work without it."""
    cluster = new_cluster()
    cluster.nodes[3].kill()
    reply, seconds = timed_reply(cluster, query(timeout=0.2))
    assert reply.results == [b"1"]
    assert 0.08 < seconds < 0.2


def test_query_of_a_key_does_not_wait():
    """No cluster version changes its result."""
    cluster = new_cluster()
    cluster.nodes[3].kill()
    cluster.reply(cluster.leader, StoreQuery(1, Consistency.LINEARIZABLE, [encode(GetKey("key"))]))
    assert cluster.leader.replica.calls.cluster_upgrades.active_version == 1


@pytest.mark.slow
def test_query_beside_an_older_member_waits_for_no_newer_version():
    """Such a cluster keeps the version of its oldest member."""
    cluster = running(Versions, Versions, Versions, cluster_version=CLUSTER_VERSION + 1)
    cluster.nodes[3].kill()
    deploy(cluster, 3, Versions, cluster_version=BASE_VERSION)
    cluster.world.run_until(cluster.is_complete, what="the cluster is complete")
    reply, seconds = timed_reply(cluster, query())
    assert reply.results == [b"%d" % BASE_VERSION]
    assert seconds < 0.2
