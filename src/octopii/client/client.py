"""`Client` and `BlockingClient`: calls from other processes, over the same port and TLS settings that nodes use.

`octopii.client.protocol.ClientProtocol` makes all decisions. This module dials, transfers bytes and wakes callers. A
client needs the address of one reachable node; it learns the leader's address from that node and connects to the
leader. It keeps one session, which its first command opens.
"""

import asyncio
import concurrent.futures
import logging
import math
import os
import random
import secrets
import ssl
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
import uvloop

from octopii.client.batcher import Batcher, Command, ThreadSink, set_errors, set_result, set_results, wait_for_result
from octopii.client.calls import CallKind, Operation, Unrouted
from octopii.client.endpoints import Connect, Disconnect, SendRequests
from octopii.client.failures import format_reasons
from octopii.client.locks import wait_for_cancelled_tasks
from octopii.client.open_sessions import SessionToClose, register, unregister
from octopii.client.operations import AsyncOperations, BlockingOperations, check_timeout
from octopii.client.protocol import ClientLimits, ClientProtocol, FailedCall, FinishedCalls
from octopii.client.routing import HeldCommands, Router
from octopii.compat.names import add_old_names
from octopii.config import parse_address
from octopii.errors import ConfigError, OctopiiError, OpenedBeforeFork, RefusedError, ShuttingDown
from octopii.fork import leave_at_fork
from octopii.net.clock import MIN_TIMER_SECONDS, boot_time
from octopii.net.connection import (
    Connection,
    Frames,
    convert_tls_error,
    dial,
    disconnect_reason,
    unexpected_frame_error,
)
from octopii.net.tls import TlsContext, TlsFiles
from octopii.paths import resolve_path
from octopii.wire.entries import CommandResult
from octopii.wire.frames import FrameType, encode_frame
from octopii.wire.handshake import Handshake, Hello, NodeBusy, client_handshake
from octopii.wire.requests import Reply, decode_reply, encode_request

logger: Final = logging.getLogger("octopii.client")

T = TypeVar("T")

DEFAULT_TIMEOUT = 10.0
"""Default timeout of a call, in seconds."""

DIAL_SECONDS = 5.0
"""Timeout of connecting to a node, in seconds."""

OVERDUE_TIMER_SECONDS = 0.1
"""A timer that is later than this is set again. Doing so at once could postpone it in each turn of a busy client."""

CLOSE_SECONDS = 1.0
"""Seconds that `close` waits for the end of leases, and again for data that is still being sent."""


class ClientSettings(msgspec.Struct, frozen=True):
    """Settings of a client, as `ClientBase` has checked them."""

    addresses: list[str]
    tls: TlsContext | None
    timeout: float
    limits: ClientLimits


def _addresses(given: Sequence[str] | str | None) -> list[str]:
    """Return the addresses as a list, for None those of the environment; raises `ConfigError` if one is invalid."""
    source = "addresses"
    if given is None:
        source = "OCTOPII_CLUSTER"
        given = os.environ.get(source)
        if not given:  # no default: a setting that was forgotten must not lead to another cluster
            raise ConfigError('a client needs addresses: pass "host:port", or set OCTOPII_CLUSTER', field="addresses")
    if not isinstance(given, Iterable) or isinstance(given, bytes | bytearray):
        text = f'addresses has to be "host:port", or several of these (a list, or separated by commas), not {given!r}'
        raise ConfigError(text, field="addresses")
    addresses = given.split(",") if isinstance(given, str) else list(given)
    if not addresses:
        raise ConfigError("a client needs at least one node's address", field="addresses")
    for address in addresses:
        try:
            if not isinstance(address, str):
                raise ValueError(f'an address has to be "host:port", not {address!r}')
            parse_address(address)
        except ValueError as error:
            raise ConfigError(f"{source}: {error}", field="addresses") from None
    return addresses


