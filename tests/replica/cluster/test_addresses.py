"""Members that move to other addresses, or listen on all interfaces."""

import pytest

from octopii.sim.nemesis.cluster import node_config
from octopii.wire.requests import (
    ChangeAddress,
    ChangeMembership,
    Failure,
    MemberChange,
    MemberOperation,
    TransferLeader,
)
from tests.replica.clusters import Cluster, Node


@pytest.mark.slow_variants
@pytest.mark.parametrize("moving", [(1, 2), (2, 3), (1, 3), (1, 2, 3)])
@pytest.mark.parametrize("seed", range(3))
def test_several_members_move_at_once(seed: int, moving: tuple[int, ...]) -> None:
    """None of them knows another one's new address. If all move, their settings have that of node 1."""
    cluster = Cluster(seed)
    cluster.write(cluster.client(), 3)
    cluster.settle()
    for node_id in moving:
        cluster.nodes[node_id].kill()
    for node_id in moving:
        node = cluster.nodes[node_id]
        node.address = f"10.0.0.{node_id}:5001"
        peers = dict(node.config.peers)
        if len(moving) == 3 and node_id != 1:
            peers[1] = "10.0.0.1:5001"
        node.config = node.config.replace(bind_addr=node.address, insecure=True, peers=peers)
        node.start()
    world = cluster.world
    world.run_until(lambda: cluster.leader is not None and cluster.applied(*cluster.nodes.values()), limit=20.0)
    leader = cluster.wait_for_leader()

    def all_know() -> bool:
        return all(
            node.replica.membership.members.by_id[other.id].address == other.address
            for node in cluster.nodes.values()
            for other in cluster.nodes.values()
        )

    world.run_until(all_know, limit=20.0, what="the member list has the new addresses everywhere")
    cluster.write(cluster.client(at=leader.id), 3)
    cluster.settle(*cluster.nodes.values())
    assert not leader.replica.cluster.peers.moved()


def addresses(node: Node) -> dict[int, str]:
    """Return the member list of a node."""
    return {node_id: member.address for node_id, member in node.replica.membership.members.by_id.items()}


def listening_everywhere(cluster: Cluster, node_id: int, host: str) -> Node:
    """Start a node that has no `advertise_addr`, and is reached at 10.0.0.N."""
    node = Node(cluster, node_config(node_id, 0, bind_addr=f"{host}:5001", insecure=True))
    node.address = f"10.0.0.{node_id}:5001"
    node.start()
    return node


def addition(node_id: int, address: str) -> ChangeMembership:
    """Return the request to add a learner."""
    return ChangeMembership(0, [MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=node_id, address=address)])


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "[0:0::0]"])
def test_a_wildcard_does_not_replace_the_given_address(host: str) -> None:
    """Not when the node connects, and not when it leads. An operator cannot give one either."""
    cluster = Cluster(1, members=1)
    first, new = cluster.nodes[1], listening_everywhere(cluster, 2, host)
    for request in addition(2, f"{host}:5001"), ChangeAddress(request_id=0, node_id=1, address=f"{host}:5001"):
        refusal = cluster.reply(first, request)
        assert isinstance(refusal, Failure)
        assert "all interfaces" in refusal.text
    cluster.write(cluster.client(at=1))
    cluster.reply(first, addition(2, new.address))
    cluster.world.run(1.0)
    cluster.reply(first, ChangeMembership(0, [MemberChange(operation=MemberOperation.PROMOTE, node_id=2)]))
    cluster.reply(first, TransferLeader(0, 2))
    cluster.world.run(1.0)
    assert addresses(first) == addresses(new) == {1: first.address, 2: new.address}
    assert new.replica.leadership.leader_address == first.replica.leadership.leader_address == new.address


def test_a_first_node_without_an_address_is_dialled_where_it_calls_from() -> None:
    """It warns once it has a peer, until an operator gives it an address."""
    cluster = Cluster(1, members=0, start=False)
    first, new = listening_everywhere(cluster, 1, "0.0.0.0"), listening_everywhere(cluster, 2, "0.0.0.0")
    cluster.write(cluster.client(at=1))
    assert (addresses(first), first.replica.status.warnings.find()) == ({1: ""}, {})
    new.replica.cluster.peers.on_dialled_from(first.replica.cluster.peers.hello(), "10.0.0.1:40000")
    cluster.reply(first, addition(2, new.address))
    cluster.settle()
    assert addresses(new) == {1: "", 2: new.address}
    assert "--advertise" in first.replica.status.warnings.find()["address"]
    cluster.reply(first, ChangeAddress(request_id=0, node_id=1, address=first.address))
    assert not first.replica.status.warnings.find()
    new.replica.cluster.peers.on_dialled_from(first.replica.cluster.peers.hello(), "fd00::1:40000")
    assert "[fd00::1]:5001" in new.replica.cluster.peers.addresses(1)
