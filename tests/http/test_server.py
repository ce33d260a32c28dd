"""The limits of the HTTP server: clients that are slow, many or malformed."""

import contextlib
import errno
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from octopii import BlockingNode, Config
from octopii.http import HttpServer, connection, parser, server
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.http.raw_clients import Clients, read_all
from tests.http.requests import TIMEOUT_SECONDS, request

pytestmark = pytest.mark.integration

HEAD = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n"

FORKING_PROGRAM = """
import os, signal
from octopii import BlockingNode, Config
from octopii.http import HttpServer
from octopii.machines import KvStateMachine

server = HttpServer(BlockingNode(Config(bind_addr="127.0.0.1:0", data_dir="data"), KvStateMachine()))
server.start()
print(server.url, flush=True)
input()
child = os.fork()
if child == 0:
    server.close()
    os.dup2(os.open(os.devnull, os.O_RDWR), 1)
    signal.pause()
print(child, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Changes limits of the server."""

    def change(**values: float) -> None:
        for name, value in values.items():
            monkeypatch.setattr(server if hasattr(server, name) else connection, name, value)

    return change


@pytest.fixture
def url(octopii_cluster: Callable[..., LocalCluster], limits: Callable[..., None]) -> Iterator[str]:
    """A server beside a single node, with few places and little patience."""
    limits(MAX_CONNECTIONS=4, CLIENT_SECONDS=0.5, HURRIED_CLIENT_SECONDS=0.05)
    with HttpServer(octopii_cluster(KvStateMachine, nodes=1).nodes[1]) as running:
        yield running.url


def send_for_ever(client: socket.socket, data: bytes) -> NoReturn:
    """Send the same again and again."""
    while True:
        client.sendall(data)


def test_a_request_that_does_not_arrive_in_time_gets_408(url: str) -> None:
    """A client that stops in the middle of the headers is told so, and disconnected."""
    with Clients(url) as clients:
        response = read_all(clients.connect(HEAD))
        assert response.startswith(b"HTTP/1.1 408 ")
        assert b'"outcome":"not_applied"' in response


def test_idle_connections_do_not_keep_others_out(url: str, limits: Callable[..., None]) -> None:
    """With all places taken by silent clients, a probe is answered at once: the slowest client has to leave."""
    limits(LEAVING_SECONDS=0.05)
    with Clients(url) as clients:
        silent = [clients.connect() for _ in range(20)]
        assert request(url, "/livez").status == 200
        assert read_all(silent[0]).startswith(b"HTTP/1.1 408 ")


def test_a_reader_that_stops_is_disconnected(url: str) -> None:
    """A client that sends requests and reads no responses loses its connection."""
    with Clients(url) as clients:
        stubborn = clients.connect(buffer=1024)
        with pytest.raises(ConnectionError):
            send_for_ever(stubborn, HEAD + b"\r\n")
        assert request(url, "/livez").status == 200


def test_a_malformed_request_gets_400(url: str) -> None:
    """What is not HTTP gets a clear status, too."""
    with Clients(url) as clients:
        response = read_all(clients.connect(b"\x16\x03\x01 hello\r\n\r\n"))
        assert response.startswith(b"HTTP/1.1 400 ")
        assert b"\r\n\r\n{" in response
        assert b'"outcome":"not_applied"' in response
        long = read_all(clients.connect(HEAD + b"X: " + b"x" * parser.MAX_HEAD_BYTES * 2))
        assert long.startswith(b"HTTP/1.1 400 ")


@pytest.mark.parametrize(
    ("head", "text"),
    [
        (b"GET /livez HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n", b"exactly one header Host"),
        (b"GET /\xff HTTP/1.1\r\nHost: localhost\r\n", b"the request is not HTTP"),
    ],
)
def test_a_wrong_head_gets_its_reason(url: str, head: bytes, text: bytes) -> None:
    """That also holds if the head is parsed a second time, without `Upgrade`."""
    with Clients(url) as clients:
        response = read_all(clients.connect(head + b"\r\n"))
        assert (response.startswith(b"HTTP/1.1 400 "), text in response) == (True, True), response


