"""A late reply counts only for its own request, never for one of another process or node."""

import random
from collections.abc import Iterator
from itertools import count

import pytest

from octopii.errors import RemovedNode
from octopii.replica.calls.proposals import ProposalQueue
from octopii.replica.calls.reads import QueryQueue
from octopii.replica.cluster.peers import ConnectedProcesses
from octopii.replica.core.actions import ActionQueue
from octopii.replica.core.forwarded import ForwardedRequests
from octopii.sim.nemesis.cluster import node_config
from octopii.wire import peer_messages, requests
from octopii.wire.entries import CommandBatch
from octopii.wire.peer_messages import ForwardedProposals, ForwardRefused
from octopii.wire.requests import Consistency, Failure, FailureKind, MemberChange
from tests.replica.clusters import Cluster, Node
from tests.replica.parts import Parts


def numbers(seed: int) -> Iterator[int]:
    """Return the random numbers for the request ids of a process."""
    return count(random.Random(seed).getrandbits(62))


def calls_with_a_forward(seed: int) -> tuple[ProposalQueue, ActionQueue, int]:
    """Return the proposals of a follower, one of which was forwarded to node 2, and the id of that request."""
    parts = Parts()
    parts.leadership.leader = 2
    outbox = parts.outbox
    calls = ProposalQueue(parts.node, numbers(seed))
    calls.propose("caller", requests.Propose(9, CommandBatch(session=5, base_sequence=4, acked=4, commands=[b"x"])))
    calls.forward()
    (forward,) = outbox.take(None).messages[2]
    assert isinstance(forward, ForwardedProposals)
    return calls, outbox, forward.forward_id


def refusal_of(number: int) -> ForwardRefused:
    return ForwardRefused(Failure(request_id=number, kind=FailureKind.NO_LEADER, text="node 1 is not the leader"))


def test_a_read_index_that_a_dead_process_asked_for_confirms_nothing() -> None:
    """Each process of a node uses other request ids."""
    parts, contexts = Parts(), list[bytes]()
    outbox = parts.outbox
    parts.leadership.leader = 2
    parts.raft.read_index = contexts.append  # type: ignore[method-assign, assignment]
    for process in (1, 2):
        reads = QueryQueue(parts.node, parts.pipeline, parts.query_time, numbers(process))
        query = requests.Query(
            request_id=7, consistency=Consistency.LINEARIZABLE, commands=[b"GET x"], timeout_ns=10**10
        )
        reads.query("caller", query)
        reads.start_round()
    earlier, current = contexts
    reads.on_read_index(earlier, 5)
    reads.on_dispatched(5)
    assert not outbox.take(None).work
    reads.on_read_index(current, 5)
    reads.on_dispatched(5)
    assert len(outbox.take(None).work) == 1


def test_a_refusal_of_a_dead_process_s_forward_counts_for_no_other() -> None:
    """This process has not used the request id, so the outcome stays open."""
    _, _, earlier = calls_with_a_forward(1)
    calls, outbox, current = calls_with_a_forward(2)
    calls.handle_forward_refused(2, refusal_of(earlier))
    assert not outbox.take(None).replies
    calls.handle_forward_refused(2, refusal_of(current))
    assert len(outbox.take(None).replies) == 1


def test_each_process_numbers_its_requests_from_elsewhere() -> None:
    """So a late reply to one process never matches a request of the next one."""
    cluster = Cluster(3)
    node = cluster.followers[0]
    begins = []
    for _ in range(2):
        begins.append(
            [next(part._request_numbers) for part in (node.replica.calls.proposals, node.replica.calls.queries)]
        )
        node.kill()
        node.start()
    for earlier, later in zip(*begins, strict=True):
        assert abs(earlier - later) > 10**6


def test_a_refusal_counts_only_from_the_node_that_was_asked() -> None:
    """Other nodes do not know the outcome of the request."""
    calls, outbox, number = calls_with_a_forward(1)
    calls.handle_forward_refused(1, refusal_of(number))
    assert not outbox.take(None).replies


def test_a_relayed_reply_counts_only_from_the_node_that_was_asked() -> None:
    """The request stays open until the leader replies or is lost."""
    cluster = Cluster(1)
    leader = cluster.wait_for_leader()
    node, other = cluster.followers
    replies = cluster.request(node, requests.PeerProgressRequest(1, leader.id))
    (number,) = node.replica.cluster.admin.forwarded.pending
    forged = peer_messages.ForwardedReply(requests.Done(number, 99))
    node.receive(other.id, forged)
    assert number in node.replica.cluster.admin.forwarded.pending
    cluster.world.run_until(lambda: bool(replies), what="the leader has replied")
    assert isinstance(replies[0], requests.StatusReply)


def test_a_forwarded_request_gets_one_reply_from_its_peer_while_it_waits() -> None:
    """The reply has the id that the client chose. A copy of it is dropped, as is a reply after the wait has ended."""
    outbox = ActionQueue()
    forwarded = ForwardedRequests(outbox, numbers(1))
    forwarded.forward(2, "patient", requests.CompactRequest(7))
    forwarded.forward(2, "late", requests.CompactRequest(7), deadline=1.0)
    first, second = forwarded.pending
    assert [each.origin for each in forwarded.take(lambda each: each.deadline < 2.0)] == ["late"]
    for peer, number, index in [(3, first, 10), (2, second, 11), (2, 7, 12), (2, first, 13), (2, first, 14)]:
        forwarded.handle_reply(peer, requests.Done(number, index))
    assert outbox.take(None).replies == [("patient", requests.Done(7, 13))]


def test_one_process_of_a_node_at_a_time() -> None:
    """The next process is admitted when the first one has disconnected, or was silent for an election timeout."""
    processes = ConnectedProcesses(silence=1.0)
    assert not processes.connected(2, b"one", now=0.0)
    assert processes.alive(now=0.5) == {2: b"one"}
    processes.heard(2, now=0.9)
    assert processes.alive(now=1.5) == {2: b"one"}
    assert processes.alive(now=2.0) == {}
    assert processes.connected(2, b"two", now=2.0)
    assert not processes.disconnected(2, b"one")
    assert processes.alive(now=2.1) == {2: b"two"}
    assert processes.disconnected(2, b"two")
    assert processes.alive(now=2.1) == {}


def test_a_copy_of_a_running_node_is_not_let_in() -> None:
    """If two processes have the same data, the members accept only the first one."""
    cluster = Cluster(2)
    original = cluster.followers[0]
    copy = Node(cluster, node_config(original.id, 3, bind_addr="127.0.0.1:9999", is_initial_leader=False))
    copy.vfs = original.vfs.clone()
    cluster.world.nodes[original.id] = original
    copy.start()
    cluster.world.run(3.0)
    assert not copy.replica.node.connected
    cluster.write(cluster.client(), 3)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(10))
def test_a_removed_member_that_is_there_learns_it(seed: int) -> None:
    """Its connections are closed, and it is refused, whether or not it has applied its removal."""
    cluster = Cluster(seed)
    cluster.settle()
    leader = cluster.wait_for_leader()
    removed = cluster.followers[0]
    cluster.world.network.cut_one_way(leader.id, removed.id)
    change = MemberChange(operation=requests.MemberOperation.REMOVE, node_id=removed.id)
    reply = cluster.reply(leader, requests.ChangeMembership(1, [change]))
    assert isinstance(reply, requests.Done)
    cluster.world.network.restore_all_links()
    cluster.world.run(2.0)
    assert isinstance(removed.replica.availability.exclusion, RemovedNode)
