"""Client sessions: why a retried command is applied once and answered twice (Raft thesis, section 6.3).

The session table is part of the replicated state. It only changes when an entry is applied, so it is the same on every
replica at the same index, and it is part of every snapshot. All times are `ReplicatedTime.monotonic`, never a
host's clock.

**Opening.** A replicated command opens a session. The session id is a hash of the client's random nonce and of the
index of that command's entry. A client of another cluster therefore cannot name the session, not even if that cluster
was restored from a backup or bootstrapped at the same addresses. The nonce alone would not be enough: a late duplicate
of the opening command would reopen a closed session without its cached results, and a retried command would be applied
twice. With the index in the hash, the duplicate opens another session, which is never used and expires.

**Numbering.** A client numbers its commands 0, 1, 2, ... and sends them in batches of consecutive numbers. A retried
batch keeps its first number and its length. Each batch carries `acked`, the lowest number whose result the client does
not have yet. Cached results below it are deleted.

**Verdicts.** `begin` decides what happens to a batch:

    BatchVerdict.NEW       Apply it, then pass the results to `record`.
    BatchVerdict.REPEATED  It has been applied before. Return the cached results.
    BatchVerdict.STALE     The client has acknowledged it, or it overlaps another batch. Do not apply it; no client
                           waits for it.
    BatchVerdict.FULL      The session has too many bytes of cached results. Do not apply it. The client can send the
                           same batch again once it has acknowledged some results.
    BatchVerdict.PAUSED    The user's commands are paused; the applier decides this. The client can send it again.
    BatchVerdict.EXPIRED   The session does not exist, or no longer. Do not apply it. The caller learns that the outcome
                           is unknown, because an earlier try may have been applied.
"""

import enum
import hashlib
import math
import struct
from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec

from octopii.wire.entries import (
    ApplyFailedResult,
    Buffer,
    CommandErrorResult,
    CommandResult,
    OpenSession,
    checked_decode,
)
from octopii.wire.frames import MalformedMessage

RESULT_OVERHEAD_BYTES = 64
"""Bytes that each cached result counts in addition to its content."""

REJECTION_BYTES = 1024
"""Bytes that an error counts from cluster version 2 on. Its text and arguments may differ between two programs."""

MAX_CACHED_BYTES_OF_0_1 = 256 << 20
"""Bytes of all cached results above which release 0.1 closed the longest idle sessions."""

_LENGTH = struct.Struct("<Q")


class BatchVerdict(enum.Enum):
    """What to do with a batch; see the module's docstring."""

    NEW = "new"
    REPEATED = "repeated"
    STALE = "stale"
    FULL = "full"
    PAUSED = "paused"
    EXPIRED = "expired"


NEW: Final = BatchVerdict.NEW
"""For the path of every command: Python 3.11 is slow to look up a member of an enum."""


class Session(msgspec.Struct, array_like=True):
    """One client's session, with the results that the client has not acknowledged (`cached_bytes` in total)."""

    id: int
    ttl_ns: int
    last_ns: int
    nonce: bytes
    principal: str = ""
    acked: int = 0
    next: int = 0
    cached_results: dict[int, list[CommandResult]] = msgspec.field(default_factory=dict)
    cached_bytes: int = 0

    def expired(self, now_ns: int) -> bool:
        """Whether the client has sent nothing for longer than the session's time to live."""
        return now_ns - self.last_ns > self.ttl_ns

    def drop_acknowledged(self, acked: int, has_fixed_errors: bool = False) -> None:
        """Delete the cached results that the client has, oldest first."""
        if acked <= self.acked:
            return
        self.acked = acked
        results = self.cached_results
        for first in list(results):
            if first + len(results[first]) <= acked:
                self.cached_bytes -= results_size(results.pop(first), has_fixed_errors)

    def overlaps(self, first: int, count: int) -> bool:
        """Whether a cached batch shares a number with `first`..`first + count - 1`."""
        return any(
            first < cached_first + len(cached) and cached_first < first + count
            for cached_first, cached in self.cached_results.items()
        )


def results_size(results: list[CommandResult], has_fixed_errors: bool = False) -> int:
    """Bytes that these results count in the cache. The fast path is for results that are all bytes."""
    size = RESULT_OVERHEAD_BYTES * len(results)
    try:
        return size + (len(results[0]) if len(results) == 1 else sum(map(len, results)))  # type: ignore[arg-type]
    except TypeError:
        if has_fixed_errors:
            return size + sum(len(each) if type(each) is bytes else REJECTION_BYTES for each in results)
        return size + sum(map(_result_size, results))


