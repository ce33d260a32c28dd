"""Whom `ClusterReader` asks, and which status counts if the replies contradict each other."""

from types import SimpleNamespace

import pytest

from octopii.cli.cluster_reader import ClusterReader
from octopii.errors import NotApplied, WrongCluster

A, B, C, D, TUNNEL = (f"127.0.0.1:{port}" for port in range(5001, 5006))
MEMBERS = {1: A, 2: B, 3: C}


class FakeCluster:
    """Stands for the option `--cluster`, and for the nodes behind it."""

    def __init__(self, *given):
        self.addresses = list(given)
        self.statuses = {}
        self.relayed = {}
        self.dialled = []
        self.reader = ClusterReader(self, timeout=1.0)

    def start(self, address, node_id, members=MEMBERS, *, connected=(), **fields):
        listed = {str(each): {"address": at, "connected": each in connected} for each, at in members.items()}
        status = {"id": node_id, "cluster_id": "c1", "members": listed, "removed": []}
        self.statuses[address] = status | {"applied_index": 5, "commit_index": 5} | fields

    def start_members(self, **fields):
        for node_id, address in MEMBERS.items():
            self.start(address, node_id, **fields)

    def connect_to(self, address, *, timeout):
        def node_status(node_id=0):
            if not node_id:
                self.dialled.append(address)
            status = self.relayed.get(node_id) if node_id else self.statuses.get(address)
            if status is None:
                raise NotApplied("down")
            return status

        return SimpleNamespace(node_status=node_status, close=lambda: None)

    def read(self):
        return [(node.get("id"), node["address"], node.get("error")) for node in self.reader.read()]


ALL_REPLY = [(1, A, None), (2, B, None), (3, C, None)]


def test_a_member_is_dialled_only_if_no_node_passes_the_request_on():
    """Node 1 is connected to both, but the request for node 3 fails."""
    cluster = FakeCluster(A)
    cluster.start_members(connected={2, 3})
    cluster.relayed[2] = cluster.statuses[B]
    assert cluster.read() == ALL_REPLY
    assert cluster.dialled == [A, C]


def test_a_node_with_two_given_addresses_is_shown_at_the_first():
    cluster = FakeCluster(TUNNEL, A)
    cluster.start_members()
    cluster.start(TUNNEL, 1)
    assert cluster.read() == [(1, TUNNEL, None), (2, B, None), (3, C, None)]


@pytest.mark.parametrize("given", [(A, B), (B, A)])
def test_the_node_that_has_applied_most_decides_about_an_address(given):
    cluster = FakeCluster(*given)
    cluster.start(A, 1)
    cluster.start(B, 2, MEMBERS | {3: D}, applied_index=6)
    assert cluster.read()[2] == (3, D, "down")


def test_a_member_is_found_that_only_another_member_knows():
    cluster = FakeCluster(A)
    cluster.start_members()
    cluster.start(B, 2, MEMBERS | {4: D})
    assert cluster.read() == [*ALL_REPLY, (4, D, "down")]


def test_a_removed_member_is_left_out_although_a_lagging_node_lists_it():
    cluster = FakeCluster(A, B)
    cluster.start(A, 1)
    cluster.start(B, 2, {1: A, 2: B}, removed=[3], applied_index=6)
    assert cluster.read() == ALL_REPLY[:2]


def test_a_member_is_shown_although_its_successor_has_its_address():
    cluster = FakeCluster(A)
    cluster.start_members()
    cluster.start(C, 4)
    assert cluster.read()[2:] == [(3, C, "node 4 runs at this address"), (4, C, None)]


def test_a_member_without_an_address_is_not_dialled():
    cluster = FakeCluster(A)
    cluster.start(A, 1, {1: A, 2: ""})
    assert cluster.read() == [(1, A, None), (2, "", "it has no address")]
    assert cluster.dialled == [A]


def test_a_given_address_that_fails_is_shown_once():
    """It is shown as its member if it has one, and otherwise at the end."""
    cluster = FakeCluster(TUNNEL, C, A)
    cluster.start_members()
    del cluster.statuses[C]
    assert cluster.read() == [*ALL_REPLY[:2], (3, C, "down"), (None, TUNNEL, "down")]
    assert cluster.dialled.count(C) == 1


def test_the_members_are_remembered_when_the_given_node_stops():
    cluster = FakeCluster(A)
    cluster.start_members()
    cluster.read()
    del cluster.statuses[A]
    assert cluster.read() == [(1, A, "down"), *ALL_REPLY[1:]]


def test_the_lag_is_measured_from_the_highest_commit_index():
    cluster = FakeCluster(A)
    cluster.start_members()
    cluster.start(B, 2, applied_index=7, commit_index=8)
    assert [node["lag"] for node in cluster.reader.read()] == [3, 1, 3]


def test_nodes_of_two_clusters_are_an_error_even_with_the_same_id():
    cluster = FakeCluster(A, D)
    cluster.start_members()
    cluster.start(D, 1, cluster_id="c2")
    with pytest.raises(WrongCluster, match=f"{D} belongs to cluster c2"):
        cluster.read()


@pytest.mark.parametrize("given", [(C, B), (C, A), (A,)])
def test_an_empty_node_does_not_hide_the_member_whose_id_it_shows(given):
    """The first member of the list was removed earlier, so the position of the wiped node 3 is 2."""
    cluster, members = FakeCluster(*given), {2: B, 3: C, 4: A}
    cluster.start(A, 4, members)
    cluster.start(B, 2, members)
    cluster.start(C, 2, {}, cluster_id="")
    assert cluster.read() == [(2, B, None), (3, C, "node 2 runs at this address"), (4, A, None)]


def test_an_empty_node_is_shown_in_the_place_of_the_member_that_it_replaces():
    cluster = FakeCluster(A, C)
    cluster.start_members()
    cluster.start(C, 3, {}, cluster_id="")
    assert cluster.read() == ALL_REPLY
