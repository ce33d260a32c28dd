"""Calls wait for a slot, and large bodies for room."""

import asyncio
import contextlib
import http.client
import socket
import sys
import threading
from collections.abc import Callable, Iterator

import pytest

from octopii import BlockingNode
from octopii.http import HttpServer, admission, connection, server
from octopii.http.admission import Admission, Quota
from octopii.http.messages import Request
from octopii.http.problems import Problem
from octopii.machines import KvStateMachine
from octopii.node.descriptors import raise_descriptor_limit
from octopii.testing.cluster import LocalCluster
from tests.http.raw_clients import LARGE, Clients, put_head
from tests.http.requests import problem, request

MAX_PYTHON_CALLS = 58
"""Python functions that the server's thread enters for a put, with five headers."""


Serve = Callable[..., tuple[str, Clients]]


@pytest.fixture
def node(octopii_cluster: Callable[..., LocalCluster]) -> BlockingNode:
    """A single node."""
    return octopii_cluster(KvStateMachine, nodes=1).nodes[1]


@pytest.fixture
def serve(node: BlockingNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Serve]:
    """Starts a server with other limits; returns its URL and raw clients."""
    with contextlib.ExitStack() as opened:

        def start(**limits: float) -> tuple[str, Clients]:
            for name, value in limits.items():
                monkeypatch.setattr(next(m for m in (server, connection, admission) if hasattr(m, name)), name, value)
            url = opened.enter_context(HttpServer(node)).url
            return url, opened.enter_context(Clients(url))

        yield start


def status_on(client: socket.socket) -> int:
    """Read one response."""
    with http.client.HTTPResponse(client) as response:
        response.begin()
        response.read()
        return response.status


def take_room(clients: Clients) -> socket.socket:
    """Announce a large body, and return when the server waits for it."""
    client = clients.connect(put_head("slow", LARGE, "Expect: 100-continue"))
    assert client.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
    return client


@pytest.mark.slow
@pytest.mark.parametrize("count", [100, pytest.param(1000, marks=pytest.mark.integration)])
def test_many_callers_at_once_see_no_refusal(node: BlockingNode, serve: Serve, count: int) -> None:
    """Each keeps its connection. They are more than may be in progress, and so are their bytes."""
    raise_descriptor_limit()
    _, clients = serve(**{"MAX_CALLS": 8, "MAX_BODIES_BYTES": 4 * LARGE} if count < admission.MAX_CALLS else {})
    callers = [clients.connect() for _ in range(count)]
    for size in (1, 3 * LARGE):
        for number, caller in enumerate(callers):
            caller.sendall(put_head(f"{number}?timeout=60", size) + bytes(size))
        assert [status_on(caller) for caller in callers] == [200] * count
    assert len(node.kv.get_prefix("")) == count


def test_busy_clients_make_way_for_others(serve: Serve) -> None:
    """While all places are taken, a response says that it is the last one, so no request is cut off."""
    _, clients = serve(MAX_CONNECTIONS=2, HURRIED_CLIENT_SECONDS=60.0, CLIENT_SECONDS=60.0)
    callers = [clients.connect() for _ in range(6)]
    for caller in callers:
        caller.sendall(put_head("a", 0))
    assert [status_on(caller) for caller in callers] == [200] * 6


def test_a_slow_large_body_holds_up_only_large_ones(serve: Serve) -> None:
    """They wait until there is room, or get 503 after their timeout."""
    url, clients = serve(MAX_BODIES_BYTES=LARGE, MAX_CALLS=1)
    slow = take_room(clients)
    patient = clients.connect(put_head("patient", LARGE))
    late = clients.connect(put_head("late?timeout=1", LARGE))
    assert request(url, "/v1/kv/small", method="PUT", body=b"1").status == 200
    assert status_on(late) == 503
    slow.close()
    patient.sendall(bytes(LARGE))
    assert status_on(patient) == 200
    assert [item["key"] for item in request(url, "/v1/kv/?prefix=true").json["items"]] == ["patient", "small"]


