"""The client's side of slow queries and of results that come in pages (`sql/pages.py` describes them)."""

import sqlite3
import weakref
from collections import deque
from contextlib import suppress
from typing import Final

import msgspec

from octopii import BlockingClient
from octopii.client.api.calls import Calls, Operation, query_kind, result_bytes
from octopii.client.core.pins import Pin
from octopii.errors import OctopiiError
from octopii.sql.messages import Discard, Failure, Fetch, Page, PagedResult, Row, decode_reply, encode, is_paged_try
from octopii.sql.pages import LENGTH_BYTES
from octopii.typed import ConsistencyName

DISCARD_SECONDS = 5.0
"""How long a client tries to discard results. Their node deletes them later in any case."""

_STALE: Final = query_kind("stale")
_decode_rows: Final = msgspec.msgpack.Decoder(list[Row]).decode


class TrialPin(Pin):
    """The pin of a statement in a transaction. Such statements try the spare connection, as few have paged results."""

    def is_needed(self, result: bytes) -> bool:
        """Whether this is a result that only its node can continue."""
        return is_paged_try(result)


async def query_alone(
    calls: Calls, consistency: ConsistencyName, query: bytes, timeout: float | None, pin: Pin | None = None
) -> bytes:
    """Send a query in a request of its own. Those that share one get their results together, after the slowest."""
    commands, kind = [query], query_kind(consistency)
    if isinstance(pin, TrialPin) and not pin.address and isinstance(calls, BlockingClient):  # not for later pages
        result = calls._query_directly(kind, query, timeout, pin)
        if result is not None:
            return result_bytes(result)
    operation = Operation[bytes](
        lambda protocol, deadline: protocol.query(commands, consistency=kind, deadline=deadline, pin=pin),
        lambda results: result_bytes(results[0]),
    )
    return await calls._run(operation, timeout)


class LargeResults:
    """The results that nodes keep for one connection."""

    def __init__(self, calls: Calls, timeout: float | None, prefix: bytes) -> None:
        self._prefix = prefix
        self._calls = calls
        self._timeout = timeout
        self._readers: weakref.WeakSet[PageReader] = weakref.WeakSet()
        self._unused: deque[tuple[str, Pin]] = deque()  # the garbage collector adds to it, on any thread

    def open(self, result: PagedResult, pin: Pin) -> "PageReader":
        """Return a reader of the rows at the node of `pin`. They are discarded when it is closed or dropped."""
        reader = PageReader(self, result, pin)
        self._readers.add(reader)
        return reader

    def discard_unused(self) -> None:
        """Tell the node which results it can delete, without waiting."""
        while self._unused:
            with suppress(IndexError):  # a cursor on another thread has taken the last one
                self._discard(*self._unused.popleft())

    def _discard(self, name: str, pin: Pin) -> None:
        commands = [self._prefix + encode(Discard([name]))]
        operation = Operation[object](
            lambda protocol, now: protocol.query(commands, consistency=_STALE, deadline=now + DISCARD_SECONDS, pin=pin),
            lambda results: results,
            finishes_before_close=True,
        )
        with suppress(OctopiiError):  # the client or node is closed
            self._calls._start(operation, lambda _result: None)

    def leave_to_parent(self) -> None:
        """Neither read nor discard the results in a forked process."""
        for reader in list(self._readers):
            reader.fail(sqlite3.OperationalError("the result belongs to the parent process; run the statement again"))
        self._unused.clear()

    def close(self) -> None:
        """Discard all results."""
        for reader in list(self._readers):
            reader.fail(sqlite3.ProgrammingError("Cannot operate on a closed database."))
        self.discard_unused()


class PageReader:
    """Reads the rows of one result. After an error it only raises that, so no caller can miss rows unawares."""

    def __init__(self, results: LargeResults, result: PagedResult, pin: Pin) -> None:
        self._results = results
        self._result = result
        self._pin: Pin | None = pin
        self._position = 0
        self._buffer = bytearray()  # the beginning of a frame
        self._error: sqlite3.Error | None = None
        self._release = weakref.finalize(self, results._unused.append, (result.name, pin))

    @property
    def is_done(self) -> bool:
        """Whether `read` has returned all rows."""
        return self._position >= self._result.size

    async def read(self) -> list[Row]:
        """Return the rows that end in the next page; there may be none."""
        if self._error is not None:
            raise self._error
        try:
            page = await self._fetch()
        except BaseException as error:
            text = (
                f"the rest of a large result is lost after {self._position:,} of {self._result.size:,} bytes; run the "
                f"statement again: {str(error) or type(error).__name__}"
            )
            self.fail(failure := sqlite3.OperationalError(text))
            if isinstance(error, OctopiiError | LookupError):
                raise failure from error
            raise
        self._position += len(page)
        self._buffer += page
        if self.is_done:
            self.close()
        return self._take_rows()

    async def _fetch(self) -> bytes:
        results, query = self._results, self._results._prefix + encode(Fetch(self._result.name, self._position))
        reply = decode_reply(await query_alone(results._calls, "stale", query, results._timeout, self._pin))
        if not isinstance(reply, Page) or not reply.data:
            raise LookupError(reply.message if isinstance(reply, Failure) else "the node has no such page")
        return reply.data

    def _take_rows(self) -> list[Row]:
        buffer, start = self._buffer, 0
        rows: list[Row] = []
        while (body := start + LENGTH_BYTES) <= len(buffer):
            end = body + int.from_bytes(buffer[start:body], "big")
            if end > len(buffer):
                break
            rows += _decode_rows(buffer[body:end])
            start = end
        del buffer[:start]
        return rows

    def fail(self, error: sqlite3.Error) -> None:
        """Let every further `read` raise an error."""
        self._error, self._pin = self._error or error, None
        self._release()

    def close(self) -> None:
        """Let the node delete the result."""
        self._pin = None
        self._release()
        self._results.discard_unused()
