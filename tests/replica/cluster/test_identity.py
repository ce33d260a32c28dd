"""Who may join: bootstrap, wiped disks, other clusters, and removed members."""

from unittest import mock

import pytest

from octopii.errors import ConfigError, NoLeader, RefusedError, RemovedNode, WipedNode
from octopii.raft import ChangeRefused, MembershipChange, Role
from octopii.replica.disk.data_directory import DataDirectory
from octopii.sim.filesystem import survive_none
from octopii.sim.nemesis.cluster import node_config
from octopii.wire import requests
from octopii.wire.requests import MemberChange, MemberOperation
from tests.replica.clusters import Cluster, Node


def test_a_wiped_node_is_refused() -> None:
    """A member that returns with an empty disk is refused with a reason, and neither votes nor acknowledges."""
    cluster = Cluster(1)
    client = cluster.client()
    cluster.write(client, 5)
    node = cluster.nodes[2]
    node.crash(survive_none)
    node.wipe()
    node.start()
    cluster.world.run(2.0)
    assert isinstance(node.replica.availability.exclusion, WipedNode)
    assert node.replica.store.last_index() == 0
    assert node.replica.store.hard_state.vote == 0
    cluster.write(client, 5)


def test_a_wiped_node_makes_no_majority_with_a_cut_off_leader() -> None:
    """If two of three members have lost their disks, the third one alone commits nothing."""
    cluster = Cluster(2)
    client = cluster.client()
    cluster.write(client, 5)
    for node_id in (2, 3):
        cluster.nodes[node_id].crash(survive_none)
        cluster.nodes[node_id].wipe()
        cluster.nodes[node_id].start()
    asked = client.propose(cluster.name(), timeout=3.0)
    cluster.wait(asked)
    assert asked.error is not None
    assert all(isinstance(cluster.nodes[node_id].replica.availability.exclusion, WipedNode) for node_id in (2, 3))


def test_a_wiped_initial_leader_founds_no_second_cluster() -> None:
    """It is refused, because its peers already belong to a cluster."""
    cluster = Cluster(3)
    client = cluster.client()
    cluster.write(client, 5)
    node = cluster.nodes[1]
    node.crash(survive_none)
    node.wipe()
    node.start()
    cluster.world.run(3.0)
    assert isinstance(node.replica.availability.exclusion, RefusedError)
    assert node.replica.identity.is_empty
    cluster.write(client, 5)


def test_an_initial_leader_alone_founds_nothing() -> None:
    """The missing peer may have all the data, so a majority of empty nodes is not enough."""
    cluster = Cluster(11, start=False)
    cluster.nodes[1].start()
    cluster.world.run(3.0)
    assert cluster.nodes[1].replica.identity.is_empty
    assert cluster.nodes[1].replica.store.last_index() == 0
    cluster.nodes[3].start()
    cluster.world.run(3.0)
    assert cluster.nodes[1].replica.identity.is_empty
    assert "is waiting for node 2 at 127.0.0.1:5002." in cluster.nodes[1].replica.status.warnings.find()["waiting"]
    cluster.nodes[2].start()
    cluster.world.run(1.0)
    cluster.write(cluster.client(at=1))


@pytest.mark.slow
def test_wiped_members_begin_no_cluster_while_the_one_with_the_data_is_late() -> None:
    """Two of three nodes have lost their disks. They create no cluster, and the data of the third one is kept."""
    cluster = Cluster(12)
    client = cluster.client()
    cluster.write(client, 5)
    cluster.settle()
    last = cluster.nodes[3].replica.store.last_index()
    for node in cluster.nodes.values():
        node.crash(survive_none)
    for node_id in (1, 2):
        cluster.nodes[node_id].wipe()
        cluster.nodes[node_id].start()
    asked = cluster.client(at=1).propose(b"into an empty cluster", timeout=4.0)
    cluster.wait(asked)
    assert isinstance(asked.error, NoLeader)
    cluster.nodes[3].start()
    cluster.world.run(3.0)
    assert isinstance(cluster.nodes[1].replica.availability.exclusion, RefusedError)
    assert cluster.nodes[1].replica.identity.is_empty
    assert cluster.nodes[3].replica.store.last_index() == last


