"""A single `RawNode` that a test drives step by step."""

from __future__ import annotations

import random
from typing import Any

from octopii.raft import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    MembershipChange,
    MemoryStorage,
    Message,
    MessageType,
    RaftConfig,
    RawNode,
    Ready,
    Role,
    encode_membership_change,
)

T = 10
Kind = MessageType


def entry(index: int, term: int, *, change: MembershipChange | None = None) -> Entry:
    """Return an entry, which changes the membership if `change` is given."""
    if change is None:
        return Entry(term, index, EntryKind.NORMAL, b"x")
    return Entry(term, index, EntryKind.MEMBERSHIP, encode_membership_change(change))


class Driven:
    """A node with its storage and the messages that it has sent."""

    def __init__(self, *voters: int, log: list[Entry] | None = None, term: int = 0, **settings: Any) -> None:
        self.storage = MemoryStorage(ConfState(voters=list(voters)))
        self.storage.append(log or [])
        if term:
            self.storage.set_hard_state(HardState(term=term))
        config: dict[str, Any] = {
            "id": 1,
            "election_ticks": T,
            "heartbeat_ticks": 1,
            "rng": random.Random(1),
            "pre_vote": False,
        }
        self.node = RawNode(RaftConfig(**config | settings), self.storage)
        self.sent: list[Message] = []
        self.reads: list[bytes] = []
        self.applies = True
        self.clock = 0.0

    def role(self) -> Role:
        """Its role."""
        return self.node.role

    def write(self, ready: Ready) -> None:
        """Write a Ready to the disk."""
        if ready.snapshot is not None:
            self.storage.apply_snapshot(ready.snapshot)
        self.storage.append(ready.entries)
        if ready.hard_state is not None:
            self.storage.set_hard_state(ready.hard_state)

    def settle(self) -> list[Message]:
        """Carry out everything that the node asks for. Returns the messages that it sent."""
        sent: list[Message] = []
        while self.node.has_ready():
            ready = self.node.ready()
            self.write(ready)
            self.node.on_persisted(ready.number)
            self.reads += [read.context for read in ready.read_states]
            sent += ready.messages + ready.messages_after_persist
            if self.applies and ready.committed_entries:
                self.node.on_applied(ready.committed_entries[-1].index)
        self.sent += sent
        return sent

    def take_reads(self) -> list[bytes]:
        """Return the reads that were confirmed since the last call."""
        reads, self.reads = self.reads, []
        return reads

    def hear(self, kind: MessageType, sender: int, **fields: object) -> list[Message]:
        """Handle one message, by default of the current term. Returns the messages that it caused."""
        values = {"term": self.node.term, **fields}
        self.node.step(Message(type=kind, to=1, sender=sender, **values))  # type: ignore[arg-type]
        return self.settle()

    def tick(self, count: int = 1) -> list[Message]:
        """Advance the time. Returns the messages that the node sent."""
        sent = []
        for _ in range(count):
            self.clock += 0.1
            self.node.tick(self.clock)
            sent += self.settle()
        return sent

    def lead(self) -> Driven:
        """Let the node win an election. This commits nothing."""
        self.node.campaign()
        self.settle()
        for voter in self.node.conf_state.voters:
            if voter != 1 and self.role() is Role.CANDIDATE:
                self.hear(Kind.VOTE_RESPONSE, voter)
        assert self.role() is Role.LEADER
        return self

    def acknowledge(self, *members: int) -> None:
        """Let members acknowledge the whole log."""
        for member in members:
            self.hear(Kind.APPEND_RESPONSE, member, index=self.node.status().last_index)

    def confirm(self, *members: int) -> None:
        """Let these members respond to one round of heartbeats."""
        number = next(message.index for message in self.tick() if message.type is Kind.HEARTBEAT)
        for member in members:
            self.hear(Kind.HEARTBEAT_RESPONSE, member, index=number)
