"""Snapshots between two nodes whose messages are lost or late, although the connections live."""

from collections.abc import Callable
from itertools import count

import pytest
from msgspec.structs import replace

from octopii.replica.disk.tasks import run_at_once
from octopii.replica.snapshot.snapshot_transfer import SnapshotReceiver, SnapshotSender
from octopii.wire import peer_messages
from octopii.wire.peers import NodeMessage
from tests.replica.parts import Parts, without_terms, write_snapshot

CHUNK = 4096
SIZE = 10 * CHUNK + 1
CHUNKS = 11
WINDOW = 4 * CHUNK


class Transfer:
    """A leader that sends a snapshot to a follower. Each step delivers one message in each direction."""

    def __init__(self) -> None:
        self.leader = Parts(snapshot_chunk_bytes=CHUNK, snapshot_window_bytes=WINDOW)
        self.follower = Parts()
        self.manifest = write_snapshot(self.leader, bytes(SIZE))
        self.sender = SnapshotSender(self.leader.node, count(1), without_terms)
        self.receiver = SnapshotReceiver(self.follower.node, lambda _: False, self.follower.writer.write_manifest)
        self.sent: list[NodeMessage] = []
        self.there: list[NodeMessage] = []
        self.back: list[NodeMessage] = []
        self.sender.start(2, term=3)
        self.collect()

    def collect(self) -> None:
        """Put what the nodes send on the links."""
        messages = self.leader.outbox.take(None).messages.get(2, [])
        self.sent += messages
        self.there += messages
        self.back += self.follower.outbox.take(None).messages.get(2, [])

    def deliver(self, *, lost: Callable[[NodeMessage], bool] = lambda _message: False) -> None:
        """Deliver everything, until nothing is left. Messages for which `lost` is true are lost."""
        while self.there or self.back:
            there, back, self.there, self.back = self.there, self.back, [], []
            for message in there:
                if not lost(message):
                    self.receive(message)
            for message in back:
                if not lost(message):
                    self.sender.handle(2, message)  # type: ignore[arg-type]
            self.receiver.on_manifest_durable(self.manifest)
            self.collect()

    def receive(self, message: NodeMessage) -> None:
        """Deliver a message to the follower."""
        if isinstance(message, peer_messages.SnapshotOffer):
            self.receiver.handle_offer(2, message)
        elif isinstance(message, peer_messages.SnapshotChunk):
            self.receiver.handle_chunk(2, message)

    def pass_time(self, seconds: float) -> None:
        """Advance the leader's clock, with a tick each second."""
        for _ in range(round(seconds)):
            self.leader.clock.now += 1.0
            self.sender.tick()
        self.collect()

    def count(self, kind: type) -> int:
        """Return how many messages of a type the leader has sent."""
        return sum(isinstance(message, kind) for message in self.sent)


def test_a_snapshot_travels_from_the_leader_to_a_follower() -> None:
    """When it is on disk, the follower reports it, and the Raft core replaces the log."""
    transfer = Transfer()
    transfer.deliver()
    assert not transfer.sender.peers
    assert (transfer.count(peer_messages.SnapshotOffer), transfer.count(peer_messages.SnapshotChunk)) == (1, CHUNKS)
    assert transfer.receiver.take_installed(9) == transfer.manifest


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "kind", ["SnapshotOffer", "SnapshotResume", "SnapshotChunk", "SnapshotProgress", "SnapshotDone"]
)
def test_a_lost_message_delays_a_transfer_by_a_few_election_timeouts(kind: str) -> None:
    """The connection lives, so no event tells the leader of the loss. It repeats the offer."""
    transfer, lost = Transfer(), list[NodeMessage]()

    def lose(message: NodeMessage) -> bool:
        """Lose everything of this type in one round: one message, or a whole window."""
        if type(message).__name__ == kind and len(lost) < WINDOW // CHUNK:
            lost.append(message)
            return True
        return False

    transfer.deliver(lost=lose)
    assert transfer.sender.peers == [2], "the transfer waits"
    transfer.pass_time(5.0)
    transfer.deliver()
    assert not transfer.sender.peers
    repeated = WINDOW // CHUNK if kind == "SnapshotChunk" else 0
    assert transfer.count(peer_messages.SnapshotChunk) == CHUNKS + repeated


