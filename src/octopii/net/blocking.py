"""A client's connection on a blocking socket, for code that has no event loop."""

import select
import socket
import ssl
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from octopii.net.tls import TlsContext, peer_certificate
from octopii.wire.frames import FrameDecoder, FrameType, WireError
from octopii.wire.handshake import Hello, client_handshake
from octopii.wire.requests import LeaderHint, Reply, decode_reply

RECEIVE_BYTES = 65_536

_REPLY: Final = FrameType.REPLY.value  # Python 3.11 is slow to look up a member of an enum


class Received(msgspec.Struct, frozen=True, gc=False):
    """Data that has arrived. Without replies, it is a sign of life, or a part of a frame."""

    replies: list[Reply]
    is_partial: bool


NOTHING: Final = Received([], False)


class BlockingConnection:
    """Its owner closes `socket`, also if `connect` fails."""

    decoder: FrameDecoder
    """After `connect`, that for the received data."""

    wait: Callable[[], object]
    """After `stop_blocking`, waits for data or the end of the connection. Its result is false if neither has come."""

    def __init__(self, address: str, tls: TlsContext | None) -> None:
        """`address` is an IP address with a port. A host name would need a lookup, which has no timeout."""
        host, _, port = address.rpartition(":")
        self._address = host, int(port)
        self.socket: socket.socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._tls = tls
        self._deadline = 0.0

    def connect(self, cluster_id: bytes, *, seconds: float, is_spare: bool = False) -> Hello:
        """Do the handshakes, and return the node's hello. Raises `OSError`, also after `seconds`, or the refusal."""
        self._deadline = time.monotonic() + seconds
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._limit_time()
        self.socket.connect(self._address)
        certificate = None
        if self._tls is not None:
            self.socket = secure = self._tls.current().wrap_socket(self.socket, do_handshake_on_connect=False)
            self._limit_time()
            secure.do_handshake()
            certificate = peer_certificate(secure)
        uses_tls = self._tls is not None
        handshake = client_handshake(cluster_id, uses_tls=uses_tls, certificate=certificate, is_spare=is_spare)
        self.socket.sendall(handshake.start())
        while handshake.peer is None:
            self.socket.sendall(handshake.receive(self.receive()))
            if handshake.error is not None:
                raise handshake.error
        self.decoder = handshake.decoder
        return handshake.peer

    def receive(self) -> bytes:
        """Return the next data. Raises `OSError` at the end of the connection, or of the time given to `connect`."""
        self._limit_time()
        data = self.socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionResetError("the node closed the connection")
        return data

    def stop_blocking(self, seconds: float) -> None:
        """Let only `wait` block from now on, for `seconds` at most.

        The timeout of a socket would raise a `TimeoutError`, which cannot be told from that of a signal handler.
        """
        self.socket.setblocking(False)
        if hasattr(select, "poll"):
            poll = select.poll()
            poll.register(self.socket, select.POLLIN)
            self.wait = partial(poll.poll, seconds * 1000)
        else:  # on Windows, where `select` takes any descriptor
            sockets = [self.socket]
            self.wait = lambda: select.select(sockets, [], [], seconds)[0]

    def exchange(self, request: bytes = b"", *, waits: bool = True) -> Received | None:
        """After `stop_blocking`, send a frame, if any, and wait for data. Returns None if the connection has ended."""
        try:
            if request:
                self.socket.sendall(request)
            if not (waits and self.wait()):
                return NOTHING
            if not (data := self.socket.recv(RECEIVE_BYTES)):
                return None
            frames, replies = self.decoder.feed(data), []
            for frame_type, payload in frames:
                if frame_type == _REPLY:
                    if type(reply := decode_reply(payload)) is not LeaderHint:  # the ordinary connection has it, too
                        replies.append(reply)
                elif frame_type != FrameType.ALIVE:
                    return None
        except ssl.SSLWantReadError:  # a part of a TLS record has arrived
            return Received([], True)
        except OSError as error:
            if error.errno is None:  # it comes from a signal handler
                raise
            return None
        except WireError:
            return None
        return Received(replies, not frames)

    def _limit_time(self) -> None:
        seconds = self._deadline - time.monotonic()
        if seconds <= 0:
            raise TimeoutError("the time for this connection is over")
        self.socket.settimeout(seconds)