def test_a_bug_in_the_parser_is_not_blamed_on_the_client(
    url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """httptools turns every exception of a callback into an error of the request. The log output has its traceback."""
    monkeypatch.setattr(parser, "unquote", Mock(side_effect=TypeError("a changed signature")))
    assert request(url, "v1/kv/%41").status == 500
    assert "TypeError: a changed signature" in caplog.text


def test_a_server_that_cannot_accept_connections_says_so(
    url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It warns once, however often it tries, and then serves again."""
    add, failures = HttpServer._add, [OSError(errno.EMFILE, "Too many open files")] * 2

    def fail_at_first(self: HttpServer, accepted: socket.socket) -> None:
        if not failures:
            return add(self, accepted)
        accepted.close()
        raise failures.pop()

    monkeypatch.setattr(HttpServer, "_add", fail_at_first)
    with Clients(url) as clients:
        for _ in range(2):
            assert read_all(clients.connect(b"")) == b""
    assert request(url, "livez").status == 200
    assert caplog.text.count("cannot accept HTTP connections: Too many open files") == 1


def test_a_connection_serves_several_requests(url: str) -> None:
    """Prometheus and browsers keep their connection; when it has been idle for long, it is closed without a word."""
    with Clients(url) as clients:
        kept = clients.connect(2 * (HEAD + b"\r\n"))
        assert read_all(kept).count(b"HTTP/1.1 200 ") == 2


def test_closing_the_server_frees_the_address(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """Its port can be used again at once, even if a client is still connected."""
    node = octopii_cluster(KvStateMachine, nodes=1).nodes[1]
    with HttpServer(node) as first, Clients(first.url) as clients:
        clients.connect()
        assert request(first.url, "/").status == 200
        port = urlsplit(first.url).port or 0
        with pytest.raises(OSError, match="in use"):
            HttpServer(node, port=port).start()
        first.close()
        with HttpServer(node, port=port) as second:
            assert request(second.url, "/").status == 200


def test_a_server_without_an_event_loop_does_not_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its caller gets the error, instead of waiting for a thread that has ended."""
    monkeypatch.setattr("uvloop.new_event_loop", lambda: os.dup(-1))
    with pytest.raises(OSError, match="descriptor"):
        HttpServer(BlockingNode(Config(data_dir=tmp_path))).start()


def test_the_wildcard_of_ipv6_takes_ipv4_too(tmp_path: Path) -> None:
    """As on the node's own port."""
    if not socket.has_dualstack_ipv6():
        pytest.skip("this host has no IPv6")
    with HttpServer(BlockingNode(Config(data_dir=tmp_path)), "::", tls=False) as running:
        assert request(f"http://127.0.0.1:{urlsplit(running.url).port}", "/").status == 200


def test_a_forked_child_leaves_the_port_and_the_connections_to_its_parent(tmp_path: Path) -> None:
    """When the parent has ended, its clients are disconnected and its port is free, although the child goes on."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING_PROGRAM]
    with (
        subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent,
        ExitStack() as at_end,
    ):
        assert parent.stdin is not None
        assert parent.stdout is not None
        url = parent.stdout.readline().strip()
        clients = at_end.enter_context(Clients(url))
        kept = clients.connect(HEAD + b"\r\n")
        assert kept.recv(1 << 16)
        parent.stdin.write("fork\n")
        parent.stdin.flush()
        at_end.callback(os.kill, int(parent.stdout.readline()), signal.SIGKILL)
        with contextlib.suppress(ConnectionResetError):
            read_all(kept)
        parent.wait(TIMEOUT_SECONDS)
        parts = urlsplit(url)
        with socket.create_server((parts.hostname or "", parts.port or 0)):
            pass
