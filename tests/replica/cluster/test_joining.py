"""Simulated nodes with one member list: who creates the cluster, who is admitted, and under which id."""

import logging

import msgspec
import pytest

from octopii.config import MAX_PEERS
from octopii.errors import ConfigError
from octopii.replica.apply.members import Member
from octopii.replica.disk.data_directory import DataDirectory
from octopii.sim.nemesis.scaling import STRANGER, ListedCluster
from octopii.sim.world.client import SimulatedClient
from octopii.wire.handshake import hash_names
from tests.replica.cluster.member_lists import LONG, A, B, C, D, listed_cluster, settle, switch_off, waits_for


def test_a_cluster_begins_when_the_last_listed_node_starts():
    """Until then the others name it. The ids are the positions in the list."""
    cluster = listed_cluster(start=False)
    for name in (A, B):
        cluster.by_name[name].start()
    cluster.world.run(LONG)
    assert all(node.replica.identity.is_empty and f"waiting for {C}" in waits_for(node) for node in cluster.running)
    cluster.by_name[C].start()
    assert settle(cluster) == [1, 2, 3]


@pytest.mark.parametrize("other", [[A, B, C, D], [B, A, C]])
def test_nodes_with_different_lists_create_no_cluster(other):
    """In the second case, two nodes are each the first of their list."""
    cluster = listed_cluster(start=False)
    cluster.by_name[B].config = cluster.by_name[B].config.replace(members=other)
    cluster.start()
    cluster.world.run(LONG)
    assert all(node.replica.identity.is_empty for node in cluster.running)
    assert f"{B} has another member list" in waits_for(cluster.by_name[A])


@pytest.mark.slow
def test_wiped_nodes_create_no_cluster_beside_a_member_with_data():
    """Not while it is down, and not when it runs. They name the recipe."""
    cluster = listed_cluster()
    switch_off(cluster, C)
    for name in (A, B):
        cluster.lose_disk(cluster.by_name[name])
        cluster.launch(cluster.by_name[name])
    cluster.world.run(LONG)
    cluster.held_back = None
    cluster.launch(cluster.by_name[C])
    cluster.world.run(LONG)
    for name in (A, B):
        assert cluster.by_name[name].replica.identity.is_empty
        assert f"{C} has data" in waits_for(cluster.by_name[name])
        assert "Loss of a majority" in waits_for(cluster.by_name[name])


@pytest.mark.slow
def test_wiped_nodes_with_an_old_short_list_hear_from_the_members_that_it_lacks():
    """The first node alone has the list of one node, with which the cluster began."""
    cluster = listed_cluster(1)
    cluster.run_task(cluster.grow(2, keeps_disks=False, rolls=False))
    settle(cluster)
    first = cluster.by_name[A]
    first.config = first.config.replace(members=[A])
    cluster.lose_disk(first)
    cluster.launch(first)
    cluster.world.run(LONG)
    assert first.replica.identity.is_empty
    assert "belongs to a cluster that lists this node" in waits_for(first)
    first.kill()
    cluster.set_names(cluster.names)
    assert settle(cluster) == [4, 2, 3]


@pytest.mark.slow
def test_disks_that_were_empty_one_after_the_other_are_not_enough():
    """B answers once. It may get data before C loses its own, so B has to answer again after C."""
    cluster = listed_cluster(start=False)
    cluster.start()
    first, world = cluster.by_name[A], cluster.world
    joining, ask = first.replica.cluster.joining, world.network.ask
    world.network.ask = lambda node, address: None if node is first else ask(node, address)
    for name in (A, B, C):
        world.run(1.0)
        joining.on_answer(name, cluster.by_name[name].replica.cluster.joining.answer(joining.question()))
    world.run(LONG)
    assert first.replica.identity.is_empty
    for name in (A, B, C):
        ask(first, name)
    world.network.ask = ask
    settle(cluster)


