"""Answers the queries with which `octopii state` reads the typed fields. Only the apply thread may call `query`."""

from collections.abc import Callable, Iterable

import msgspec
import xxhash

from octopii.errors import CommandError
from octopii.machine_api.background import BackgroundQuery, QueryInterrupted
from octopii.replica.apply.state import ReplicatedState
from octopii.state_machine import SnapshotChunks
from octopii.version import FIELDS_QUERY_VERSION
from octopii.wire.fields import FIELDS_QUERY, FieldsPage, decode_fields_query

PAGE_BYTES = 4 << 20
"""Maximum bytes of fields in one result."""


class _Encoding(BackgroundQuery):
    """Encodes a frozen view while commands go on."""

    def __init__(self, chunks: Iterable[memoryview], finish: Callable[[bytes], bytes]) -> None:
        self._chunks = chunks
        self._finish = finish
        self._reason: str | None = None

    def run(self, *, has_deadline: bool) -> bytes:
        pieces = []
        for chunk in self._chunks:
            if self._reason is not None:
                raise QueryInterrupted(self._reason, ends_work=False)
            pieces.append(bytes(chunk))
        return self._finish(b"".join(pieces))

    def interrupt(self, reason: str) -> None:
        self._reason = reason


class FieldQueries:
    """Keeps at most one copy of the fields: from its first page until its last one, or until the next copy."""

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        self._kept = (0, b"")  # the checksum and the bytes; a background thread replaces both at once

    def query(self, command: bytes) -> bytes | BackgroundQuery:
        """Answer a query for the fields, or else for the built-in store. Raises `CommandError`."""
        state = self._state
        if not command.startswith(FIELDS_QUERY):
            return state.built_in.query(command)
        # A standby of release 1.8 would pass the query on for a client that may only read.
        if state.built_in.version < FIELDS_QUERY_VERSION:
            raise CommandError(f"the fields can be read once cluster version {FIELDS_QUERY_VERSION} is active")

        wanted, position = decode_fields_query(command)
        if not position:
            from octopii.machines.saved_fields import save_fields  # loads every included state machine

            return _Encoding(SnapshotChunks(save_fields(state.state_machine)), self._first_page)
        checksum, data = self._kept
        if wanted != checksum:
            raise CommandError("this node no longer has that copy of the fields: begin again")
        if position + PAGE_BYTES >= len(data):
            self._kept = (0, b"")
        return _page(checksum, data, position)

    def _first_page(self, data: bytes) -> bytes:
        checksum = xxhash.xxh3_64_intdigest(data)
        if len(data) > PAGE_BYTES:
            self._kept = (checksum, data)
        return _page(checksum, data, 0)


def _page(checksum: int, data: bytes, position: int) -> bytes:
    return msgspec.msgpack.encode(FieldsPage(checksum, len(data), data[position : position + PAGE_BYTES]))