def _result_size(result: CommandResult) -> int:
    if isinstance(result, bytes):
        return len(result)
    if isinstance(result, ApplyFailedResult):
        return len(result.exception)
    if isinstance(result, CommandErrorResult):
        return len(result.text)
    return len(result.text) + len(result.name) + len(result.arguments)


def new_session_id(nonce: bytes, index: int) -> int:
    """The id of the session that entry `index` opened for `nonce`: 63 bits that cannot be guessed or repeated."""
    digest = hashlib.blake2b(nonce + index.to_bytes(8, "little"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1


class SessionTable:
    """All sessions of a cluster, at one applied index.

    Three limits bound the table: the number of sessions, the cached bytes of one session, and the cached bytes of all
    sessions. A batch that starts below the limit of its session may exceed it with its own results. Above the limit for
    all, the sessions with the most cached bytes are closed early.

    The limits have to be the same on every replica. They therefore come from log entries or are constants, never from
    the configuration of one node.
    """

    def __init__(self, *, max_session_bytes: int, max_bytes: int) -> None:
        self._sessions: dict[
            int, Session
        ] = {}  # ordered by last use, the longest idle first; snapshots keep this order
        self._by_nonce: dict[bytes, int] = {}
        self._sessions_of: Counter[str] = Counter()  # by principal
        self._no_expiry_until: float = math.inf  # saves a full table from being searched for each new session
        self._max_session_bytes = max_session_bytes
        self._max_bytes = max_bytes
        self._has_fixed_errors = False
        self.cached_bytes: int = 0
        self.is_migrated_entry: bool = False
        """Whether release 0.1 wrote the entry that is being applied."""

    def __len__(self) -> int:
        return len(self._sessions)

    def use_fixed_error_size(self) -> None:
        """Count each error as `REJECTION_BYTES` from now on, also the cached ones."""
        self._has_fixed_errors = True
        for session in self._sessions.values():
            session.cached_bytes = sum(results_size(results, True) for results in session.cached_results.values())
        self.cached_bytes = sum(session.cached_bytes for session in self._sessions.values())

    def open(self, opening: OpenSession, *, index: int, now_ns: int) -> Session | None:
        """Open a session with entry `index`, and return it. A repeated nonce returns the session it opened first.

        Returns None if `max_sessions` are open and none of them may be closed.
        """
        nonce, principal = opening.nonce, opening.principal
        if nonce in self._by_nonce:
            known = self._sessions[self._by_nonce[nonce]]
            if not known.expired(now_ns):
                return known
            self.close(known.id)
        if len(self._sessions) >= opening.max_sessions:
            self.expire(now_ns)
            if len(self._sessions) >= opening.max_sessions and not self._evict_one(opening, now_ns):
                return None
        number = new_session_id(nonce, index)
        session = Session(id=number, ttl_ns=opening.ttl_ns, last_ns=now_ns, nonce=nonce, principal=principal)
        self._sessions[number] = session
        self._by_nonce[nonce] = number
        self._sessions_of[principal] += 1
        self._no_expiry_until = min(self._no_expiry_until, now_ns + session.ttl_ns)
        return session

    def _evict_one(self, opening: OpenSession, now_ns: int) -> bool:
        """Close the longest idle session of the principal that has the most; return False if it may not be closed.

        A principal that opens sessions without limit thus closes its own. A session of the opening principal is only
        closed after an idle time of `call_timeout`, when no call can be waiting for it.
        """
        counts, opener = self._sessions_of, opening.principal
        largest = max(counts, key=lambda principal: (counts[principal], principal == opener, principal), default=None)
        oldest = next((session for session in self._sessions.values() if session.principal == largest), None)
        if oldest is None or (largest == opener and now_ns - oldest.last_ns <= opening.call_timeout_ns):
            return False
        return self.close(oldest.id)

    def close(self, session_id: int, principal: str = "") -> bool:
        """Close a session and delete its results; False if it does not exist, or belongs to another principal."""
        session = self._sessions.get(session_id)
        if session is None or principal not in ("", session.principal):
            return False
        del self._sessions[session_id]
        self.cached_bytes -= session.cached_bytes
        del self._by_nonce[session.nonce]
        self._sessions_of[session.principal] -= 1
        if not self._sessions_of[session.principal]:
            del self._sessions_of[session.principal]
        return True

    def expire(self, now_ns: int) -> list[int]:
        """Close all sessions that have expired at `now_ns`, and return their ids."""
        if now_ns <= self._no_expiry_until:
            return []
        ended = [session.id for session in self._sessions.values() if session.expired(now_ns)]
        for session_id in ended:
            self.close(session_id)
        self._no_expiry_until = min((each.last_ns + each.ttl_ns for each in self._sessions.values()), default=math.inf)
        return ended

    def begin(
        self, session_id: int, *, first: int, count: int, acked: int, now_ns: int
    ) -> tuple[BatchVerdict, list[CommandResult] | None]:
        """Decide what to do with the `count` commands from number `first` on, and delete acknowledged results."""
        session = self._sessions.get(session_id)
        if session is None:
            return BatchVerdict.EXPIRED, None
        if session.expired(now_ns):
            self.close(session_id)
            return BatchVerdict.EXPIRED, None
        session.last_ns = now_ns
        self._sessions[session_id] = self._sessions.pop(session_id)
        cached = session.cached_results.get(first)
        if cached is not None and len(cached) == count:
            return BatchVerdict.REPEATED, cached
        if acked > session.acked:
            before = session.cached_bytes
            session.drop_acknowledged(acked, self._has_fixed_errors)
            self.cached_bytes -= before - session.cached_bytes
        if first < session.next and (first < session.acked or session.overlaps(first, count)):
            return BatchVerdict.STALE, None
        if session.cached_bytes >= self._max_session_bytes and first > session.acked:
            # The oldest unacknowledged command always passes: its result lets the client acknowledge.
            return BatchVerdict.FULL, None
        return NEW, None

    def record(self, session_id: int, *, first: int, results: list[CommandResult]) -> None:
        """Cache the results of a batch that `begin` called new."""
        session = self._sessions[session_id]
        session.cached_results[first] = results
        size = results_size(results, self._has_fixed_errors)
        session.cached_bytes += size
        self.cached_bytes += size
        if self.cached_bytes > self._max_bytes:
            self._evict_largest(session_id)
        if (end := first + len(results)) > session.next:
            session.next = end

    def _evict_largest(self, newest: int) -> None:
        """Close the sessions with the most bytes, until an eighth of the limit is free; of equal ones the longest idle.

        An eighth at once keeps this rare. An idle client already has its results, and opens a new session for its next
        call.
        """
        if self.is_migrated_entry:  # closing other sessions than 0.1 did would drop their acknowledged commands
            limit = MAX_CACHED_BYTES_OF_0_1
            order = list(self._sessions.values()) if self.cached_bytes > limit else []
        else:
            limit = self._max_bytes
            order = sorted(self._sessions.values(), key=lambda each: -each.cached_bytes)
        goal = limit - limit // 8
        for session in order:
            if self.cached_bytes <= goal:
                return
            if session.cached_bytes and session.id != newest:
                self.close(session.id)

    def cached_results(self, session_id: int, first: int) -> list[CommandResult] | None:
        """Cached results of a batch, or None if it was not applied or has been acknowledged."""
        session = self._sessions.get(session_id)
        return None if session is None else session.cached_results.get(first)

    def capture(self) -> list[Session]:
        """All sessions, the longest idle first, for a snapshot. Copy or encode them before the next apply."""
        return list(self._sessions.values())

    def restore(self, sessions: list[Session]) -> None:
        """Replace the table with the sessions of a snapshot."""
        self._sessions = {session.id: session for session in sessions}
        self._by_nonce = {session.nonce: session.id for session in sessions}
        self._no_expiry_until, self._has_fixed_errors = -math.inf, False
        self._sessions_of = Counter(session.principal for session in sessions)
        self.cached_bytes = sum(session.cached_bytes for session in sessions)


# --- in a snapshot: each session follows its length, u64 little-endian --------------------------------------------

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(Session)


def encode_session(session: Session) -> bytes:
    """Encode one session for a snapshot."""
    data = _encode(session)
    return _LENGTH.pack(len(data)) + data


def decode_sessions(data: Buffer, *, count: int) -> list[Session]:
    """Decode the sessions of a snapshot. Raises `MalformedMessage`."""
    return list(iter_sessions(data, count=count))


def iter_sessions(data: Buffer, *, count: int) -> Iterator[Session]:
    """Decode the sessions of a snapshot one by one. Raises `MalformedMessage`, for a wrong `count` only at the end."""
    at, end, found = 0, len(data), 0
    while at < end:
        if end - at < _LENGTH.size:
            raise MalformedMessage(f"sessions: {end - at} bytes left at the end")
        (length,) = _LENGTH.unpack_from(data, at)
        at += _LENGTH.size
        if length > end - at:
            raise MalformedMessage(f"sessions: a session of {length} bytes, but only {end - at} bytes are left")
        yield checked_decode(_decoder, data[at : at + length], "session")
        at += length
        found += 1
    if found != count:
        raise MalformedMessage(f"sessions: found {found}, expected {count}")
