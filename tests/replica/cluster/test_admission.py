"""Member lists beside a permanent learner, and with a first node that restarts while it creates the cluster."""

import pytest

from octopii.sim.world.client import SimulatedClient
from octopii.sim.world.node import Observer
from octopii.wire.requests import MemberChange, MemberOperation
from tests.replica.cluster.member_lists import LONG, A, B, C, D, listed_cluster, settle, switch_off


def test_a_learner_that_is_in_no_list_does_not_keep_new_nodes_out():
    """A permanent learner is started with an id, and the leader still has the short list."""
    cluster = listed_cluster()
    learner = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=9, address="127.0.0.1:5009")
    cluster.run_task(cluster.change(learner, done=lambda: 9 in cluster.members()))
    cluster.world.run_until(lambda: not cluster.running_tasks, what="there is a learner")
    cluster.run_task(cluster.grow(1, keeps_disks=False, rolls=False))
    cluster.world.run_until(lambda: 4 in cluster.voters(), what="the new node votes")
    assert cluster.member_names()[4] == D


def create_and_stop(cluster, *names):
    """Stop these nodes at the moment when the first one has created a cluster."""
    first = cluster.by_name[A]
    cluster.world.run_until(lambda: first.up and not first.replica.identity.is_empty, what="a cluster is created")
    for name in names:
        cluster.by_name[name].kill()


@pytest.mark.slow
def test_a_disk_with_an_unfinished_cluster_does_not_complete_it_beside_another():
    """Both clusters were created with the empty disks of B and C. B has joined the second, C joins the first."""
    cluster = listed_cluster(start=False)
    world, (a, b, c) = cluster.world, cluster.by_name.values()
    world.observer = Observer()  # the invariants are those of one cluster, and nobody restarts a node
    cluster.start()
    create_and_stop(cluster, A, B, C)
    world.run(0.1)  # B and C must not get what A has sent, or they would remember its cluster
    first_disk = a.vfs
    a.wipe()
    for node in (a, b, c):
        node.start()
    create_and_stop(cluster, C)
    written = SimulatedClient(world, "first", addresses=[A]).propose(b"SET key value")
    world.run_until(lambda: written.done, what="the second cluster has data")
    assert written.error is None
    a.kill()
    a.attach(first_disk)
    a.start()
    c.start()
    world.run(LONG)
    if not c.up:  # it has taken its id
        c.start()
    refused = SimulatedClient(world, "second", addresses=[A]).propose(b"SET other value")
    world.run(LONG)
    assert a.replica.identity.identity.cluster_id != b.replica.identity.identity.cluster_id
    assert a.replica.membership.members.pending_voters == {2, 3}
    assert not refused.done or refused.error is not None


def test_a_founder_that_has_restarted_completes_the_cluster_when_all_are_back():
    """Its cluster is the only one."""
    cluster = listed_cluster(start=False)
    cluster.start()
    create_and_stop(cluster, A)
    switch_off(cluster, C)
    cluster.world.run(LONG)
    cluster.held_back = None
    cluster.launch(cluster.by_name[C])
    assert settle(cluster) == [1, 2, 3]


def remove_and_keep_running(cluster):
    """Remove C. Its name no longer leads to its node."""
    old = cluster.by_name[C]
    cluster.protected.clear()
    cluster.run_task(cluster.remove_member(3, switch_off=False))
    cluster.world.run_until(lambda: old.replica.availability.was_removed and not cluster.running_tasks)
    old.address = "127.0.0.1:7000"
    return old


@pytest.mark.slow
def test_a_removed_node_that_still_runs_does_not_keep_the_place_of_its_successor():
    """It has taken the learner that `octopii member set` has added, but the leader never reaches it."""
    cluster = listed_cluster()
    old = remove_and_keep_running(cluster)
    cluster.run_task(cluster.add_seat(C))
    cluster.world.run_until(lambda: old.id == 4 and old.up, what="the removed node has the new id")
    cluster.by_name[C] = cluster.build(C, cluster.names)
    cluster.launch(cluster.by_name[C])
    assert settle(cluster) == [1, 2, 5]
    cluster.world.run(LONG)
    assert cluster.members() == [1, 2, 5]
    assert old.up


def test_an_empty_node_goes_before_a_removed_one():
    """Both are asking when the learner is added, and the removed one is first."""
    cluster = listed_cluster()
    old, leader = remove_and_keep_running(cluster), cluster.leader.replica.cluster
    old.pause()
    cluster.run_task(cluster.add_seat(C))
    cluster.world.run_until(lambda: not cluster.running_tasks)
    new = cluster.by_name[C] = cluster.build(C, cluster.names)
    cluster.launch(new)
    cluster.world.run_until(lambda: new.replica.cluster.joining.needs_restart, what="the empty node has its id")
    switch_off(cluster, C)
    old.resume()
    cluster.world.run(LONG)
    assert (
        "an empty node has taken over" in leader.joining.answer(old.replica.cluster.joining.question()).admission.text
    )
    cluster.held_back = None
    cluster.launch(new)
    assert settle(cluster) == [1, 2, 4]