class _RemoteNode:
    """A node that the client is connected to, or that it dials."""

    def __init__(self, driver: "ClientDriver", address: str) -> None:
        self._driver = driver
        self.address = address
        self.closed_event: Final = asyncio.Event()
        self.connection: Final = Connection(self, self._handshake)

    def _handshake(self, certificate: str | None) -> Handshake:
        uses_tls = self._driver.settings.tls is not None
        return client_handshake(self._driver.cluster_id, uses_tls=uses_tls, certificate_name=certificate)

    def on_opened(self, connection: Connection) -> None:
        """Note that the connection has to be closed. Requests wait for the end of the handshake."""
        self._driver.opened.add(self)

    def on_admitted(self, connection: Connection, peer: Hello) -> None:
        """Handle the end of the handshake."""
        self._driver.connected(self, peer)

    def on_frames(self, connection: Connection, frames: Frames) -> None:
        """Handle replies."""
        replies = []
        for frame_type, payload in frames:
            if frame_type == FrameType.REPLY:
                replies.append(decode_reply(payload))
            elif frame_type == FrameType.ALIVE:
                self._driver.protocol.on_alive(self.address, boot_time(), is_progress=bytes(payload) == b"\x01")
            else:
                raise unexpected_frame_error(frame_type, "a client's connection")
        if replies:
            self._driver.on_replies(self, replies)

    def on_partial_frame(self, connection: Connection) -> None:
        """Note that a part of a reply has arrived."""
        self._driver.protocol.on_alive(self.address, boot_time(), is_progress=True)

    def on_closed(self, connection: Connection, error: BaseException | None) -> None:
        """Handle the end of the connection."""
        self.closed_event.set()
        self._driver.opened.discard(self)
        self._driver.disconnected(self, error)