@pytest.mark.slow
def test_a_node_with_an_empty_disk_replaces_its_predecessor_under_a_new_id():
    """It is not ready while it is a learner, so that a rolling restart does not count on its vote."""
    cluster = listed_cluster()
    client = SimulatedClient(cluster.world, "client")
    written = client.propose(b"SET key value")
    cluster.world.run_until(lambda: written.done, what="a value is written")
    node = cluster.by_name[A]
    cluster.lose_disk(node)

    def is_ready() -> bool:
        return node.up and not node.replica.status.readiness.missing()

    cluster.world.run_until(is_ready, what="the successor is ready")
    assert node.replica.raft.is_voter
    assert settle(cluster) == [4, 2, 3]
    assert node.state_machine.query(b"GET key") == b"value"


def test_a_successor_is_not_ready_while_the_previous_voters_need_their_own_majority():
    """A slow disk delays the end of the joint membership. Emptying another node now would lose that majority."""
    cluster = listed_cluster()
    leader, slow, node = sorted(cluster.running, key=lambda each: not each.replica.node.leadership.is_leader)
    cluster.lose_disk(node)
    cluster.world.run_until(lambda: 4 in leader.replica.node.connected)
    slow.stall_disk(True)  # so the successor catches up as a learner
    cluster.world.run(0.2)
    slow.stall_disk(False)
    cluster.world.run_until(lambda: leader.replica.raft.conf_state.voters_outgoing)
    slow.stall_disk(True)
    cluster.world.run_until(lambda: node.up and node.replica.raft.is_voter and node.replica.cluster.catch_up.is_done)
    assert node.replica.status.readiness.missing() == ["it is not a voter yet"]

    slow.stall_disk(False)
    cluster.world.run_until(lambda: not node.replica.status.readiness.missing())


def test_nobody_is_told_to_check_the_address_of_a_predecessor():
    """While the successor catches up, the dials for both ids reach it."""
    cluster = listed_cluster()
    node = cluster.by_name[C]
    cluster.lose_disk(node)
    node.slow_apply = 1.0
    cluster.world.run_until(lambda: node.id == 4, what="the successor has its id")
    cluster.world.run(0.5)
    assert cluster.members() == [1, 2, 3, 4]
    assert [each.replica.cluster.peers.refusals for each in cluster.running] == [{}, {}, {}]


def test_a_second_process_with_the_first_name_creates_no_cluster():
    """With a list of one, nobody else could stop it."""
    cluster = listed_cluster(1, start=False)
    second = cluster.build(A, [A])
    second.address = "127.0.0.1:7000"
    cluster.start()
    cluster.world.run(LONG)
    assert second.replica.identity.is_empty
    assert settle(cluster) == [1]


@pytest.mark.slow
def test_a_node_that_claims_the_name_of_a_running_member_changes_nothing():
    """It is told why."""
    cluster = listed_cluster()
    second = cluster.build(C, cluster.names)
    second.address = "127.0.0.1:7000"
    second.start()
    cluster.world.run(LONG)
    assert cluster.members() == [1, 2, 3]
    assert f"node 3 has the name {C}, and is running" in waits_for(second)


def test_a_node_that_claims_the_name_of_a_stopped_member_does_not_evict_it():
    """It is not reached under that name. Its learner is removed when the member is back."""
    cluster = listed_cluster()
    switch_off(cluster, C)
    second = cluster.build(C, cluster.names)
    second.address = "127.0.0.1:7000"
    second.start()
    cluster.world.run_until(lambda: 4 in cluster.members(), what="there is a learner")
    cluster.world.run(LONG)
    cluster.held_back = None
    cluster.launch(cluster.by_name[C])
    assert settle(cluster) == [1, 2, 3]


@pytest.mark.slow
def test_a_node_of_another_list_is_not_admitted():
    """One of its addresses is wrong, and leads to this cluster."""
    cluster = listed_cluster()
    stranger = cluster.build(STRANGER, [STRANGER, B])
    stranger.start()
    cluster.world.run(LONG)
    assert cluster.members() == [1, 2, 3]
    assert f"its own list lacks the member {A}" in waits_for(stranger)
    assert stranger.replica.identity.is_empty


