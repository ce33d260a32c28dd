"""What a replica asks its driver to do. `replica.py` describes the order."""

from collections.abc import Callable
from typing import TypeAlias

import msgspec

from octopii.raft import Entry
from octopii.replica.apply.work import ApplyWork, Work
from octopii.walrus import SyncTicket
from octopii.wire.peer_messages import ForwardedReply, RelayedReply
from octopii.wire.peers import NodeMessage
from octopii.wire.requests import Reply

Origin: TypeAlias = object
"""Where a request came from: any hashable value that the driver passed with the request. Replies carry it back."""


class PeerOrigin(msgspec.Struct, frozen=True):
    """The origin of a request that another node has forwarded for its client."""

    peer: int


class RelayedOrigin(PeerOrigin, frozen=True):
    """The origin of the requests that a standby passes on for one of its clients."""

    tunnel: int


LOCAL = "this node"
"""The origin of the calls of this process, and the address that their client uses."""

NOBODY = RelayedOrigin(peer=0, tunnel=0)
"""Stands for a caller that was sent away. No node has this id, so it counts as a client that has left."""


class Actions(msgspec.Struct):
    """What the driver has to do after one step; see the module's docstring."""

    messages: dict[int, list[NodeMessage]] = msgspec.field(default_factory=dict)
    replies: list[tuple[Origin, Reply]] = msgspec.field(default_factory=list)
    work: list[Work] = msgspec.field(default_factory=list)
    sync: SyncTicket | None = None
    more: bool = False
    """Whether to poll again right after this. The messages go out before the disk's part of the step begins."""

    def __bool__(self) -> bool:
        return bool(self.messages or self.replies or self.work or self.sync is not None)


class ActionQueue:
    """Collects actions until the driver takes them."""

    def __init__(self) -> None:
        self._actions = Actions()
        self._deferred_entries: list[Entry] = []
        self.next_wake: float | None = None
        """When `release_entries` has to be called, in monotonic seconds; None if no entries are deferred."""
        self.is_group_complete: bool = False
        """Whether the deferred entries wait only for the end of a running sync."""
        self.on_reply: Callable[[Origin, Reply], None] | None = None
        """Sees each reply, whichever part makes it. `Throttle` sets this while it awaits any."""

    def send(self, peer: int, message: NodeMessage) -> None:
        """Queue a message for a peer. The order per peer is kept."""
        self._actions.messages.setdefault(peer, []).append(message)

    def reply(self, origin: Origin, reply: Reply) -> None:
        """Queue a reply to the origin of a request."""
        if self.on_reply is not None:
            self.on_reply(origin, reply)
        if not isinstance(origin, PeerOrigin):
            self._actions.replies.append((origin, reply))
        elif isinstance(origin, RelayedOrigin):
            if origin is not NOBODY:
                self.send(origin.peer, RelayedReply(origin.tunnel, reply))
        else:
            self.send(origin.peer, ForwardedReply(reply))

    def submit(self, work: Work) -> None:
        """Queue a work item for the apply thread."""
        if self._deferred_entries:
            self.release_entries()
        self._actions.work.append(work)

    def defer_entries(self, entries: list[Entry], *, until: float, completes_group: bool) -> None:
        """Have entries without membership changes applied later, together with others, but before any other work."""
        self._deferred_entries += entries
        if self.next_wake is None:
            self.next_wake = until
        if completes_group:
            self.is_group_complete = True

    def release_entries(self) -> None:
        """Queue the work item for the deferred entries."""
        self._actions.work.append(ApplyWork(self._deferred_entries, {}))
        self._deferred_entries, self.next_wake, self.is_group_complete = [], None, False

    @property
    def has_messages(self) -> bool:
        """Whether there are messages for peers."""
        return bool(self._actions.messages)

    def take(self, sync: SyncTicket | None, *, more: bool = False) -> Actions:
        """Return everything that was collected, and start again."""
        work, self._actions = self._actions, Actions()
        work.sync, work.more = sync, more
        return work
