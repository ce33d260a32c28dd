"""`HttpServer` and a mounted application give the same responses; and what only a connection has to get right."""

import contextlib
import re
import socket
import ssl
from collections.abc import Callable

import pytest
from starlette.applications import Starlette

import octopii.http
from octopii import BlockingNode
from octopii.cli.http import http_server
from octopii.http import HttpServer, admission, application, connection
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from octopii.wire.access import ClientRole
from tests.http.asgi_servers import mounted, serving
from tests.http.event_streams import Events
from tests.http.raw_clients import Clients, put_head, read_all
from tests.http.requests import problem, request
from tests.http.secure_nodes import secure_node
from tests.node.certificates import Certificates
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

KEYS = {"a%0A": "a\n", "%0Aa%0A%0Ab/": "\na\n\nb/", "a%00": "a\0", "b%2F%25": "b/%", "%EF%BF%BD+": "\ufffd+"}


@pytest.fixture
def node(octopii_cluster: Callable[..., LocalCluster]) -> BlockingNode:
    """A single node."""
    return octopii_cluster(KvStateMachine, nodes=1).nodes[1]


@pytest.mark.parametrize("is_mounted", [False, True])
def test_both_carry_the_same(node: BlockingNode, is_mounted: bool) -> None:
    """Keys arrive exactly, bodies are limited, wrong requests are problems, and a watch ends with its client."""
    with contextlib.ExitStack() as opened:
        url = opened.enter_context(mounted(node)) if is_mounted else opened.enter_context(HttpServer(node)).url
        root = "/in" if is_mounted else ""
        for escaped, key in KEYS.items():
            assert request(url, f"v1/kv/{escaped}", method="PUT", body=iter([b"1", b"2"])).status == 200
            assert request(url, f"v1/kv/{escaped}").json["key"] == key
            assert node.kv.get(key).value == b"12"
        for status, answer in (
            (400, request(url, "v1/kv/%FF", method="PUT")),
            (422, request(url, "v1/kv/?prefix=true&start=%FF")),
            (404, request(url, "v1/unknown")),
            (405, request(url, "v1/kv/a", method="POST")),
            (413, request(url, "v1/kv/a", method="PUT", body=iter([bytes(admission.MAX_BODY_BYTES + 1)]))),
        ):
            assert problem(answer)["status"] == status
        moved = request(url, "livez/?a=1")
        assert (moved.status, moved.headers["location"].endswith(f"{root}/livez?a=1")) == (307, True)
        head = request(url, "", method="HEAD")
        assert (head.body, int(head.headers["content-length"])) == (b"", len(request(url, "").body))
        assert request(url, "v1/openapi.json").json["servers"] == [{"url": root or "/"}]
        with contextlib.closing(Events(url, "a%0A")) as events:
            assert events.next()["event"] == "put"
        wait_until(lambda: node.status["subscriptions"] == 0, "the watch has ended")


def test_mount_leaves_the_rest_of_a_fastapi_program_alone(node: BlockingNode) -> None:
    """Keys with line breaks arrive, only below the given path, and calls are off unless they are switched on."""
    program = pytest.importorskip("fastapi").FastAPI()
    program.get("/files/{name:path}")(lambda name: name)
    octopii.http.mount(program, "/status only/", node)
    with mounted(node, program) as url:
        assert request(url, "v1/kv/a%0Ab", method="PUT", body=b"1").status == 200
        assert node.kv.get("a\nb").value == b"1"
        top = url.removesuffix("in/")
        expected = {
            "files/a": 200,
            "files/a%0Ab": 404,
            "in%0A/livez": 404,
            "openapi.json": 200,
            "status%20only/livez": 200,
            "status%0Aonly/livez": 404,
            "status%20only/v1/kv/a%0Ab": 403,
        }
        assert {path: request(top, path).status for path in expected} == expected


def test_the_application_works_below_the_mount_of_starlette(node: BlockingNode) -> None:
    """That mount passes on every key without a line break."""
    program = Starlette()
    program.mount("/in", octopii.http.app(node, calls=True))
    with serving(program) as url:
        for escaped, key in KEYS.items():
            if "\n" not in key:
                assert request(url, f"in/v1/kv/{escaped}", method="PUT", body=b"1").status == 200
                assert node.kv.get(key).value == b"1"