class ClientDriver:
    """Runs a `ClientProtocol` on an event loop."""

    def __init__(self, settings: ClientSettings, router: Router) -> None:
        self.settings = settings
        self.loop: Final = asyncio.get_running_loop()
        self.protocol: Final = ClientProtocol(
            settings.addresses, rng=random.Random(secrets.randbits(128)), limits=settings.limits
        )
        self._nodes: dict[str, _RemoteNode] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._resolve: dict[int, Callable[[object], None]] = {}
        limits = settings.limits
        self._batcher = Batcher(
            max_batch_commands=limits.max_batch_commands,
            max_batch_bytes=limits.max_batch_bytes,
            max_pending=limits.max_pending_calls,
        )
        self._router = router
        self._held = HeldCommands(router, begin=self.begin, release=self._batcher.push, clock=boot_time)
        self._turn_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._wake_at = math.inf  # of that timer
        self.opened: Final[set[_RemoteNode]] = set()
        """The nodes with a connection, also one that is being closed: with TLS, that takes a round trip."""
        self._is_closing = False
        self._unfinished: set[int] = set()  # calls that `close` waits for
        self._all_finished = asyncio.Event()
        self.closed: Final = asyncio.Event()
        self._warned = False  # whether it has logged, since the last connection, that no node is reachable
        self.cluster_id: bytes = b""
        """The first cluster that accepted this client. It never switches to another one."""
        self._session_to_close = SessionToClose(settings.tls)
        register(self._session_to_close)

    # --- calls --------------------------------------------------------------------------------------------------

    def begin(self, operation: Operation[Any], seconds: float, resolve: Callable[[object], None]) -> int | None:
        """Start a call and return its id; `resolve` is called with its result or exception."""
        try:
            call_id = operation.start(self.protocol, boot_time() + seconds)
        except OctopiiError as error:
            resolve(error)
            return None
        self._resolve[call_id] = resolve
        if operation.finishes_before_close:
            self._unfinished.add(call_id)
        self._wake()
        return call_id

    def push(self, command: Command) -> None:
        """Queue a single command. Commands queued before the next turn of the event loop are sent together."""
        if self._held.commands or type(command[0]) is Unrouted:
            self._held.hold(command)
        else:
            self._batcher.push(command)
        if not self._turn_due:
            self._wake()

    def cancel(self, call_id: int | None) -> None:
        """Drop a call whose caller has stopped waiting. None stands for one that could not be started."""
        if call_id is not None and self._resolve.pop(call_id, None) is not None:
            self.protocol.cancel(call_id)

    def _wake(self) -> None:
        if not self._turn_due:
            self._turn_due = True
            self.loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._turn_due = False
        now = boot_time()
        self._batcher.start(self.protocol, now, self._expect)
        while actions := self.protocol.poll(now):
            for action in actions:
                self._execute(action)
        waits = self.settings.limits.connection.retry_unreachable
        if waits and not self._warned and (unreachable := self.protocol.unreachable):
            self._warned = True
            logger.warning("no node is reachable; calls wait until they time out: %s", format_reasons(unreachable))
        if self._batcher.waiting:
            self._wake()
        wake = self.protocol.next_wake(now)
        # A timer that fires too early costs less than a new one. An overdue one may have slept with the host.
        if wake is not None and (max(wake, now) < self._wake_at or self._wake_at < now - OVERDUE_TIMER_SECONDS):
            if self._timer is not None:
                self._timer.cancel()
            self._wake_at = max(wake, now)
            self._timer = self.loop.call_later(max(MIN_TIMER_SECONDS, wake - now), self._tick)

    def _tick(self) -> None:
        self._timer, self._wake_at = None, math.inf
        self.protocol.tick(boot_time())
        self._turn()

    def _execute(self, action: Connect | Disconnect | SendRequests | FinishedCalls | FailedCall) -> None:
        if isinstance(action, SendRequests):
            node = self._nodes.get(action.address)
            if node is not None:
                frames = [encode_frame(FrameType.REQUEST, encode_request(request)) for request in action.requests]
                node.connection.write(b"".join(frames))
        elif isinstance(action, FinishedCalls):
            for call_id, result in action.results:
                self._finish_call(call_id, result)
        elif isinstance(action, FailedCall):
            self._finish_call(action.call_id, action.error)
        elif isinstance(action, Connect):
            task = self.loop.create_task(self._dial(action.address))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        else:
            node = self._nodes.pop(action.address, None)
            if node is not None:
                node.connection.close()

    def _expect(self, call_id: int, resolve: Callable[[object], None]) -> None:
        self._resolve[call_id] = resolve

    def _finish_call(self, call_id: int, result: object) -> None:
        if call_id in self._unfinished:
            self._unfinished.discard(call_id)
            if not self._unfinished:
                self._all_finished.set()
        resolve = self._resolve.pop(call_id, None)
        if resolve is not None:
            resolve(result)

    # --- connections --------------------------------------------------------------------------------------------

    async def _dial(self, address: str) -> None:
        node = _RemoteNode(self, address)
        self._nodes[address] = node
        try:
            await dial(address, node.connection, tls=self.settings.tls, timeout=DIAL_SECONDS)
        except (OSError, ValueError) as error:
            self.disconnected(node, convert_tls_error(error))

    def connected(self, node: _RemoteNode, hello: Hello) -> None:
        """Handle a finished handshake: the node accepts requests."""
        if self._nodes.get(node.address) is node:
            self.cluster_id = self._session_to_close.cluster_id = self.cluster_id or hello.cluster_id
            self._session_to_close.node = node.connection.address
            self._warned = False
            self._router.reset()
            self.protocol.connected(node.address, node_id=hello.node_id, now=boot_time(), settings=hello.settings)
            self._wake()

    def disconnected(self, node: _RemoteNode, error: BaseException | None) -> None:
        """Handle a connection that broke, was refused, or could not be opened."""
        if self._nodes.get(node.address) is node:
            del self._nodes[node.address]
            self._router.reset()  # the node may come back with another program
            reason = disconnect_reason(error)
            refusal = error if isinstance(error, RefusedError) and not isinstance(error, NodeBusy) else None
            self.protocol.disconnected(node.address, now=boot_time(), reason=reason, refusal=refusal)
            self._wake()

    def on_replies(self, node: _RemoteNode, replies: list[Reply]) -> None:
        """Handle replies from a node."""
        now = boot_time()
        for reply in replies:
            self.protocol.receive(node.address, reply, now)
        self._session_to_close.session = self.protocol.session_id
        self._wake()

    async def close(self) -> None:
        """End all calls, the session and the connections."""
        if self._is_closing:
            return
        self._is_closing = True
        if self._unfinished:
            self._all_finished.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._all_finished.wait()
        unregister(self._session_to_close)
        self._held.fail_all(ShuttingDown("the client was closed; the call was not sent"))
        self.protocol.close()
        self._turn()
        for task in list(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)  # a dial may still open its connection
        nodes = list(self.opened)
        for node in nodes:
            node.connection.close()
        leaving = [self.loop.create_task(node.closed_event.wait()) for node in nodes]
        if leaving:
            _, late = await asyncio.wait(leaving, timeout=CLOSE_SECONDS)
            for waiting in late:
                waiting.cancel()
        for node in list(self.opened):
            node.connection.abort()
        if self._timer is not None:
            self._timer.cancel()
        self.closed.set()


