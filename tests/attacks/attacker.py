"""Attacks the nodes of a test: `python -m tests.attacks.attacker ATTACK SECONDS CERTIFICATES ADDRESS...`.

The first address is the leader's. An attack comes in waves: it opens connections, sends, prints a line, and reads
nothing. After `SECONDS`, it drops its connections and begins again.
"""

import contextlib
import os
import selectors
import socket
import ssl
import struct
import sys
import time
from collections.abc import Callable, Iterable

from octopii.base.network import parse_address
from octopii.net.tls import TlsContext, TlsFiles
from octopii.node.descriptors import raise_descriptor_limit
from octopii.wire.frames import FrameType, Preface, encode_frame, encode_preface
from octopii.wire.handshake import ConnectionKind, Hello, encode_hello
from octopii.wire.requests import Consistency, OpenSessionRequest, Query, Request, encode_request
from octopii.wire.subscriptions import Observe

SEND_SECONDS = 3.0
"""Seconds for which a connection sends what the node takes."""

LARGE_QUERY = b"GET large"
"""Has a result of 1 MB."""

CLIENT = Hello(kind=ConnectionKind.CLIENT)
STRANGER = Hello(kind=ConnectionKind.DATA, node_id=9, storage_id=b"s" * 16, incarnation=b"i" * 8)


class Wave(contextlib.ExitStack):
    """The connections of one wave."""

    def __init__(self, certificates: str, addresses: list[str]) -> None:
        super().__init__()
        self._certificates = certificates
        self.addresses = addresses

    def connect(self, address: str) -> socket.socket:
        """Open a TCP connection."""
        return self.enter_context(socket.create_connection(parse_address(address)))

    def send(self, name: str, data: bytes, *, connections: int, hello: Hello = CLIENT) -> None:
        """Connect to the leader with the certificate `name`, and send the same on each connection."""
        files = TlsFiles(*(f"{self._certificates}/{file}" for file in ("ca.pem", f"{name}.pem", f"{name}.key")))
        tls = TlsContext(ssl.PROTOCOL_TLS_CLIENT, files).current()

        def greet() -> ssl.SSLSocket:
            connection = self.enter_context(tls.wrap_socket(self.connect(self.addresses[0])))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.sendall(encode_preface(Preface()) + encode_frame(FrameType.HELLO, encode_hello(hello)))
            assert connection.recv(1), "the node has not accepted the certificate"
            return connection

        _send_to_all([greet() for _ in range(connections)], data)


def _send_to_all(connections: list[ssl.SSLSocket], data: bytes) -> None:
    """Send on all at once. Threads would take the processors from the nodes, which a remote attacker cannot do."""
    end, sent = time.monotonic() + SEND_SECONDS, dict.fromkeys(connections if data else (), 0)
    with selectors.DefaultSelector() as selector:
        for connection in sent:
            connection.setblocking(False)
            selector.register(connection, selectors.EVENT_WRITE, connection)
        while selector.get_map() and time.monotonic() < end:
            for key, _ in selector.select(end - time.monotonic()):
                connection = key.data
                try:
                    sent[connection] += connection.send(data[sent[connection] : sent[connection] + (256 << 10)])
                except ssl.SSLWantWriteError:
                    continue
                except OSError:  # the node defends itself
                    sent[connection] = len(data)
                if sent[connection] == len(data):
                    selector.unregister(connection)


def _frames(requests: Iterable[Request]) -> bytes:
    return b"".join(encode_frame(FrameType.REQUEST, encode_request(request)) for request in requests)


def _query(request_id: int, count: int) -> Query:
    commands = [LARGE_QUERY] * count
    return Query(request_id=request_id, consistency=Consistency.STALE, commands=commands, timeout_ns=10**15)


def _unfinished(frame_type: FrameType, size: int) -> bytes:
    return struct.pack("<IBQ", size, frame_type, 0) + bytes(size - 1)


def silent_connections(wave: Wave) -> None:
    """1,100 connections to each node, without a certificate."""
    for _ in range(1100):
        for address in wave.addresses:
            wave.connect(address)


def idle_clients(wave: Wave) -> None:
    """1,100 clients, which is more than `max_connections`."""
    wave.send("client-reader", b"", connections=1100)


def unread_results(wave: Wave) -> None:
    """Requests for a value of 1 MB: 1,500 queries, one batch of 65,536, and 2,000 subscriptions."""
    wave.send("client-reader", _frames(_query(number, 1) for number in range(1500)), connections=10)
    wave.send("client-reader", _frames([_query(1, 65_536)]), connections=1)
    wave.send("client-reader", _frames(Observe(number, LARGE_QUERY) for number in range(2000)), connections=1)


def unfinished_frames(wave: Wave) -> None:
    """120 frames of 16 MiB without their last byte: half from a client, half from a node that is no member."""
    wave.send("client-reader", _unfinished(FrameType.REQUEST, 16 << 20), connections=60)
    wave.send("node-9", _unfinished(FrameType.RAFT, 16 << 20), connections=60, hello=STRANGER)


def sessions(wave: Wave) -> None:
    """12,000 new sessions, which is more than `max_sessions`."""
    requests = (OpenSessionRequest(request_id=number, nonce=os.urandom(16), ttl_ns=0) for number in range(12_000))
    wave.send("client-writer", _frames(requests), connections=1)


ATTACKS: dict[str, Callable[[Wave], None]] = {
    attack.__name__: attack
    for attack in (silent_connections, idle_clients, unread_results, unfinished_frames, sessions)
}


def main(attack: str, seconds: str, certificates: str, *addresses: str) -> None:
    """Attack until this process is killed, or nobody reads its output."""
    raise_descriptor_limit()
    while True:
        end = time.monotonic() + float(seconds)
        with Wave(certificates, list(addresses)) as wave:
            ATTACKS[attack](wave)
            print("sent", flush=True)
            time.sleep(max(0.0, end - time.monotonic()))


if __name__ == "__main__":
    main(*sys.argv[1:])