def test_chunks_that_are_only_late_are_not_sent_again() -> None:
    """On a slow link, each window may take a minute. The offers behind it say that nothing was lost."""
    transfer = Transfer()
    while transfer.sender.peers:
        transfer.pass_time(60.0)
        there, back, transfer.there, transfer.back = transfer.there, transfer.back, [], []
        for message in there:
            transfer.receive(message)
        for message in back:
            transfer.sender.handle(2, message)  # type: ignore[arg-type]
        transfer.receiver.on_manifest_durable(transfer.manifest)
        transfer.collect()
    assert transfer.count(peer_messages.SnapshotOffer) > 10
    assert transfer.count(peer_messages.SnapshotChunk) == CHUNKS


def test_a_late_reply_to_an_offer_repeats_nothing() -> None:
    """It says nothing about the chunks that were sent after it."""
    transfer = Transfer()
    late = peer_messages.SnapshotResume(0, 1)
    transfer.deliver(lost=lambda message: isinstance(message, peer_messages.SnapshotChunk))
    transfer.pass_time(5.0)
    transfer.there = [message for message in transfer.there if isinstance(message, peer_messages.SnapshotOffer)]
    for message in transfer.there:
        transfer.receive(message)
    transfer.there = []
    transfer.collect()
    for message in [*transfer.back, late, *transfer.back]:
        transfer.sender.handle(2, message)  # type: ignore[arg-type]
    transfer.back = []
    transfer.collect()
    assert transfer.count(peer_messages.SnapshotChunk) == 2 * WINDOW // CHUNK
    transfer.deliver()
    assert not transfer.sender.peers


def test_a_transfer_without_any_reply_fails() -> None:
    """The log is not kept for ever for a member that is down."""
    transfer = Transfer()
    transfer.pass_time(590.0)
    assert transfer.sender.peers == [2]
    transfer.pass_time(20.0)
    assert not transfer.sender.peers


def with_slow_disk():
    """Return a transfer whose payload has arrived, and the follower's tasks, none of which has run."""
    transfer, tasks = Transfer(), []
    transfer.follower.node.directory.snapshots.run_task = lambda *task: tasks.append(task)
    transfer.deliver()
    return transfer, tasks


def test_receiver_records_a_snapshot_only_after_the_tasks_that_sync_it():
    """A repeated offer neither skips a sync nor starts a second one."""
    transfer, tasks = with_slow_disk()
    for _ in ("the file", "the directory"):
        transfer.pass_time(10)  # the leader repeats its offer
        transfer.deliver()
        assert transfer.follower.node.directory.snapshots.newest is None
        [task] = tasks
        tasks.clear()
        run_at_once(*task)
    assert transfer.follower.node.directory.snapshots.newest == transfer.manifest


@pytest.mark.parametrize("earlier_syncs", [0, 1])
def test_receiver_refuses_a_snapshot_whose_sync_fails(earlier_syncs):
    """That holds for the file and for the directory."""
    transfer, tasks = with_slow_disk()
    for _ in range(earlier_syncs):
        run_at_once(*tasks.pop())
    _, on_done = tasks.pop()
    on_done(OSError("bad sector"))
    transfer.collect()
    assert transfer.back[-1] == peer_messages.SnapshotRefused("bad sector")
    assert transfer.follower.node.directory.snapshots.newest is None


def test_receiver_ignores_the_sync_of_an_abandoned_snapshot():
    """The late result of its task leads to no reply."""
    transfer, tasks = with_slow_disk()
    transfer.receiver.close()
    for task in tasks:
        run_at_once(*task)
    transfer.collect()
    assert not transfer.back
    assert transfer.follower.node.directory.snapshots.newest is None


def refusal_of(transfer, offer):
    """Deliver an offer that the follower has to refuse, and return the reason."""
    transfer.receive(offer)
    transfer.collect()
    (reply,) = transfer.back
    assert isinstance(reply, peer_messages.SnapshotRefused)
    assert not transfer.receiver.is_receiving
    return reply.text


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"size": 1 << 62}, "not enough disk space"), ({"manifest": b"?"}, "manifest"), ({"size": 1}, "offered 1 bytes")],
)
def test_receiver_refuses_an_offer_that_is_too_large_or_malformed(changes, reason):
    transfer = Transfer()
    assert reason in refusal_of(transfer, replace(transfer.there[0], **changes))


def test_receiver_refuses_a_snapshot_that_must_not_replace_its_state():
    transfer = Transfer()
    transfer.receiver.admit = lambda: False
    assert "has differed from a receipt" in refusal_of(transfer, transfer.there[0])