def test_calls_that_wait_do_not_keep_probes_out(serve: Serve) -> None:
    """When they have taken all connections, the oldest are refused before their timeout."""
    quick = dict.fromkeys(("HURRIED_CLIENT_SECONDS", "WATCH_SECONDS", "LEAVING_SECONDS"), 0.02)
    url, clients = serve(MAX_CALLS=0, MAX_CONNECTIONS=2, **quick)
    waiting = [clients.connect(put_head("a?timeout=60", 0)) for _ in range(2)]
    assert request(url, "/").status == 200
    assert status_on(waiting[0]) == 503


def test_a_client_that_does_not_read_loses_its_slot(node: BlockingNode, serve: Serve) -> None:
    """Its response is in memory, so it counts as a call in progress."""
    node.kv.put("large", b"\xff" * 400_000)
    url, clients = serve(MAX_CALLS=1, HURRIED_CLIENT_SECONDS=0.02, WATCH_SECONDS=0.02)
    deaf = clients.connect(b"GET /v1/kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n", buffer=1024)
    assert deaf.recv(1, socket.MSG_PEEK)
    assert problem(request(url, "/v1/kv/missing"))["status"] == 404
    with pytest.raises((ConnectionError, http.client.IncompleteRead)):
        status_on(deaf)


def test_a_quota_loses_nothing_to_those_who_leave() -> None:
    """They may be cancelled before or after they were granted their amount, or refused. Nobody overtakes."""

    async def play() -> None:
        quota = Quota(3)
        await quota.take(2, 60)
        before, after, refused, last = (asyncio.create_task(quota.take(each, 60)) for each in (3, 1, 3, 2))
        await asyncio.sleep(0)
        assert (quota.free, len(quota.waiting)) == (1, 4)
        before.cancel()
        quota.give_back(0)
        after.cancel()
        quota.refuse_oldest(float("inf"), 1)
        quota.give_back(2)
        ends = await asyncio.gather(before, after, refused, last, return_exceptions=True)
        assert [type(each) for each in ends[:3]] == [asyncio.CancelledError, asyncio.CancelledError, Problem]
        assert (quota.free, len(quota.waiting)) == (1, 0)

    asyncio.run(play())


@pytest.mark.slow
def test_a_put_takes_few_python_calls(serve: Serve) -> None:
    """The cheapest of several counts, because a timer or the first use of a cache may add to one."""
    calls, counts = [], []

    def on_event(_frame: object, event: str, _argument: object) -> None:
        if not threading.current_thread().name.endswith("-http"):
            sys.setprofile(None)
        elif event == "call":
            calls.append(event)

    threading.setprofile(on_event)
    try:
        _, clients = serve()
    finally:
        threading.setprofile(None)
    client = clients.connect()
    for _ in range(5):
        before = len(calls)
        for _ in range(10):
            client.sendall(put_head("a", 1, "Accept: */*", "Accept-Encoding: gzip", "User-Agent: test") + b"1")
            assert status_on(client) == 200
        counts.append((len(calls) - before) / 10)
    assert 10 < min(counts) <= MAX_PYTHON_CALLS


def new_request() -> Request:
    """Return a request whose body has arrived."""
    return Request("POST", "/", "", {}, body=b"")


@pytest.mark.parametrize(
    ("method", "timeout", "kept_seconds", "is_refused"),
    [("a", 10, 0, True), ("a", 9.9, 0, True), ("a", 15, 0, False), ("b", 10, 0, False), ("a", 10, 60, False)],
)
def test_shed_refuses_only_old_calls_of_the_same_kind(monkeypatch, method, timeout, kept_seconds, is_refused) -> None:
    """As on the node, that means the same method and about the same timeout."""
    monkeypatch.setattr(admission, "MAX_METHOD_CALLS", 1)
    monkeypatch.setattr(admission, "KEPT_SECONDS", kept_seconds)

    async def wait_behind_another() -> None:
        gate, first = Admission(), new_request()
        await gate.admit(first, 10, "a")
        waiting = asyncio.create_task(gate.admit(new_request(), 10, "a"))
        await asyncio.sleep(0)
        gate.shed(method, timeout)
        first.end()
        await waiting

    with pytest.raises(Problem, match="behind others") if is_refused else contextlib.nullcontext():
        asyncio.run(wait_behind_another())


def test_admission_forgets_idle_methods() -> None:
    """Otherwise each check for waiting calls would visit every method and timeout that was ever used."""
    gate, call = Admission(), new_request()
    asyncio.run(gate.admit(call, 10, "a"))
    call.end()
    assert not gate._method_slots