@pytest.mark.slow
def test_a_removed_node_stays_out_until_it_has_a_seat_and_then_keeps_its_log():
    """It was down at its removal, and its list has its name all the time."""
    cluster = listed_cluster()
    node = cluster.by_name[C]
    switch_off(cluster, C)
    cluster.run_task(cluster.remove_member(3, switch_off=False))
    cluster.world.run_until(lambda: not cluster.running_tasks, what="node 3 is removed")
    cluster.held_back = None
    cluster.launch(node)
    last = node.replica.store.last_index()
    cluster.world.run(LONG)
    assert cluster.members() == [1, 2]
    assert "octopii member set" in waits_for(node)
    cluster.run_task(cluster.add_seat(C))
    cluster.world.run_until(lambda: node.id == 4, what="the node has a new id")
    assert node.replica.store.last_index() >= last > 0
    assert settle(cluster) == [1, 2, 4]


def test_members_find_each_other_when_all_names_have_changed():
    """The log has only the old addresses."""
    cluster = listed_cluster()
    nodes, names = list(cluster.by_name.values()), [f"127.0.0.1:{port}" for port in (8001, 8002, 8003)]
    for node, name in zip(nodes, names, strict=True):
        node.kill()
        node.address, node.config = name, node.config.replace(members=names, bind_addr=name)
    cluster.world.run_until(lambda: sorted(cluster.member_names().values()) == names, what="the log has the names")
    assert cluster.members() == [1, 2, 3]


def test_a_cluster_at_its_maximum_admits_no_further_name():
    """A longer member list would not fit the messages that carry it."""
    cluster = listed_cluster(1)
    cluster.world.run_until(lambda: cluster.leader is not None, what="there is a leader")
    leader = cluster.by_name[A].replica
    leader.membership.members.by_id |= {node_id: Member(f"host:{node_id}") for node_id in range(2, MAX_PEERS + 2)}
    question = msgspec.structs.replace(
        leader.cluster.joining.question(), address=B, cluster_id=b"", members=hash_names([A, B])
    )
    assert "64 members, its maximum" in leader.cluster.joining.answer(question).admission.text


def test_no_empty_cluster_is_created_while_another_node_has_a_backup_to_restore():
    """Only the first node restores. Without the option there, the backup would be ignored."""
    cluster = listed_cluster(start=False)
    cluster.start()
    cluster.by_name[C].replica.cluster.joining.restores = True
    cluster.world.run(LONG)
    assert all(node.replica.identity.is_empty for node in cluster.running)
    assert all(f"start {A} with octopii serve --restore" in waits_for(node) for node in cluster.running)


@pytest.mark.slow
def test_waiting_for_another_reason_is_not_logged_as_resolved(caplog):
    """The missing node starts, but with another list."""
    caplog.set_level("INFO", "octopii")
    cluster = listed_cluster(start=False)
    cluster.by_name[C].config = cluster.by_name[C].config.replace(members=[C, A, B])
    for name in (A, B, C):
        cluster.by_name[name].start()
        cluster.world.run(LONG)
    assert f"{C} has another member list" in caplog.text
    assert "resolved" not in caplog.text


def test_a_list_in_another_order_does_not_lead_to_the_data_of_another_member():
    """On one host, the default directory of the new position exists. A directory that was chosen is accepted."""
    cluster = listed_cluster(start=False)
    first = cluster.by_name[A]
    first.config = first.config.replace(data_dir="octopii-1")
    cluster.start()
    settle(cluster)
    switch_off(cluster, A)
    disk, config = first.vfs, first.config.replace(members=[C, A, B], advertise_addr=C)
    with pytest.raises(ConfigError, match=f"has the data of {A}"):
        DataDirectory(config, vfs=disk, storage_id=b"s" * 16)
    DataDirectory(config.replace(data_dir="./octopii-1"), vfs=disk, storage_id=b"s" * 16).log.close()