def test_is_initial_leader_is_ignored_on_a_directory_that_has_a_cluster() -> None:
    """After a restart, the node continues with its cluster."""
    cluster = Cluster(4)
    cluster_id = cluster.nodes[1].replica.identity.identity.cluster_id
    cluster.nodes[1].crash(survive_none)
    cluster.nodes[1].start()
    cluster.write(cluster.client(), 2)
    cluster.settle()
    assert cluster.nodes[1].replica.identity.identity.cluster_id == cluster_id


@pytest.mark.slow
def test_of_several_initial_leaders_the_first_begins_the_cluster() -> None:
    """If all nodes have the setting, the one with the lowest id creates the only cluster."""
    for seed in range(10):
        cluster = Cluster(seed, start=False)
        for node_id in (2, 3):
            cluster.nodes[node_id].config = node_config(node_id, 3, is_initial_leader=True)
        for node in cluster.nodes.values():
            node.start()
            cluster.world.run(cluster.world.rng.choice((0.0, 0.05, 0.1)))
        cluster.world.run_until(cluster.is_complete, what="there is one cluster")
        cluster.write(cluster.client(), 2)


@pytest.mark.slow
def test_an_initial_leader_that_first_meets_a_peer_after_that_has_joined_waits() -> None:
    """All have the option. Nobody reaches node 3 at first, and node 3 reaches node 2 only when that is a member."""
    cluster = Cluster(20, start=False, is_initial_leader=True)
    network, late = cluster.world.network, cluster.nodes[3]
    address, late.address = late.address, "not resolved yet:1"
    network.cut(2, 3)
    for node in cluster.nodes.values():
        node.start()
    cluster.world.run_until(lambda: bool(cluster.nodes[2].replica.membership.members.by_id), what="node 2 has joined")
    network.restore_link(2, 3)
    cluster.world.run(1.0)
    assert late.replica.availability.exclusion is None
    late.address = address
    cluster.world.run_until(cluster.is_complete, what="node 3 has joined")


def test_an_initial_leader_that_meets_a_cluster_is_told_to_start_without_that() -> None:
    """The error names the most likely remedy first, and a lost disk last."""
    cluster = Cluster(21)
    peers = {node.id: node.address for node in cluster.nodes.values()}
    node = Node(cluster, node_config(4, 3, peers=peers, is_initial_leader=True))
    node.start()
    cluster.world.run_until(lambda: node.replica.availability.exclusion is not None, what="node 4 is refused")
    text = str(node.replica.availability.exclusion)
    assert "start this node without --initial-leader (is_initial_leader when embedded)" in text
    assert text.index("without --initial-leader") < text.index("address is wrong") < text.index("lost its disk")


def test_an_empty_node_that_is_taken_for_a_wiped_one_is_asked_for_its_addresses_first() -> None:
    """It may have a wrong address, so the error names address and cluster before any remedy that removes a node."""
    cluster = Cluster(22)
    cluster_id = cluster.nodes[1].replica.identity.identity.cluster_id.hex()
    node = cluster.nodes[3]
    node.crash(survive_none)
    node.wipe()
    node.start()
    cluster.world.run_until(lambda: node.replica.availability.exclusion is not None, what="node 3 is refused")
    assert isinstance(node.replica.availability.exclusion, WipedNode)
    text = str(node.replica.availability.exclusion)
    assert text.startswith(("127.0.0.1:5001 ", "127.0.0.1:5002 "))
    assert cluster_id in text
    assert text.index("Check that this is the address of node") < text.index("Remove the node, and add it again")


@pytest.mark.slow
def test_swapped_addresses_are_named_once(caplog: pytest.LogCaptureFixture) -> None:
    """The log output says which node has which address, and does not repeat it."""
    cluster = Cluster(23, start=False)
    swapped = {2: "127.0.0.1:5003", 3: "127.0.0.1:5002"}
    cluster.nodes[1].config = node_config(1, 3, peers=swapped)
    for node in cluster.nodes.values():
        node.start()
    cluster.world.run(5.0)
    said = [record.getMessage() for record in caplog.records if "listens at this address" in record.getMessage()]
    expected = "node 1: cannot connect to node 2 at 127.0.0.1:5003: node 3 listens at this address, not node 2"
    assert [text.split("; check")[0] for text in said if "node 2 at" in text] == [expected]
    assert all(text.endswith(("check the address of node 2", "check the address of node 3")) for text in said)
    assert len(said) <= 2


