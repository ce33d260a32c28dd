"""Which node and which cluster a data directory belongs to.

Every directory gets a random storage id when it is first opened. A directory is *empty* until it belongs to a cluster:
because the node created one, or because the leader of one sent it a message. An empty node neither votes nor starts
elections.
"""

import msgspec

from octopii.errors import ConfigError, LogFull
from octopii.program import ProgramRecord
from octopii.replica.disk.storage import last_record, replace_record
from octopii.walrus import Log
from octopii.wire.entries import checked_decode
from octopii.wire.frames import MalformedMessage

ID_BYTES = 16
"""Bytes of a storage id, and of a cluster id."""

MAX_PACKAGE_LISTS = 4
"""Lists of packages that are kept. A replay passes earlier programs, whose lists must not displace the newest."""


class LostLogEnd(msgspec.Struct, array_like=True, frozen=True):
    """The log end that this node had acknowledged before its disk lost a part of it, and the term it was in then."""

    term: int
    log_term: int
    log_index: int


class Identity(msgspec.Struct, array_like=True, frozen=True):
    """The content of the topic `identity`. `cluster_id` is empty while the node belongs to no cluster.

    `state_machine` is the name of the class that served last; empty if it is not known. `commands` are those of a
    typed state machine, each with its parameters. `programs` have the shapes of these, for that start and earlier ones.
    `renamed_to` is a new name of the class, under which no node has served yet. Until one has, both names may start.
    `heard_from` is the address of the first node with data that this node has heard from while it was empty.
    `package_lists` have the versions of the packages of the last active programs.
    """

    node_id: int
    storage_id: bytes
    cluster_id: bytes = b""
    lost: LostLogEnd | None = None
    state_machine: str = ""
    commands: dict[str, list[str]] = {}
    programs: tuple[ProgramRecord, ...] = ()
    renamed_to: str = ""
    heard_from: str = ""
    package_lists: tuple[dict[str, str], ...] = ()


_identity_decoder = msgspec.msgpack.Decoder(Identity)


def decode_identity(record: bytes) -> Identity:
    """Decode a record of the topic `identity`. Raises `MalformedMessage`."""
    identity = checked_decode(_identity_decoder, record, "identity")
    if identity.node_id < 1 or len(identity.cluster_id) > ID_BYTES or len(identity.storage_id) != ID_BYTES:
        raise MalformedMessage(f"identity: node {identity.node_id}, storage id of {len(identity.storage_id)} bytes")
    return identity


class IdentityStore:
    """The topic `identity` of one node."""

    def __init__(
        self, log: Log, *, prefix: str, node_id: int, new_storage_id: bytes, accepts_any_id: bool = False
    ) -> None:
        """With `accepts_any_id`, `node_id` counts only for a new directory."""
        self._log = log
        self._topic = f"{prefix}/identity"
        self.identity: Identity = Identity(node_id, new_storage_id)
        identity = last_record(log, self._topic, decode_identity)
        if identity is None:
            self._save(self.identity)
        else:
            self.identity = identity
        if self.identity.node_id != node_id and not accepts_any_id:
            raise ConfigError(
                f"{log.path} belongs to node {self.identity.node_id}, not to node {node_id}; give each node its own "
                "data directory",
                field="data_dir",
            )

    @property
    def is_empty(self) -> bool:
        """Whether the node belongs to no cluster yet."""
        return not self.identity.cluster_id

    def set_state_machine(
        self, state_machine: str, commands: dict[str, list[str]], programs: tuple[ProgramRecord, ...] = ()
    ) -> None:
        """Remember the state machine's class and commands."""
        self._update(state_machine=state_machine, commands=commands, programs=programs, renamed_to="")

    def allow_name(self, state_machine: str) -> None:
        """Let a class with this name start, besides the one that has served."""
        self._update(renamed_to="" if state_machine == self.identity.state_machine else state_machine)

    def note_cluster(self, address: str) -> None:
        """Remember that a node with data exists; durable with the next sync, unless the disk is full."""
        if not self.identity.heard_from:
            self._update(heard_from=address)
            self.identity = msgspec.structs.replace(self.identity, heard_from=address)

    def add_package_list(self, packages: dict[str, str]) -> None:
        """Remember the packages of the active program; durable with the next sync, unless the disk is full."""
        others = [each for each in self.identity.package_lists if each != packages]
        self._update(package_lists=(packages, *others)[:MAX_PACKAGE_LISTS])

    def _update(self, **changes: object) -> None:
        identity = msgspec.structs.replace(self.identity, **changes)
        if identity != self.identity:
            try:
                self._save(identity)
            except LogFull:
                return  # the next start tries again

    def join_cluster(self, cluster_id: bytes) -> None:
        """Belong to a cluster; durable with the next sync. Raises `LogFull`."""
        self._save(msgspec.structs.replace(self.identity, cluster_id=cluster_id))

    def renumber(self, node_id: int, storage_id: bytes) -> None:
        """Become a new member, which has acknowledged nothing; durable with the next sync. Raises `LogFull`."""
        self._save(msgspec.structs.replace(self.identity, node_id=node_id, storage_id=storage_id, lost=None))

    def record_lost(self, held: LostLogEnd) -> None:
        """Record what this node has lost; durable with the next sync. Raises `LogFull`."""
        known = self.identity.lost
        if known is not None:
            known_end = (known.log_term, known.log_index)
            log_term, log_index = max(known_end, (held.log_term, held.log_index))
            held = LostLogEnd(max(known.term, held.term), log_term, log_index)
        if held != known:
            self._save(msgspec.structs.replace(self.identity, lost=held))

    def _save(self, identity: Identity) -> None:
        replace_record(self._log, self._topic, msgspec.msgpack.encode(identity))
        self.identity = identity