@pytest.mark.parametrize("is_mounted", [False, True])
def test_slow_chunks_hold_up_no_small_body(node: BlockingNode, is_mounted: bool, monkeypatch) -> None:
    """Many clients send every body in chunks. One takes room only when it turns out to be large."""
    monkeypatch.setattr(admission, "MAX_BODIES_BYTES", admission.MAX_BODY_BYTES)
    with contextlib.ExitStack() as opened:
        url = opened.enter_context(mounted(node)) if is_mounted else opened.enter_context(HttpServer(node)).url
        head = b"PUT %b/v1/kv/a HTTP/1.1\r\nHost: localhost\r\n" % (b"/in" if is_mounted else b"")
        head += b"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n"
        clients = opened.enter_context(Clients(url))
        for _ in range(2):
            assert clients.connect(head).recv(100).startswith(b"HTTP/1.1 100 ")
        parts = [bytes([number]) * (admission.SMALL_BODY_BYTES // 2) for number in range(20)]
        for count in (1, 3, 20):
            assert request(url, "v1/kv/b", method="PUT", body=iter(parts[:count])).status == 200
            assert node.kv.get("b").value == b"".join(parts[:count])


def test_requests_that_are_sent_at_once_are_answered_in_order(node: BlockingNode, monkeypatch) -> None:
    """More than one read takes, with bodies that are used and skipped. What is malformed comes last."""
    monkeypatch.setattr(connection, "LEAVING_SECONDS", 0.05)
    large = 3 * connection.READ_BYTES
    some = put_head("a", large) + bytes(large) + put_head("a?wrong", large) + bytes(large) + 60 * put_head("a", 0)
    with HttpServer(node) as server, Clients(server.url) as clients:
        statuses = re.findall(rb"HTTP/1.1 (\d+) ", read_all(clients.connect(2 * some + b"nonsense\r\n")))
    assert statuses == 2 * [b"200", b"422", *60 * [b"200"]] + [b"400"]


def test_a_client_that_has_finished_sending_gets_its_responses(node: BlockingNode) -> None:
    """`nc -N` and `socat` shut down their half of the connection. A watch takes that for the end."""
    watch = b"GET /v1/watch/a HTTP/1.1\r\nHost: localhost\r\n\r\n"
    sent = {put_head("a", 0) * 2: [b"200", b"200"], put_head("b", 2) + b"1": [b"408"], watch: [b"200"], b"": []}
    with HttpServer(node) as server, Clients(server.url) as clients:
        for data, statuses in sent.items():
            client = clients.connect(data)
            client.shutdown(socket.SHUT_WR)
            assert re.findall(rb"HTTP/1.1 (\d+) ", read_all(client)) == statuses
    assert node.kv.get("b") is None


def test_a_connection_is_kept_after_a_watch(node: BlockingNode) -> None:
    """Its response does not say otherwise, so a client or a proxy sends the next request there."""
    watch = b"HEAD /v1/watch/a HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with HttpServer(node) as server, Clients(server.url) as clients:
        received = read_all(clients.connect(watch + put_head("a", 0, "Connection: close")))
    assert [part[:12] for part in received.split(b"\r\n\r\n")[:2]] == 2 * [b"HTTP/1.1 200"]


def test_a_body_that_is_not_whole_is_not_applied(node: BlockingNode, monkeypatch) -> None:
    """It may stop, or turn into nonsense. A client that waits for permission to send is refused without it."""
    monkeypatch.setattr(octopii.http.server, "CLIENT_SECONDS", 0.3)
    monkeypatch.setattr(octopii.http.server, "WATCH_SECONDS", 0.05)
    chunked = b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\nzz\r\n"
    sent = {408: put_head("a", 2) + b"1", 400: chunked, 413: put_head("a", 1 << 30, "Expect: 100-continue")}
    with HttpServer(node) as server, Clients(server.url) as clients:
        for status, data in sent.items():
            assert re.findall(rb"HTTP/1.1 (\d+) ", read_all(clients.connect(data))) == [b"%d" % status]
    assert node.kv.get("a") is None


def test_large_bodies_pass_through_tls(tmp_path) -> None:
    """TLS has buffers of its own, which have to follow when the connection stops and resumes reading."""
    certificates, value = Certificates(tmp_path / "certificates"), "0123456789" * 50_000
    context = ssl.create_default_context(cafile=certificates.ca)
    context.check_hostname = False
    context.load_cert_chain(*certificates.issue("client-a", role=ClientRole.WRITE))
    with secure_node(certificates) as node, http_server(node, "127.0.0.1:0") as server:
        assert request(server.url, "/v1/kv/a", method="PUT", body=value.encode(), tls=context).status == 200
        assert request(server.url, "/v1/kv/a", tls=context).json["value"] == value
        assert request(server.url, "/v1/kv/a", method="PUT", body=5 * value.encode(), tls=context).status == 413


def test_a_bug_in_an_endpoint_gets_500(node: BlockingNode, monkeypatch, caplog) -> None:
    """The log output has the traceback, and the client learns that the outcome is unknown."""
    monkeypatch.setattr(application, "status_page", lambda _request: 1 / 0)
    with HttpServer(node) as server:
        found = problem(request(server.url, "/"))
    assert (found["status"], found["outcome"], "ZeroDivisionError" in caplog.text) == (500, "outcome_unknown", True)
