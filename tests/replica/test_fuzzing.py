"""What passes a decoder reaches a replica. Here, running replicas get mutated requests and messages."""

import contextlib
import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec
import pytest

from octopii.raft import Message, MessageType
from octopii.wire.access import ClientRole
from octopii.wire.frames import WireError
from octopii.wire.handshake import ConnectionKind, Hello
from octopii.wire.peer_messages import decode_peer_message
from octopii.wire.peers import decode_raft_messages
from octopii.wire.requests import decode_request
from tests.replica.clusters import Cluster, Node
from tests.replica.hostile_messages import STRANGER, assert_all_well, attacked_cluster, facts, of_raft, tell
from tests.support.sampling import sample
from tests.wire.fuzzing import rebuild
from tests.wire.samples import PEER_MESSAGES, REQUESTS

ROUNDS = 30
INPUTS_PER_ROUND = 40

each_seed = pytest.mark.parametrize("seed", sample(range(20), 0))


def mutated(rng: random.Random, samples: list[Any], decode: Callable[[bytes], Any]) -> Iterator[Any]:
    """Yield those mutations of the samples that the decoder accepts."""
    for _ in range(INPUTS_PER_ROUND):
        with contextlib.suppress(WireError):
            yield decode(rebuild(rng, msgspec.msgpack.encode(rng.choice(samples))))


def send_messages(rng: random.Random, target: Node, sender: int) -> None:
    """Send mutated messages of all kinds that are close to the target's own term and log."""
    raft = target.replica.raft
    log = {"index": raft.last_index, "log_term": raft.term, "commit": raft.committed}
    samples: list[list[Message]] = [[of_raft(target, sender, kind, **log)] for kind in MessageType]
    batches = mutated(rng, samples, partial(decode_raft_messages, sender=sender, to=target.id))
    for message in [*mutated(rng, PEER_MESSAGES, decode_peer_message), *(each for batch in batches for each in batch)]:
        tell(target, sender, message)


def targets(rng: random.Random, cluster: Cluster) -> Iterator[Node]:
    """Yield a node for each round, and let time pass in between. No node may end."""
    for _ in range(ROUNDS):
        yield rng.choice(list(cluster.nodes.values()))
        cluster.world.run(0.1)
        assert [node.broken for node in cluster.nodes.values()] == [None] * len(cluster.nodes)


@each_seed
def test_no_request_of_a_writer_ends_a_node(seed: int) -> None:
    """Afterwards, the cluster works as before."""
    rng, cluster = random.Random(seed), attacked_cluster()
    for target in targets(rng, cluster):
        for request in mutated(rng, REQUESTS, decode_request):
            target.enter(partial(target.replica.request, "fuzzer", request, "client-x", ClientRole.WRITE))
    assert_all_well(cluster)


@pytest.mark.slow
@each_seed
def test_no_message_of_a_stranger_has_an_effect(seed: int) -> None:
    """It has the certificate of a node, and knows the id of the cluster."""
    rng, cluster = random.Random(seed), attacked_cluster()
    before = facts(cluster)
    for target in targets(rng, cluster):
        cluster_id = target.replica.identity.identity.cluster_id
        hello = Hello(
            kind=ConnectionKind.NODE,
            node_id=STRANGER,
            storage_id=b"s" * 16,
            cluster_id=cluster_id,
            incarnation=b"i" * 8,
        )
        target.enter(partial(target.replica.on_inbound_connected, hello))
        send_messages(rng, target, STRANGER)
    assert facts(cluster) == before
    assert_all_well(cluster)


@each_seed
def test_no_message_of_a_member_ends_a_node(seed: int) -> None:
    """A member may start elections and change the cluster, but other nodes keep running."""
    rng, cluster = random.Random(seed), attacked_cluster()
    liar = cluster.followers[0].id
    for target in targets(rng, cluster):
        if target.id != liar:
            send_messages(rng, target, liar)
