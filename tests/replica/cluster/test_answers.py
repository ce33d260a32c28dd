"""What one answer to its question does to a node with a member list."""

import msgspec
import pytest

from octopii.errors import LogFull
from octopii.sim.world.node import Observer
from octopii.wire.handshake import Admission
from tests.replica.cluster.member_lists import LONG, A, B, C, D, E, listed_cluster, settle, waits_for


class Asker:
    """A node whose questions only the test answers."""

    def __init__(self, *, has_data):
        cluster = self.cluster = listed_cluster(start=has_data)
        cluster.world.observer = Observer()  # nobody restarts a node
        cluster.world.network.ask = lambda node, address: self.asked.append(address) if node is self.node else None
        self.asked = []
        self.node = cluster.by_name[A]
        if has_data:
            cluster.by_name[B].kill()  # a member asks only the nodes that it is not connected to
            self.node.kill()
        self.node.start()
        self.replica = self.node.replica
        self.joining = self.replica.cluster.joining
        self.wait_for_question(B)

    def wait_for_question(self, address):
        self.cluster.world.run_until(lambda: address in self.asked, limit=LONG)
        self.asked.remove(address)

    def answer(self, admission, *, address=B, **fields):
        fields = {"address": address, "node_id": 2, "admission": admission} | fields
        self.joining.on_answer(address, msgspec.structs.replace(self.joining.question(), **fields))

    @property
    def id_on_disk(self):
        return self.replica.identity.identity.node_id


def test_a_removed_node_stops_serving_and_keeps_its_id_until_it_gets_another():
    asker = Asker(has_data=True)
    asker.answer(Admission(is_removed=True))
    assert asker.replica.availability.was_removed
    assert (asker.id_on_disk, asker.joining.needs_restart) == (1, False)


def test_a_removed_node_takes_a_new_id_with_a_new_storage_id():
    asker = Asker(has_data=True)
    before = asker.replica.identity.identity
    asker.answer(Admission(is_removed=True, node_id=7))
    assert (asker.id_on_disk, asker.joining.needs_restart) == (7, True)
    assert asker.replica.identity.identity.storage_id != before.storage_id


def test_a_member_that_was_not_removed_keeps_its_id():
    asker = Asker(has_data=True)
    asker.answer(Admission(node_id=7))
    assert (asker.id_on_disk, asker.replica.availability.exclusion) == (1, None)


@pytest.mark.parametrize("cluster_id", [b"", b"x" * 16], ids=["empty", "foreign"])
def test_only_its_own_cluster_removes_or_renumbers_a_member(cluster_id):
    asker = Asker(has_data=True)
    asker.answer(Admission(is_removed=True, node_id=7), cluster_id=cluster_id)
    assert (asker.id_on_disk, asker.replica.availability.exclusion) == (1, None)


def test_an_answer_that_was_in_flight_does_not_change_the_new_id():
    asker = Asker(has_data=False)
    asker.answer(Admission(node_id=7))
    asker.answer(Admission(node_id=8), address=C)
    assert asker.id_on_disk == 7


def test_a_node_with_a_full_disk_takes_its_id_from_a_later_answer(monkeypatch):
    def fail(*_):
        raise LogFull("full", path="/node", needed=1)

    asker = Asker(has_data=False)
    with monkeypatch.context() as patch:
        patch.setattr(asker.replica.identity, "renumber", fail)
        asker.answer(Admission(node_id=7))
    assert not asker.joining.needs_restart
    asker.answer(Admission(node_id=7), address=C)
    assert (asker.id_on_disk, asker.joining.needs_restart) == (7, True)


def test_an_empty_node_stops_using_an_id_that_no_leader_repeats():
    asker = Asker(has_data=False)
    asker.answer(Admission(node_id=1), cluster_id=b"c" * 16)
    assert asker.replica.cluster.peers.has_id
    asker.cluster.world.run_until(lambda: not asker.replica.cluster.peers.has_id)


def test_an_empty_node_asks_only_the_latest_leader_that_its_list_lacks():
    asker = Asker(has_data=False)
    asker.answer(Admission(leader_address=D), cluster_id=b"c" * 16)
    asker.wait_for_question(D)
    asker.answer(Admission(leader_address=E), address=D, cluster_id=b"c" * 16)
    asker.cluster.world.run(LONG)
    assert E in asker.asked
    assert D not in asker.asked


@pytest.mark.parametrize(("leader", "is_blamed"), [(C, True), ("", False)])
def test_the_connection_to_the_leader_is_blamed_only_while_a_node_names_a_leader(leader, is_blamed):
    asker = Asker(has_data=False)
    asker.answer(Admission(leader_address=C), cluster_id=b"c" * 16)
    asker.joining.on_no_answer(C, "timed out")
    asker.wait_for_question(B)
    asker.answer(Admission(leader_address=leader), cluster_id=b"c" * 16)
    asker.wait_for_question(B)
    assert (f"cannot ask the leader at {C}: timed out" in asker.replica.leadership.waits_for) is is_blamed


def test_no_cluster_is_created_with_a_node_that_has_another_name():
    cluster = listed_cluster(start=False)
    node = cluster.by_name[C]
    node.config = node.config.replace(members=[A, B, D], advertise_addr=D)
    cluster.start()
    cluster.world.run(LONG)
    assert f"the node at {C} calls itself {D}" in waits_for(cluster.by_name[A])


def test_a_first_node_whose_empty_disk_has_another_id_creates_the_cluster_as_node_1():
    cluster = listed_cluster(start=False)
    first = cluster.by_name[A]
    first.start()
    first.replica.identity.renumber(7, first.replica.identity.identity.storage_id)
    first.replica.directory.sync()
    first.kill()
    for name in (B, C):
        cluster.by_name[name].start()
    assert settle(cluster) == [1, 2, 3]
