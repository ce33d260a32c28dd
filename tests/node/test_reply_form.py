"""A node skips the canonical form only for its replies to queries, whose bytes nobody compares."""

from typing import Any

import msgspec
import pytest

from octopii import TypedStateMachine, command, query
from octopii.testing.cluster import LocalCluster
from tests.node.cluster import wait_for_cluster_version
from tests.replica.deploys import result, running


class Price(msgspec.Struct, omit_defaults=True, frozen=True):
    currency: str = "EUR"


class Shop(TypedStateMachine, transactional=False):
    """The canonical form of each result omits the currency, which is only a copy of the default."""

    @query
    def price(self) -> Price:
        return Price("eur".upper())

    @query
    def untyped_price(self) -> Any:
        return Price("eur".upper())

    @command
    def quote(self) -> bytes:
        return self.query(Shop.price.encode())


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    with LocalCluster(Shop, nodes=1, directory=directory) as cluster, cluster.client as client:
        wait_for_cluster_version(cluster)
        yield client


def test_reply_to_a_query_keeps_its_form(client):
    """The caller decodes an equal value, and the node saves a walk through the result."""
    assert b"EUR" in client.query(Shop.price.encode())
    assert client.call(Shop.price) == Price()


def test_untyped_reply_is_canonical(client):
    """Its caller gets a dict, whose keys must not depend on the member."""
    assert client.call(Shop.untyped_price) == {}


def test_observed_result_is_canonical(client):
    """Other bytes would be an event, although nothing has changed."""
    assert b"EUR" not in next(client.observe(Shop.price.encode()))


def test_query_inside_a_command_is_canonical(client):
    """Members compare what the command returns, whether or not they have just answered a query."""
    client.call(Shop.price)
    assert b"EUR" not in client.call(Shop.quote)


@pytest.mark.slow
def test_simulated_reply_is_canonical():
    """The simulator compares it with the result of its model."""
    cluster = running(Shop)
    result(cluster, Shop.quote.encode())  # the cluster version is active before the first command
    call = cluster.client().query(command=Shop.price.encode())
    cluster.wait(call)
    assert call.result == [msgspec.msgpack.encode({})]
