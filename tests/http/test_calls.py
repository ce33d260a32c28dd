"""Calls of typed state machines with JSON."""

import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from zoneinfo import ZoneInfo

import msgspec
import pytest

from octopii import CommandError, TypedStateMachine, command, query
from octopii.cli.http import http_server
from octopii.http import HttpServer, admission
from octopii.http.calls import JsonMethod
from octopii.http.openapi import openapi_document
from octopii.http.problems import Problem
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.http.requests import problem, request
from tests.http.typed_calls import post
from tests.node.certificates import Certificates


class Order(msgspec.Struct, frozen=True):
    """An order."""

    item: str
    count: int = 1


class Shop(TypedStateMachine, transactional=False):
    """A state machine with all kinds of arguments."""

    orders: list[Order]

    @command
    def order(self, order: Order, *, urgent: bool = False) -> int:
        """Add an order.

        Returns its number.
        """
        if order.count < 1:
            raise CommandError("order at least one")
        self.orders.insert(0 if urgent else len(self.orders), order)
        return len(self.orders)

    @command
    def crash(self) -> None:
        """Raise an exception of another kind."""
        raise ValueError("a bug")

    @query
    def latest(self, maximum: int = 10) -> list[Order]:
        """Return the newest orders."""
        return list(self.orders)[:maximum]

    @query
    def by_place(self) -> dict[tuple[int, int], str]:
        """Return what JSON has no form for."""
        return {}


@pytest.fixture
def url(octopii_cluster: Callable[..., LocalCluster]) -> Iterator[str]:
    """A server beside a single node."""
    with HttpServer(octopii_cluster(Shop, nodes=1).nodes[1]) as running:
        yield running.url


def test_commands_and_queries_take_and_return_json(url: str) -> None:
    """Arguments with a default may be left out; structs are objects."""
    assert post(url, "/v1/call/order", {"order": {"item": "pear", "count": 2}}).json == 1
    assert post(url, "/v1/call/order", {"order": {"item": "fig"}, "urgent": True}).json == 2
    orders = post(url, "/v1/query/latest?consistency=stale&timeout=5", {"maximum": 5}).json
    assert orders == [{"item": "fig", "count": 1}, {"item": "pear", "count": 2}]


def test_every_error_says_whether_the_call_was_applied(url: str) -> None:
    """Errors of the state machine are `rejected`; what a client does wrong is `not_applied`, each with its status."""
    rejected = problem(post(url, "/v1/call/order", {"order": {"item": "pear", "count": 0}}))
    assert (rejected["status"], rejected["outcome"], rejected["error"]) == (409, "rejected", "CommandError")
    assert rejected["detail"] == "order at least one"
    assert problem(post(url, "/v1/call/crash"))["error"] == "ApplyFailed"
    valid = {"order": {"item": "pear"}}
    for status, answer in (
        (404, post(url, "/v1/call/unknown", valid)),
        (404, post(url, "/v1/call/latest")),
        (404, post(url, "/v1/query/by_place")),
        (405, request(url, "/v1/call/order")),
        (413, post(url, "/v1/call/order", {"order": {"item": "x" * admission.MAX_BODY_BYTES}})),
        (415, request(url, "/v1/call/order", method="POST", body=b"item=pear")),
        (422, post(url, "/v1/call/order", {"order": {"item": 5}})),
        (422, post(url, "/v1/call/order", {"order": {"item": "pear", "count": 1 << 70}})),
        (422, post(url, "/v1/call/order", {**valid, "more": 1})),
        (422, post(url, "/v1/query/latest?consistency=none")),
        (422, post(url, "/v1/call/order?timeout=0", valid)),
    ):
        found = problem(answer)
        assert (found["status"], found["outcome"]) == (status, "not_applied"), found
    sent = {"Content-Type": "application/json"}
    assert problem(request(url, "/v1/call/order", method="POST", body=b"{", headers=sent))["status"] == 400
    deep = b'{"order":' + b"[" * 100_000
    assert problem(request(url, "/v1/call/order", method="POST", body=deep, headers=sent))["status"] == 400
    assert post(url, "/v1/query/latest").json == []