def test_a_refusal_stays_in_force_until_that_connection_is_made(caplog: pytest.LogCaptureFixture) -> None:
    """A connection from the peer does not show that its address is correct, so there is no second log line."""
    cluster = Cluster(25)
    node = cluster.nodes[1]
    replica, info = node.replica, node.replica.cluster.peers.hellos[2]
    for _ in range(2):
        replica.on_outbound_refused(2, RefusedError("node 3 listens at this address, not node 2"), "127.0.0.1:5003")
        replica.on_inbound_connected(info)
        cluster.world.run(1.0)
    assert "127.0.0.1:5003" in replica.status.warnings.find()["refused-by-2"]
    assert sum("listens at this address" in record.getMessage() for record in caplog.records) == 1
    replica.on_outbound_connected(info)
    assert "refused-by-2" not in replica.status.warnings.find()


def test_a_call_on_a_node_without_a_cluster_says_so() -> None:
    """If no node is an initial leader, calls fail with this reason, and do not wait for an election."""
    cluster = Cluster(24, start=False)
    cluster.nodes[1].config = node_config(1, 3, is_initial_leader=False)
    for node in cluster.nodes.values():
        node.start()
    client = cluster.client(at=2)
    asked = [client.propose(b"a", timeout=3.0), client.query(timeout=3.0)]
    cluster.wait(*asked)
    for each in asked:
        assert isinstance(each.error, NoLeader)
        assert "does not belong to a cluster yet" in str(each.error)
        assert "--initial-leader (is_initial_leader when embedded)" in str(each.error)
    reply = cluster.reply(cluster.nodes[2], requests.CompactRequest(1))
    assert isinstance(reply, requests.Failure)
    assert "does not belong to a cluster yet" in reply.text


@pytest.mark.slow
def test_founding_members_that_were_early_raise_no_false_alarm(caplog: pytest.LogCaptureFixture) -> None:
    """They may wait long for the initial leader, and need no remedy."""
    for seed in range(5):
        cluster = Cluster(seed, start=False)
        cluster.nodes[2].start()
        cluster.nodes[3].start()
        cluster.world.run(5.0)
        assert "--initial-leader" in cluster.nodes[2].replica.status.warnings.find()["waiting"]
        cluster.nodes[1].start()
        cluster.world.run_until(cluster.is_complete, what="the cluster is complete")
        cluster.world.run(3.0)
        assert not any("waiting" in node.replica.status.warnings.find() for node in cluster.nodes.values())
    assert not [record for record in caplog.records if "octopii member add" in record.getMessage()]


def test_nodes_of_another_cluster_never_take_part() -> None:
    """If such a node is added by mistake, it is refused, and no entries are exchanged."""
    cluster = Cluster(5)
    stranger = Node(cluster, node_config(4, 3, peers={}, is_initial_leader=True))
    stranger.start()
    cluster.world.run_until(
        lambda: stranger.replica.calls.cluster_upgrades.is_complete, what="node 4 is a cluster of its own"
    )
    last = stranger.replica.store.last_index()
    change = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=stranger.address)
    client = cluster.client(at=1)
    cluster.wait(client.request(requests.ChangeMembership(0, [change])))
    cluster.write(client, 5)
    cluster.world.run(2.0)
    assert stranger.replica.store.last_index() == last
    assert any(
        "cluster" in text
        for node in (*cluster.nodes.values(),)
        for text in node.replica.status.warnings.find().values()
    )


def test_a_removed_node_is_told_so() -> None:
    """A member that was removed while it was down is refused, and does not disturb the others."""
    cluster = Cluster(6)
    client = cluster.client(at=1)
    cluster.write(client, 3)
    cluster.nodes[3].crash(survive_none)
    change = MemberChange(operation=MemberOperation.REMOVE, node_id=3)
    asked = client.request(requests.ChangeMembership(0, [change]))
    cluster.wait(asked)
    assert asked.error is None
    cluster.nodes[3].start()
    cluster.world.run(2.0)
    assert isinstance(cluster.nodes[3].replica.availability.exclusion, RemovedNode)
    term = cluster.wait_for_leader().replica.raft.term
    asked_to = cluster.reply(cluster.nodes[3], requests.Campaign(1))
    assert isinstance(asked_to, requests.Failure)
    assert asked_to.kind is requests.FailureKind.REMOVED_NODE
    cluster.world.run(3.0)
    assert cluster.nodes[3].replica.raft.role is Role.FOLLOWER
    assert cluster.wait_for_leader().replica.raft.term == term
    cluster.write(client, 3)


