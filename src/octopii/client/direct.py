"""Queries that a blocking caller sends itself, which saves waking the client's thread and being woken by it.

A client that makes many queries opens one *spare* connection, to the very process that its own thread talks to. So
both ways see the same state and the same program; a standby, which has no state, closes it. One caller at a time uses
it; others take the ordinary way meanwhile, where they share requests. Commands always take the ordinary way.

This module decides nothing about failures. What becomes of a query depends on what arrives within `PATIENCE_SECONDS`:

    its result              The caller returns it, unless it needs a `Pin`, which only `ClientProtocol` can set.
    anything else, or       `ClientProtocol` adopts the query, as if it had sent it, and the caller passes on what it
    nothing                 receives. So a slow query runs only once, and retries and timeouts follow the usual rules.
    the connection's end    `ClientProtocol` adopts the query, and sends it again.

A connection is closed if a call ends while a reply is still due on it, for example after `KeyboardInterrupt`.
"""

import concurrent.futures
import math
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import msgspec

from octopii.client.api.batcher import ThreadSink, set_result, wait_for_result
from octopii.client.api.calls import Operation, StoreRead
from octopii.client.api.threads import new_future
from octopii.client.core.inflight import FIRST_ADOPTED_ID
from octopii.client.core.pins import Pin
from octopii.client.core.session import MAX_TIMEOUT_SECONDS
from octopii.client.driver import CLOSE_SECONDS, ClientDriver, RemoteNode
from octopii.errors import OctopiiError, ShuttingDown
from octopii.net.blocking import RECEIVE_BYTES, BlockingConnection
from octopii.net.clock import boot_time
from octopii.version import SPARE_CONNECTIONS_VERSION
from octopii.wire.entries import CommandResult
from octopii.wire.frames import FrameType, WireError, encode_frame
from octopii.wire.requests import (
    Consistency,
    LeaderHint,
    Query,
    QueryReply,
    Reply,
    StoreQuery,
    decode_reply,
    encode_request,
)

QUERIES_BEFORE_DIALLING = 100
"""Queries without a pause after which a spare connection is opened. They would have saved what opening it costs."""

PAUSE_SECONDS = 30.0
"""Seconds without a query after which the connection is not used again: a firewall may have forgotten it."""

DIAL_SECONDS = 0.25
"""Maximum seconds that opening it adds to a call. With a network that needs longer, there is nothing to gain."""

REDIAL_SECONDS = 30.0
"""Seconds before the next try, unless it has had a prompt result: the node may not want it, or a load balancer may have
led it to another node."""

PATIENCE_SECONDS = 0.02
"""Seconds after which the client's thread learns of a query, and between two looks at whether it has ended the call."""

MIN_TIMEOUT_SECONDS = 1.0
"""A call with a shorter timeout takes the ordinary way, because it has no time to lose for dialling."""

MAX_QUERY_BYTES = 8 << 10
"""Maximum bytes of a query. It fits the buffer of a socket, so sending never waits."""

_REQUEST: Final = FrameType.REQUEST.value  # Python 3.11 is slow to look up a member of an enum
_REPLY: Final = FrameType.REPLY.value
_SINK: Final = ThreadSink()

Submit: TypeAlias = Callable[[Callable[[ClientDriver], object]], None]
"""Runs a function on the client's thread; raises `ShuttingDown`."""


class _Received(msgspec.Struct, frozen=True, gc=False):
    """Data that has arrived. Without replies, it is a sign of life, or a part of a frame."""

    replies: list[Reply]
    is_partial: bool


_NOTHING: Final = _Received([], False)