def test_a_call_without_a_leader_is_not_applied(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """The status is 503, and the error has the name of the exception."""
    cluster = octopii_cluster(Shop, nodes=2)
    follower = next(node for node in cluster.nodes.values() if not node.is_leader)
    with HttpServer(follower) as running:
        cluster.kill_leader()
        found = problem(post(running.url, "/v1/call/order?timeout=1", {"order": {"item": "pear"}}))
    assert (found["status"], found["outcome"]) in ((503, "not_applied"), (504, "outcome_unknown"))


def test_pages_of_other_sites_cannot_call_a_node(url: str) -> None:
    """A browser says for which site it sends a request. Also a site whose name leads to this host is refused."""
    own = url.rstrip("/")
    valid = {"order": {"item": "pear"}}
    assert post(url, "/v1/call/order", valid, Origin=own, Sec_Fetch_Site="same-origin").status == 200
    for headers in (
        {"Origin": "https://evil.example"},
        {"Origin": "null"},
        {"Sec_Fetch_Site": "cross-site"},
        {"Origin": "http://evil.example:8001", "Host": "evil.example:8001", "Sec_Fetch_Site": "same-origin"},
        {"Host": "evil.example:8001"},
    ):
        assert problem(post(url, "/v1/call/order", valid, **headers))["status"] == 403
    assert len(post(url, "/v1/query/latest").json) == 1


def test_a_body_without_an_announced_length_is_limited_too(url: str) -> None:
    """The server stops keeping it at the limit, and answers."""
    parts = (bytes(1 << 20) for _ in range(4))
    sent = {"Content-Type": "application/json"}
    assert problem(request(url, "/v1/call/order", method="POST", body=parts, headers=sent))["status"] == 413


def test_a_state_machine_without_typed_methods_has_no_calls(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """The document has only the query as text, and calls get 404."""
    with HttpServer(octopii_cluster(KvStateMachine, nodes=1).nodes[1]) as running:
        document = request(running.url, "/v1/openapi.json").json
        assert set(document["paths"]) > {"/v1/kv/{key}", "/v1/watch/{key}"}
        calls = [path for path in document["paths"] if path.startswith(("/v1/call/", "/v1/query/"))]
        assert calls == ["/v1/query/query"]
        assert {"if_revision", "ttl"} < {one["name"] for one in document["paths"]["/v1/kv/{key}"]["put"]["parameters"]}
        assert problem(post(running.url, "/v1/call/set"))["status"] == 404


class Place(msgspec.Struct):
    zone: str

    def __post_init__(self):
        ZoneInfo(self.zone)


class Atlas(TypedStateMachine, transactional=False):
    @command
    def add(self, place: Place) -> None: ...


def test_an_argument_that_its_record_refuses_is_the_fault_of_the_caller():
    """The record raises a `KeyError`."""
    with pytest.raises(Problem, match="refused with ZoneInfoNotFoundError") as raised:
        JsonMethod(Atlas.add).decode(b'{"place": {"zone": "Mars"}}')
    assert raised.value.status == 422


def test_the_document_describes_the_methods() -> None:
    """Paths, summaries, argument types and results come from the class."""
    methods = {name: JsonMethod(getattr(Shop, name)) for name in ("order", "latest")}
    document = openapi_document(methods, server="/octopii")
    assert document["info"]["title"] == "Shop"
    order = document["paths"]["/v1/call/order"]["post"]
    assert order["summary"] == "Add an order."
    schema = document["components"]["schemas"]["order_arguments"]
    assert schema["required"] == ["order"]
    assert schema["additionalProperties"] is False
    assert document["components"]["schemas"]["Order"]["properties"]["count"]["maximum"] == (1 << 64) - 1
    parameters = document["paths"]["/v1/query/latest"]["post"]["parameters"]
    assert {one["name"] for one in parameters} == {"timeout", "consistency"}


def test_with_tls_calls_need_a_certificate_with_the_role(
    octopii_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    """Probes and metrics need none. A client may do what its role permits; a node's certificate is none of a client."""
    certificates = Certificates(tmp_path / "certificates")
    node = octopii_cluster(Shop, nodes=1, **certificates.node(1)).nodes[1]
    server = http_server(node, "127.0.0.1:0")
    with server as running:
        assert running is not None

        def status(path: str, name: str = "", method: str = "POST") -> int:
            context = ssl.create_default_context(cafile=certificates.ca)
            context.check_hostname = False
            if name:
                context.load_cert_chain(*certificates.issue(name))
            sent = {"Content-Type": "application/json"}
            return request(running.url, path, method=method, body=b"{}", headers=sent, tls=context).status

        assert status("/livez", method="GET") == status("/metrics", method="GET") == 200
        assert status("/v1/query/latest") == status("/v1/openapi.json", method="GET") == 403
        assert status("/v1/query/latest", "client-reader") == 200
        assert status("/v1/call/crash", "client-reader") == 403
        assert status("/v1/query/latest", "node-1") == 403