def test_a_change_that_would_leave_no_majority_of_living_voters_is_refused() -> None:
    """If one of three members is down, removing another one would leave no quorum."""
    cluster = Cluster(10)
    leader = cluster.wait_for_leader()
    away, there = cluster.followers
    away.crash(survive_none)
    cluster.world.run(0.5)
    for node_id in (leader.id, there.id):
        change = MemberChange(operation=MemberOperation.REMOVE, node_id=node_id)
        reply = cluster.reply(leader, requests.ChangeMembership(1, [change]))
        assert isinstance(reply, requests.Failure)
        assert reply.kind is requests.FailureKind.NOT_APPLIED
    change = MemberChange(operation=MemberOperation.REMOVE, node_id=away.id)
    assert isinstance(cluster.reply(leader, requests.ChangeMembership(2, [change])), requests.Done)
    cluster.write(cluster.client(at=leader.id), 2)


def test_a_removed_leader_steps_down() -> None:
    """It transfers leadership first, and the new leader removes it."""
    cluster = Cluster(7)
    leader = cluster.wait_for_leader()
    client = cluster.client()
    cluster.write(client, 3)
    change = MemberChange(operation=MemberOperation.REMOVE, node_id=leader.id)
    asked = client.request(requests.ChangeMembership(1, [change]))
    cluster.wait(asked)
    assert asked.error is None
    assert cluster.leader not in (None, leader)
    cluster.world.run_until(
        lambda: leader.replica.availability.exclusion is not None, what="it knows that it was removed"
    )
    cluster.write(client, 3)


def test_a_learner_joins_catches_up_and_is_promoted() -> None:
    """A new empty node is added, gets all the data, and becomes a voter."""
    cluster = Cluster(8, snapshot_every_entries=5, log_keep_entries=0)
    client = cluster.client()
    for _ in range(10):
        cluster.write(client)
    node = Node(cluster, node_config(4, 3, is_initial_leader=False, **cluster.changes))
    node.start()
    leader = cluster.wait_for_leader()
    add = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=node.address)
    assert isinstance(cluster.reply(leader, requests.ChangeMembership(1, [add])), requests.Done)
    promote = requests.ChangeMembership(2, [MemberChange(operation=MemberOperation.PROMOTE, node_id=4)])
    assert isinstance(cluster.reply(leader, promote), requests.Failure)  # it has nothing yet
    cluster.settle()
    cluster.world.run(0.3)
    assert isinstance(cluster.reply(leader, promote), requests.Done)
    assert leader.replica.raft.conf_state.voters == [1, 2, 3, 4]
    cluster.recover()
    cluster.check()


@pytest.mark.slow
def test_a_member_that_was_never_met_is_bound_to_its_first_storage() -> None:
    """If a member was added before it started, its first storage id counts from then on."""
    cluster = Cluster(9)
    node = Node(cluster, node_config(4, 3, is_initial_leader=False))
    add = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=4, address=node.address)
    leader = cluster.wait_for_leader()
    assert isinstance(cluster.reply(leader, requests.ChangeMembership(1, [add])), requests.Done)
    assert leader.applier.state.members.by_id[4].storage_id == b""
    node.start()
    storage = node.replica.identity.identity.storage_id
    cluster.world.run(2.0)
    assert all(each.applier.state.members.by_id[4].storage_id == storage for each in cluster.nodes.values())