class _SameLoopSink:
    """Resolves futures of the event loop that the client runs on."""

    set_results = staticmethod(set_results)
    set_errors = staticmethod(set_errors)


_SAME_LOOP_SINK = _SameLoopSink()
_THREAD_SINK = ThreadSink()


class ClientBase:
    """The common part of `Client` and `BlockingClient`: settings, and the driver that the first call creates."""

    def __init__(
        self,
        addresses: Sequence[str] | str | None = None,
        *,
        tls_ca_file: str | None = None,
        tls_certificate_file: str | None = None,
        tls_key_file: str | None = None,
        timeout: float = DEFAULT_TIMEOUT,
        limits: ClientLimits | None = None,
    ) -> None:
        """Check the settings, without connecting; raises `ConfigError`.

        `addresses` is the "host:port" of one or more nodes, as a list or a string separated by commas. `timeout` is the
        default timeout of a call, in seconds. TLS needs all three files, which
        the client reads again when they have changed.

        Without `addresses`, the client finds its cluster in OCTOPII_CLUSTER, as the command line does.
        Only then, OCTOPII_TLS_CA, OCTOPII_TLS_CERT and OCTOPII_TLS_KEY name the files not given here.
        """
        checked = _addresses(addresses)
        if addresses is None:  # other addresses may be those of another cluster, with other certificates or none
            tls_ca_file = tls_ca_file or os.environ.get("OCTOPII_TLS_CA")
            tls_certificate_file = tls_certificate_file or os.environ.get("OCTOPII_TLS_CERT")
            tls_key_file = tls_key_file or os.environ.get("OCTOPII_TLS_KEY")
        files = [resolve_path(file) for file in (tls_ca_file, tls_certificate_file, tls_key_file) if file]
        if files and len(files) < 3:
            variables = " (OCTOPII_TLS_CA, OCTOPII_TLS_CERT, OCTOPII_TLS_KEY)" if addresses is None else ""
            raise ConfigError(f"TLS needs all three files: CA, certificate and key{variables}", field="tls_ca_file")
        tls = TlsContext(ssl.PROTOCOL_TLS_CLIENT, TlsFiles(*files)) if files else None
        if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
            raise ConfigError(f"timeout has to be a number of seconds above 0, not {timeout!r}", field="timeout")
        if limits is not None and not isinstance(limits, ClientLimits):
            raise ConfigError(f"limits has to be ClientLimits(...), not {limits!r}", field="limits")
        self._settings = ClientSettings(checked, tls, timeout, limits or ClientLimits())
        self._driver: ClientDriver | None = None
        self._typed_router = Router()
        self._closed = False
        self._lock = threading.Lock()
        """Guards the two attributes above in a `BlockingClient`, which threads may share."""
        self._is_inherited = False
        leave_at_fork(self)

    def leave_to_parent(self) -> None:
        """Refuse calls in a forked process if the client was used before, because its thread and loop are not there."""
        self._lock = threading.Lock()
        self._is_inherited = self._driver is not None

    def _check_usable(self) -> None:
        if self._is_inherited:
            raise OpenedBeforeFork("the client was used before this process was forked; create another one here")
        if self._closed:
            raise ShuttingDown("the client is closed")

    def __repr__(self) -> str:
        node = None if self._driver is None else self._driver.protocol.connected_to
        state = "closed" if self._closed else f"connected to {node}" if node else "not connected"
        return f"<{type(self).__name__} of {', '.join(self._settings.addresses)}: {state}>"

    def _seconds(self, timeout: float | None) -> float:
        return self._settings.timeout if timeout is None else check_timeout(timeout)


