"""Commands at which the nodes of a simulated cluster stop applying."""

from tests.replica.clusters import Cluster, Node


def fail_on(node: Node, name: bytes, trouble: BaseException) -> None:
    """Let the state machine of one node raise an error for one command."""

    def raise_it(command: bytes) -> None:
        if command == name:
            raise trouble

    node.state_machine.trouble = raise_it


def stopped_at(cluster: Cluster) -> int:
    """Wait until every node has stopped and knows it of the others. Returns the log index."""
    nodes = cluster.nodes.values()
    cluster.world.run_until(
        lambda: all(node.replica.availability.cluster_halt for node in nodes), what="all stand still"
    )
    failures = [node.replica.availability.failure for node in nodes]
    (index,) = {failure.index for failure in failures if failure is not None}
    return index


def write(cluster, command):
    """Return the entry of a command that the checkpoints of all nodes include."""
    client = cluster.client()
    cluster.write(client, 1)
    cluster.wait(asked := client.propose(command))
    assert asked.error is None
    index = cluster.leader.applier.last_command_index
    cluster.world.run(3.0)
    return index
