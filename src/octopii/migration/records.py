"""The records of a node of 0.1, and their conversion. Everything here raises `MalformedMessage` for other bytes.

Each member is converted alone. One restores a snapshot where another replays its log, and both have to arrive at the
same state. So a snapshot is converted to what the converted entries before it lead to:

    time        0.1 had only the date. It becomes both replicated clocks, so that stored deadlines keep their meaning.
    sessions    The id was the index of the entry that opened the session. It is now derived from index and nonce.
    digest      Texts of results differ between the releases. The digest is 0 in the snapshot, and after each entry.
    store       0.1 had none. Its first revision depends on the time of entry 1, which a snapshot does not know. So that
                entry gets the time 0.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
from msgspec.msgpack import Decoder, encode
from msgspec.structs import asdict, replace

from octopii.raft import ConfState, EntryKind
from octopii.replica.apply.members import Member, Members
from octopii.replica.apply.sessions import Session, new_session_id
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.disk.identity import decode_identity
from octopii.replica.disk.membership import SavedMembership
from octopii.replica.disk.storage import decode_entry_record
from octopii.state_machine import ClockDriver
from octopii.store.built_in import BuiltInState
from octopii.walrus import Entry
from octopii.wire.entries import (
    CloseSession,
    CommandBatch,
    CommandResult,
    EntryItem,
    EntryPayload,
    Migrated,
    OpenSession,
    ReplicatedTime,
    checked_decode,
    encode_entry,
)

NO_SESSION: Final = 0
"""Replaces the id of a session that had ended. Its commands were not applied, and are not now."""

_MAX_SESSIONS: Final = 65_536  # a constant of 0.1
_NEVER_NS: Final = (1 << 63) - 1  # 0.1 closed no idle session to make room for a new one
_LENGTH = struct.Struct("<Q")


class _Members(msgspec.Struct):
    cluster_id: bytes
    members: dict[int, Member]
    removed: set[int]
    founding: set[int]

    def convert(self) -> Members:
        return Members(
            cluster_id=self.cluster_id, by_id=self.members, removed=self.removed, pending_voters=self.founding
        )


class _Manifest(msgspec.Struct, rename={"members": "roster", "snapshot_version": "machine_version"}):
    index: int
    term: int
    conf_state: ConfState
    members: _Members
    time: int
    snapshot_version: int
    sessions: int
    state_size: int
    active_version: int
    size: int
    checksum: int


class _Session(msgspec.Struct, array_like=True):
    id: int
    ttl_ns: int
    last_ns: int
    nonce: bytes
    acked: int
    next: int
    cached_results: dict[int, list[CommandResult]]
    cached_bytes: int


class _Payload(msgspec.Struct, array_like=True, tag=1):
    time: int
    items: list[EntryItem]


_membership_decoder = Decoder(tuple[int, ConfState, _Members, int])
_manifest_decoder = Decoder(_Manifest)
_session_decoder = Decoder(_Session)
_payload_decoder = Decoder(_Payload)


def convert_identity(record: bytes) -> bytes:
    """Convert a record of the topic `identity`. 0.1 stored the qualified name of the class, also of a mere wrapper."""
    identity = decode_identity(record)
    name = identity.state_machine.rpartition(".")[2]
    return encode(replace(identity, state_machine="" if name == "InstrumentedStateMachine" else name))


def convert_membership(record: bytes) -> bytes:
    """Convert a record of the topic `membership`."""
    index, conf_state, members, applied = checked_decode(_membership_decoder, record, "membership")
    return encode(SavedMembership(index, conf_state, members.convert(), applied))


def decode_old_manifest(data: bytes) -> SnapshotManifest:
    """Decode a manifest. Its sizes and checksum are still those of the old payload."""
    old = checked_decode(_manifest_decoder, data, "manifest")
    fields = asdict(old)
    fields.update(members=old.members.convert(), time=ReplicatedTime(old.time, old.time))
    return SnapshotManifest(**fields)


def convert_sessions(data: bytes) -> dict[int, Session]:
    """Return the sessions of a snapshot by their old ids, the longest idle first."""
    found, at = [], 0
    while at < len(data):
        start = at + _LENGTH.size
        at = start + _LENGTH.unpack_from(data, at)[0]
        found.append(checked_decode(_session_decoder, data[start:at], "session"))
    found.sort(key=lambda old: old.last_ns)
    return {old.id: replace(Session(**asdict(old)), id=new_session_id(old.nonce, old.id)) for old in found}


def initial_store(cluster_id: bytes) -> BuiltInState:
    """Return the built-in store as it is after the converted entry 1."""
    store = BuiltInState()
    ClockDriver(store, cluster_id=cluster_id)
    store.enter_cluster()
    return store


def convert_entries(batches: Iterable[list[Entry]], sessions: dict[int, Session]) -> Iterator[list[bytes]]:
    """Convert the records of the Raft log that follow a snapshot with these sessions."""
    ids = {old: session.id for old, session in sessions.items()}
    earliest = 0  # the time of entry 1, which later entries now have to carry

    def convert(record: Entry) -> bytes:
        nonlocal earliest
        entry = decode_entry_record(record.offset, record.data)
        if entry.kind is not EntryKind.NORMAL or not entry.data:
            return record.data
        old = checked_decode(_payload_decoder, entry.data, f"log entry {entry.index}")
        if entry.index == 1:
            earliest, payload = old.time, EntryPayload(ReplicatedTime(), old.items)
        else:
            time = max(earliest, old.time)
            items = [_convert_item(item, entry.index, ids) for item in old.items]
            payload = EntryPayload(ReplicatedTime(time, time), [*items, Migrated()])
        return record.data[: -len(entry.data)] + encode_entry(payload)

    return (list(map(convert, batch)) for batch in batches)


def _convert_item(item: EntryItem, index: int, ids: dict[int, int]) -> EntryItem:
    if isinstance(item, CommandBatch):
        return replace(item, session=ids.get(item.session, NO_SESSION))
    if isinstance(item, CloseSession):
        return CloseSession(ids.pop(item.session, NO_SESSION))
    if isinstance(item, OpenSession):
        ids[index] = new_session_id(item.nonce, index)
        return replace(item, max_sessions=_MAX_SESSIONS, call_timeout_ns=_NEVER_NS)
    return item