class DirectQueries:
    """The spare connection of a `BlockingClient`. Threads may share it."""

    def __init__(self, driver: ClientDriver, submit: Submit) -> None:
        self._driver = driver
        self._submit = submit
        self._lock = threading.Lock()  # held by the caller that uses the connection; nobody waits for it
        self._connection: BlockingConnection | None = None
        self._node: RemoteNode | None = None  # the ordinary connection to the same process
        self._request_id = FIRST_ADOPTED_ID
        self._is_reply_due = False
        self._queries = 0  # since the last pause or connection
        self._last_query_at = self._redial_at = -math.inf
        self._is_closed = False

    def query(
        self, kind: Consistency | StoreRead, command: bytes, seconds: float, pin: Pin | None = None
    ) -> CommandResult | None:
        """Return the result of a query, or raise its error. None means that it has to take the ordinary way."""
        if len(command) > MAX_QUERY_BYTES or seconds < MIN_TIMEOUT_SECONDS or not self._lock.acquire(False):
            return None
        try:
            now, node = boot_time(), self._driver.settled_node()
            if now - self._last_query_at > PAUSE_SECONDS:
                self._disconnect()
            self._last_query_at = now
            if node is None or "gevent.monkey" in sys.modules:  # a greenlet must not wait for a native socket
                return None
            if node is not self._node:
                if not self._is_worth_dialling(node, now):
                    return None
                self._connect(node, now)
            self._request_id += 1
            timeout_ns = int(min(seconds, MAX_TIMEOUT_SECONDS) * 1e9)
            cls, level = (StoreQuery, kind.consistency) if isinstance(kind, StoreRead) else (Query, kind)
            request = cls(request_id=self._request_id, consistency=level, commands=[command], timeout_ns=timeout_ns)
            self._is_reply_due = True
            received = self._receive(encode_frame(_REQUEST, encode_request(request)))
            reply = received.replies[0] if received is not None and received.replies else None
            if type(reply) is QueryReply and reply.request_id == self._request_id and reply.results and not reply.more:
                self._is_reply_due, self._redial_at, result = False, now, reply.results[0]
                if pin is None or type(result) is not bytes or not pin.is_needed(result):
                    return result
            return self._hand_over(node, request, now + seconds, received, pin)
        finally:
            if self._is_reply_due:
                self._disconnect()
            self._lock.release()
            if self._is_closed:
                self.close()

    def _receive(self, request: bytes = b"") -> _Received | None:
        """Send a request, if any, and wait for data. Returns None if there is no connection any more."""
        if (connection := self._connection) is None:
            return None
        try:
            if request:
                connection.socket.sendall(request)
            if not connection.wait():
                return _NOTHING
            if not (data := connection.socket.recv(RECEIVE_BYTES)):
                return None
            frames, replies = connection.decoder.feed(data), []
            for frame_type, payload in frames:
                if frame_type == _REPLY:
                    if type(reply := decode_reply(payload)) is not LeaderHint:  # the ordinary connection has it, too
                        replies.append(reply)
                elif frame_type != FrameType.ALIVE:
                    return None
        except ssl.SSLWantReadError:  # a part of a TLS record has arrived
            return _Received([], True)
        except OSError as error:
            if error.errno is None:  # it comes from a signal handler
                raise
            return None
        except WireError:
            return None
        return _Received(replies, not frames)

    def _hand_over(
        self, node: RemoteNode, request: Query, deadline: float, received: _Received | None, pin: Pin | None
    ) -> CommandResult:
        """Let the client's thread finish a query, and pass on to it what arrives here."""
        future: concurrent.futures.Future[list[CommandResult]] = new_future()
        submit, call_ids = self._submit, list[int | None]()
        adoption = Operation[object](
            lambda protocol, now: protocol.adopt(request, node.address, now=now, deadline=deadline, pin=pin),
            lambda results: results,
        )
        try:
            submit(lambda driver: call_ids.append(driver.begin(adoption, 0.0, partial(set_result, _SINK, future))))
            while not future.done() and boot_time() < deadline:
                if received is not _NOTHING:
                    submit(partial(_pass_on, node, request.request_id, received))
                if received is None:
                    break
                if any(type(reply) is not QueryReply or not reply.more for reply in received.replies):
                    self._is_reply_due = False
                    break
                received = self._receive()
            return wait_for_result(future, deadline - boot_time(), grace=CLOSE_SECONDS, where="the client's thread")[0]
        finally:
            if not future.done():
                with suppress(ShuttingDown):  # closing the client has ended the call
                    submit(lambda driver: driver.cancel(next(iter(call_ids), None)))

    def _is_worth_dialling(self, node: RemoteNode, now: float) -> bool:
        """Count a query for a node to which there is no spare connection."""
        if self._connection is not None:
            self._disconnect()
        self._queries += 1
        if self._queries <= QUERIES_BEFORE_DIALLING or now < self._redial_at or self._is_closed:
            return False
        settings = None if (peer := node.connection.peer) is None else peer.settings
        return settings is not None and settings.cluster_version >= SPARE_CONNECTIONS_VERSION

    def _connect(self, node: RemoteNode, now: float) -> None:
        """Try to open a connection to the process of `node`."""
        self._redial_at, peer = now + REDIAL_SECONDS, node.connection.peer
        assert peer is not None
        try:
            self._connection = connection = BlockingConnection(node.connection.address, self._driver.settings.tls)
            found = connection.connect(self._driver.cluster_id, seconds=DIAL_SECONDS, is_spare=True)
            if (found.node_id, found.incarnation) == (peer.node_id, peer.incarnation):
                connection.stop_blocking(PATIENCE_SECONDS)
                self._node = node
        except (OSError, OctopiiError) as error:  # the ordinary connection reports whatever matters
            if type(error) is TimeoutError and boot_time() < now + DIAL_SECONDS / 2:
                raise  # so early, it comes from a signal handler
        finally:
            if self._node is None:
                self._disconnect()

    def _disconnect(self) -> None:
        connection, self._connection, self._node = self._connection, None, None
        self._queries, self._is_reply_due = 0, False
        if connection is not None:
            connection.socket.close()

    def close(self) -> None:
        """Close the connection, or let the caller that uses it do so."""
        self._is_closed = True
        if self._lock.acquire(False):
            try:
                self._disconnect()
            finally:
                self._lock.release()

    def leave_to_parent(self) -> None:
        """In a forked process, close the descriptor, which sends nothing. Do not use the object afterwards."""
        self._disconnect()


def _pass_on(node: RemoteNode, request_id: int, received: _Received | None, driver: ClientDriver) -> None:
    """On the client's thread, treat what has arrived as if the ordinary connection had received it."""
    if received is None:
        driver.protocol.resend(request_id)
    else:
        driver.protocol.on_alive(node.address, boot_time(), is_progress=received.is_partial)
    driver.on_replies(node, [] if received is None else received.replies)
