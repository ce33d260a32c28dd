"""When the only voter of a cluster leads again after a restart."""

import pytest
from msgspec.structs import replace

from octopii.sim.filesystem import survive_none
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.requests import ChangeMembership, Done, MemberChange, MemberOperation
from tests.replica.clusters import Cluster, Node
from tests.replica.deploys import take_snapshots
from tests.replica.disk.faults import disk_of, roll_back
from tests.replica.operator_requests import status_of

ELECTION_SECONDS = 5.0


@pytest.fixture
def cluster():
    made = Cluster(1, members=1, election_timeout=ELECTION_SECONDS)
    made.write(made.client(), 3)
    return made


@pytest.mark.parametrize("end", [Node.stop, lambda node: node.crash(survive_none)], ids=["stop", "crash"])
def test_sole_voter_leads_at_its_first_tick(cluster, end):
    """No other node can lead, so it waits for no election timeout."""
    node = cluster.nodes[1]
    end(node)
    node.start()
    cluster.world.run(2 * node.config.tick_interval)
    assert cluster.leader is node
    assert len(node.state_machine.state.names) == 3


def test_sole_voter_first_hears_from_a_learner_that_its_disk_has_lost_entries(cluster):
    """As the leader, it would replace acknowledged entries of which the learner has the only copy."""
    voter = cluster.nodes[1]
    learner = Node(cluster, node_config(2, 1, election_timeout=ELECTION_SECONDS))
    learner.start()
    change = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=2, address=learner.address)
    assert isinstance(cluster.reply(voter, ChangeMembership(1, [change])), Done)
    cluster.settle()
    take_snapshots(cluster, 1)  # with a change of members after its snapshot, Raft itself would wait
    cluster.world.run(1.0)
    old = disk_of(voter)
    cluster.write(cluster.client(at=1), 5)
    cluster.world.run(ELECTION_SECONDS)

    roll_back(voter, old)
    cluster.world.network.cut(1, 2)
    voter.start()
    cluster.world.run(0.5)
    cluster.world.network.restore_all_links()
    cluster.world.run(3 * ELECTION_SECONDS)
    assert cluster.leader is None
    assert "1" in status_of(cluster, voter)["quarantined"]


@pytest.mark.parametrize(
    "others",
    [{"peers": {2: "127.0.0.1:5002"}}, {"members": ("127.0.0.1:5001", "127.0.0.1:5002"), "is_initial_leader": False}],
    ids=["peers", "members"],
)
def test_sole_voter_waits_for_the_other_nodes_in_its_settings(cluster, others):
    """Its disk may be an old copy, from before they have joined."""
    node = cluster.nodes[1]
    node.stop()
    node.config = replace(node.config, **others)
    node.start()
    cluster.world.run(ELECTION_SECONDS / 2)
    assert cluster.leader is None
    assert cluster.wait_for_leader() is node