def test_two_membership_changes_at_once_and_one_that_makes_no_sense_are_told_apart() -> None:
    """Only the first error allows a retry."""
    cluster = Cluster(12)
    leader = cluster.wait_for_leader()
    adding = [
        requests.ChangeMembership(
            number,
            [MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=number, address=f"127.0.0.1:60{number}")],
        )
        for number in (10, 11)
    ]
    first = cluster.request(leader, adding[0])
    meanwhile = cluster.reply(leader, adding[1])
    assert isinstance(meanwhile, requests.Failure)
    assert meanwhile.kind is requests.FailureKind.NOT_APPLIED
    assert "try again" in meanwhile.text
    cluster.world.run_until(lambda: bool(first))
    assert isinstance(first[0], requests.Done)
    assert isinstance(cluster.reply(leader, adding[1]), requests.Done)
    both = [
        MemberChange(operation=operation, node_id=12, address="127.0.0.1:6012")
        for operation in (MemberOperation.ADD_LEARNER, MemberOperation.ADD_LEARNER)
    ]
    last = leader.replica.store.last_index()
    again = cluster.reply(leader, adding[0])
    assert isinstance(again, requests.Failure)
    assert again.kind is requests.FailureKind.CONFIG_ERROR
    assert "already a member" in again.text
    leader.replica.raft.propose_membership = refuse  # type: ignore[method-assign]
    refused = cluster.reply(leader, requests.ChangeMembership(1, both))
    assert isinstance(refused, requests.Failure)
    assert (refused.kind, refused.detail) == (requests.FailureKind.CONFIG_ERROR, "changes")
    assert leader.replica.store.last_index() == last


def refuse(change: MembershipChange) -> int:
    """Return the error of the Raft core for an invalid change."""
    raise ChangeRefused(f"{change}")


def test_a_change_of_address_is_answered_when_that_address_is_in_force() -> None:
    """The reply does not come with another membership change."""
    cluster = Cluster(13)
    leader, other = cluster.wait_for_leader(), cluster.followers[0]
    for node in cluster.followers:
        node.stall_disk(True)
    changed = cluster.request(leader, requests.ChangeAddress(request_id=1, node_id=other.id, address="127.0.0.1:7777"))
    leader.replica.cluster.admin.on_members_change(leader.applier.state.index)
    cluster.world.run(0.2)
    assert changed == []
    for node in cluster.followers:
        node.stall_disk(False)
    cluster.world.run_until(lambda: bool(changed))
    assert isinstance(changed[0], requests.Done)
    assert leader.applier.state.members.by_id[other.id].address == "127.0.0.1:7777"


def test_a_directory_that_a_node_may_not_use_is_given_back() -> None:
    """A node that fails to start closes its directory, so the next start fails with the same error."""
    cluster = Cluster(12, members=1)
    node = cluster.nodes[1]
    node.stop()
    for _ in range(2):
        with pytest.raises(ConfigError, match="belongs to node 1"):
            DataDirectory(node_config(2, 2, data_dir="/node-1"), vfs=node.vfs, storage_id=bytes(16))
    node.start()
    assert node.up


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(40))
def test_a_founder_that_is_lost_after_the_first_call_is_not_needed(seed: int) -> None:
    """Calls are accepted only when the cluster no longer depends on the initial leader."""
    cluster = Cluster(seed, start=False)
    cluster.world.conditions.sync_time = (0.0, 0.03)  # entries come while those before them wait for a disk
    for node in cluster.nodes.values():
        node.start()
    opened = cluster.client()
    call = opened.propose(cluster.name(), timeout=20.0)
    cluster.world.run_until(lambda: opened.protocol.session_id is not None, what="the first session is open")
    founder = cluster.nodes[1]
    founder.crash()
    founder.wipe()
    cluster.wait_for_leader(among=(2, 3))
    cluster.world.run_until(lambda: call.done, what="the call is answered by the others")
    assert call.error is None


@pytest.mark.parametrize("seed", range(3))
def test_calls_wait_for_the_initial_members_without_an_activation_too(seed):
    """Usually they also wait for the cluster version, which would hide it if they did not."""
    with mock.patch("octopii.replica.calls.upgrades.ClusterUpgrades.prepare_entry", return_value=True):
        test_a_founder_that_is_lost_after_the_first_call_is_not_needed(seed)


@pytest.mark.slow
def test_a_new_cluster_that_takes_calls_survives_the_loss_of_its_leader() -> None:
    """By then, every initial member has entries on its disk, and can vote."""
    for seed in range(5):
        cluster = Cluster(seed, start=False)
        world = cluster.world
        for node in cluster.nodes.values():
            node.start()
        world.run_until(lambda: not cluster.nodes[1].replica.identity.is_empty, what="node 1 has begun the cluster")  # noqa: B023
        world.network.cut_one_way(1, 3)
        world.at(1.0, world.network.restore_all_links)
        client = cluster.client()
        cluster.write(client)
        cluster.wait_for_leader().crash(survive_none)
        cluster.write(client)