def test_nodes_that_are_taken_back_cause_no_warning_about_addresses():
    """Each answers with its old id until it has restarted, and then dials the old ids that its log has."""
    cluster = listed_cluster(5)
    cluster.run_task(cluster.shrink(2, lingers=0.0))
    settle(cluster)
    refusals = set()

    def is_done() -> bool:
        refusals.update(text for node in cluster.running for text in node.replica.cluster.peers.refusals.values())
        return cluster.is_settled and not cluster.running_tasks

    cluster.run_task(cluster.grow(2, keeps_disks=True, rolls=False))
    cluster.world.run_until(is_done, what="they are back")
    assert not refusals


def cluster_of_classes(*class_names: str) -> ListedCluster:
    """Start nodes whose state machines have these names."""
    cluster = listed_cluster(start=False)
    for node, class_name in zip(cluster.by_name.values(), class_names, strict=True):
        node.class_name = class_name
    cluster.start()
    return cluster


def test_nodes_with_different_state_machines_create_no_cluster():
    """They would disagree at the first command, and the directories would then be bound to their classes."""
    cluster = cluster_of_classes("Other", "Shop", "Shop")
    cluster.world.run(LONG)
    assert all(node.replica.identity.is_empty for node in cluster.running)
    assert f"{B} runs another state machine than Other" in waits_for(cluster.by_name[A])


@pytest.mark.slow
def test_a_node_with_another_state_machine_is_admitted_only_after_its_correction():
    """Its directory stays empty, so the right class can start in it."""
    cluster = cluster_of_classes("Shop", "Shop", "Shop")
    settle(cluster)
    node = cluster.by_name[C]
    node.class_name = "Other"
    cluster.lose_disk(node)
    cluster.launch(node)
    cluster.world.run(LONG)
    assert cluster.members() == [1, 2, 3]
    assert "the cluster runs the state machine Shop" in waits_for(node)
    node.class_name = "Shop"
    node.kill()
    assert settle(cluster) == [1, 2, 4]


def test_a_wiped_node_under_another_name_does_not_join_beside_its_predecessor():
    """As with localhost for 127.0.0.1. The old name would stay a voter, and the next failure would stop the cluster."""
    cluster = listed_cluster()
    switch_off(cluster, C)
    cluster.by_name[D] = node = cluster.build(D, [A, B, D])
    cluster.set_names([A, B, D])
    for name in (A, B):
        cluster.by_name[name].kill()
    cluster.launch(node)
    cluster.world.run(2 * LONG)
    assert cluster.members() == [1, 2, 3]
    assert f"octopii member remove {C}" in waits_for(node)


@pytest.mark.slow
def test_a_member_that_starts_under_another_name_warns(caplog):
    """As with localhost for 127.0.0.1. It is renamed, because its host may have moved. The remedy undoes that."""
    cluster = listed_cluster()
    node = cluster.by_name[C]

    def restart_as(name):
        caplog.clear()
        node.kill()
        node.config, node.address = node.config.replace(members=[A, B, name], advertise_addr=name), name
        members = cluster.by_name[A].replica.directory.membership
        cluster.world.run(LONG)
        assert members.members.by_id[3].address == name
        return [text for _, level, text in caplog.record_tuples if level == logging.WARNING and "renames" in text]

    assert restart_as(C) == []
    [warning] = restart_as(D)
    assert f"starts as {D}, but its data directory belongs to the member {C}" in warning
    assert f"restart it with {C} in --members" in warning
    assert restart_as(D) == []
    restart_as(C)


def test_new_member_does_not_report_its_removal():
    """Until its next tick, it still remembers what it has waited for."""
    cluster = listed_cluster(start=False)
    cluster.start()
    node = cluster.by_name[A]
    cluster.world.run_until(lambda: node.up and not node.replica.identity.is_empty, what="it has a cluster")
    assert node.replica.cluster.bootstrap.waiting_for == ""