class Client(ClientBase, AsyncOperations):
    """A client for asyncio. It runs on the event loop that uses it, and on another one once that loop has ended."""

    def _started(self) -> ClientDriver:
        self._check_usable()
        driver = self._driver
        if driver is None or driver.loop is not asyncio.get_running_loop():
            self._check_loop()
            self._driver = driver = ClientDriver(self._settings, self._typed_router)
        return driver

    def _check_loop(self) -> None:
        if self._driver is not None and not self._driver.loop.is_closed():
            raise RuntimeError("the client belongs to another event loop: create one in each, or use a BlockingClient")

    def _begin_one(self, kind: CallKind, command: bytes, timeout: float | None) -> "asyncio.Future[CommandResult]":
        # What `_started` and `_seconds` do is repeated here, to save function calls for each command.
        driver, loop = self._driver, asyncio.get_running_loop()
        if driver is None or driver.loop is not loop or self._closed or self._is_inherited:
            driver = self._started()
        future: asyncio.Future[CommandResult] = loop.create_future()
        seconds = self._settings.timeout if timeout is None else check_timeout(timeout)
        driver.push((kind, seconds, _SAME_LOOP_SINK, command, future))
        return future

    async def _run(self, operation: Operation[T], timeout: float | None) -> T:
        driver, future = self._started(), asyncio.get_running_loop().create_future()
        call_id = driver.begin(operation, self._seconds(timeout), partial(set_result, _SAME_LOOP_SINK, future))
        try:
            return operation.convert(await future)
        except asyncio.CancelledError:
            driver.cancel(call_id)
            raise

    def _start(self, operation: Operation[Any], on_end: Callable[[object], None]) -> Callable[[], None]:
        driver = self._started()
        return partial(driver.cancel, driver.begin(operation, 0.0, on_end))

    async def close(self) -> None:
        """End all calls in progress, the session and the connections. Cancelled tasks first release their locks."""
        try:
            await wait_for_cancelled_tasks(self)
        finally:
            await self._close()

    async def _close(self) -> None:
        self._closed = True
        driver = None if self._is_inherited else self._driver
        if driver is not None and driver.loop is asyncio.get_running_loop():
            await driver.close()
        elif driver is not None:
            self._check_loop()

    async def __aenter__(self) -> "Client":
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


class BlockingClient(ClientBase, BlockingOperations):
    """A client for plain threads, which may share it. Its connections run on a background thread."""

    async def _begin_one(self, kind: CallKind, command: bytes, timeout: float | None) -> CommandResult:
        seconds = self._seconds(timeout)
        future: concurrent.futures.Future[CommandResult] = concurrent.futures.Future()
        self._submit(lambda driver: driver.push((kind, seconds, _THREAD_SINK, command, future)))
        return wait_for_result(future, seconds, grace=CLOSE_SECONDS, where="the client's thread")

    async def _run(self, operation: Operation[T], timeout: float | None) -> T:
        seconds = self._seconds(timeout)
        future: concurrent.futures.Future[object] = concurrent.futures.Future()
        self._submit(lambda driver: driver.begin(operation, seconds, partial(set_result, _THREAD_SINK, future)))
        return operation.convert(wait_for_result(future, seconds, grace=CLOSE_SECONDS, where="the client's thread"))

    def _start(self, operation: Operation[Any], on_end: Callable[[object], None]) -> Callable[[], None]:
        started: list[int | None] = []
        self._submit(lambda driver: started.append(driver.begin(operation, 0.0, on_end)))

        def cancel() -> None:
            with suppress(ShuttingDown):  # closing the client has ended the call
                self._submit(lambda driver: driver.cancel(started[0]))

        return cancel

    def _submit(self, start: Callable[[ClientDriver], object]) -> None:
        """Start a call on the client's thread, which the first call starts; raises `ShuttingDown` after `close`."""
        with self._lock:  # so that `close` comes after the calls that were accepted, and ends them
            self._check_usable()
            if self._driver is None:
                ready: concurrent.futures.Future[ClientDriver] = concurrent.futures.Future()
                threading.Thread(target=self._run_thread, args=(ready,), name="octopii-client", daemon=True).start()
                self._driver = ready.result()
            self._driver.loop.call_soon_threadsafe(start, self._driver)

    def _run_thread(self, ready: "concurrent.futures.Future[ClientDriver]") -> None:
        async def main() -> None:
            driver = ClientDriver(self._settings, self._typed_router)
            ready.set_result(driver)
            await driver.closed.wait()

        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                runner.run(main())
        except BaseException as error:
            if ready.done():
                raise
            ready.set_exception(error)  # for example, there was no free file descriptor

    def close(self) -> None:
        """End all calls in progress, the session and the connections."""
        with self._lock:
            driver = None if self._closed or self._is_inherited else self._driver
            self._closed = True
        if driver is not None:
            asyncio.run_coroutine_threadsafe(driver.close(), driver.loop).result(3 * CLOSE_SECONDS)

    def __enter__(self) -> "BlockingClient":
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


add_old_names(__name__)
