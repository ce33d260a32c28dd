"""Repairs a Raft log with corrupt entries when its data directory is opened.

The other members have the same entries, so a corrupt disk must cost neither data nor an operator's time:

1. Corrupt entries that the newest snapshot covers are trimmed.
2. Otherwise the node first records where its log ended (`LostLogEnd`). Then the log is cut before the first corrupt
   entry, and the leader sends the rest again. Until the log reaches its old end, the node is quarantined: see
   `quarantine.py`. Without the record, it could help to elect a leader that lacks committed entries.
3. The intact entries after the gap move to a topic of their own, and stay there until the quarantine has ended. If two
   members have corrupt logs, they may have all entries only together.

If the last entry itself is corrupt, its term is unknown, but it was at most the node's own term. That takes its place.

If the newest snapshot is corrupt or missing, `DataDirectory` records the end of the log in the same way, and the node
starts like a new member, without state and log. Both stay on disk until the leader has sent what replaces them, so it
is enough to put the file back if there is no leader.

A node that is the only voter cuts nothing, because nobody could send it the entries.
"""

import struct

import msgspec

from octopii.errors import CorruptLogError, LogFull
from octopii.replica.disk.identity import IdentityStore, LostLogEnd
from octopii.replica.disk.membership import decode_membership
from octopii.replica.disk.storage import decode_entry_record, decode_hard_state, last_record, sync_log
from octopii.walrus import Log
from octopii.walrus.salvage import read_intact

_INDEX = struct.Struct("<Q")


def cut_topic(prefix: str) -> str:
    """The topic with the entries that were cut off. A record is the entry's index (u64), then its record in the log."""
    return f"{prefix}/cut"


def index_of_cut(record: bytes) -> int:
    """The index that a record of that topic had in the log."""
    return int(_INDEX.unpack_from(record)[0])


def repair_log(log: Log, error: CorruptLogError, *, prefix: str, identity: IdentityStore, snapshot_index: int) -> str:
    """Trim or cut the corrupt entries that `error` names; return what was done, for the log output.

    Raises `error` if it is about anything else, or if this node is the only voter. If several ranges are corrupt, call
    this for each. Raises `LogFull` if there is no space for the entries that have to be kept.
    """
    topic, corrupt = f"{prefix}/log", error.offsets
    if error.topic != topic or not corrupt:
        raise error
    if corrupt.start <= snapshot_index:
        log.trim(topic, min(corrupt.stop, snapshot_index + 1))
        return f"entries {corrupt.start} to {corrupt.stop - 1} of its log are corrupt, but its snapshot has them"
    if not identity.is_empty:
        if _is_only_voter(log, prefix, identity.identity.node_id):
            raise error
        identity.record_lost(_keep_rest(log, prefix, corrupt.start))
        sync_log(log)
    last = log.next_offset(topic) - 1
    log.truncate_from(topic, corrupt.start)
    sync_log(log)
    return f"entry {corrupt.start} of its log is corrupt: it gets entries {corrupt.start} to {last} from the leader"


def _is_only_voter(log: Log, prefix: str, node_id: int) -> bool:
    """Whether no other member can have the corrupt entries."""
    saved = last_record(log, f"{prefix}/membership", decode_membership)
    return saved is not None and {*saved.conf_state.voters, *saved.conf_state.voters_outgoing} == {node_id}


def _keep_rest(log: Log, prefix: str, start: int) -> LostLogEnd:
    """Copy the intact entries from `start` on to the topic for cut entries; return where the log ended."""
    topic, cut = f"{prefix}/log", cut_topic(prefix)
    kept_before = log.next_offset(cut)
    hard_state = last_record(log, f"{prefix}/hard_state", decode_hard_state)
    term = hard_state.term if hard_state is not None else 0
    last, last_term = log.next_offset(topic) - 1, term
    for part in read_intact(log, msgspec.structs.replace(log.stats(topic), first_offset=start)):
        if isinstance(part, range):
            continue
        if part[-1].offset == last:
            last_term = decode_entry_record(last, part[-1].data).term
        try:
            log.batch_append_for_topic(cut, [_INDEX.pack(each.offset) + each.data for each in part])
        except LogFull:
            log.truncate_from(cut, kept_before)  # the next start tries again
            raise
    return LostLogEnd(max(term, last_term), last_term, last)
