"""Large responses share a limited amount of memory, and arrive whole."""

import asyncio
import contextlib
import http.client
import json
import socket
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest import mock
from urllib.parse import urlsplit

import pytest

from octopii import BlockingNode, TypedStateMachine, command, query, task
from octopii.http import HttpServer, admission, asgi, keys, server
from octopii.http.admission import Admission, Quota, Room
from octopii.http.application import create_router
from octopii.http.messages import Request, Response
from octopii.http.problems import Problem
from octopii.http.results import ResultSource
from tests.http.asgi_servers import mounted
from tests.http.event_streams import Events
from tests.http.raw_clients import Clients
from tests.http.requests import problem, request

pytestmark = pytest.mark.integration

SIZE = 400_000
JSON = {"Content-Type": "application/json"}


class Reports(TypedStateMachine, transactional=False):
    """Has large results."""

    printed: int = 0

    @command
    def print(self) -> str:
        """Return a report, and count that."""
        self.printed += 1
        return "x" * SIZE

    @query
    def read(self, size: int = SIZE) -> str:
        """Return a report."""
        return "x" * size

    @query
    def count(self) -> int:
        """Return how many reports were printed."""
        return self.printed


@pytest.fixture
def node(octopii_cluster) -> BlockingNode:
    """A single node with a large value and a small one."""
    node = octopii_cluster(Reports, nodes=1).nodes[1]
    node.kv.put("large/a", "x" * SIZE)
    node.kv.put("small", "1")
    return node


@pytest.fixture
def url(node: BlockingNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A server with room for less than one large response, and two slots. It is patient with those who do not read."""
    monkeypatch.setattr(admission, "MAX_RESPONSES_BYTES", SIZE // 2)
    monkeypatch.setattr(admission, "MAX_CALLS", 2)
    for name in ("CLIENT_SECONDS", "HURRIED_CLIENT_SECONDS", "STALLED_CLIENT_SECONDS"):
        monkeypatch.setattr(server, name, 100.0)
    with HttpServer(node) as running:
        yield running.url


def stall(clients: Clients, path: str) -> socket.socket:
    """Ask for a large response, and read only until it has begun."""
    client = clients.connect(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode(), buffer=1024)
    while b"xxxx" not in (part := client.recv(1000)):
        assert part
    return client


@pytest.mark.parametrize("holder", ["/v1/kv/large/a", "/v1/watch/large/?prefix=true", "/v1/watch/large/a?after={}"])
def test_large_responses_wait_for_room_and_small_ones_do_not(node: BlockingNode, url: str, holder: str) -> None:
    """Those who wait hold no slot, and get their whole response when the slow client has left."""
    with Clients(url) as clients, ThreadPoolExecutor(3) as threads:
        slow = stall(clients, holder.format(node.kv.get("large/a").revision - 1))
        value, page, result = (
            threads.submit(request, url, "/v1/kv/large/a?timeout=60"),
            threads.submit(request, url, "/v1/kv/large/?prefix=true&timeout=60"),
            threads.submit(request, url, "/v1/query/read?timeout=60", method="POST", body=b"{}", headers=JSON),
        )
        with contextlib.closing(Events(url, "large/a")) as events:
            assert request(url, "/v1/kv/small").json["value"] == "1"
            assert request(url, "/v1/query/read", method="POST", body=b'{"size": 1}', headers=JSON).json == "x"
            assert not any(each.done() for each in (value, page, result))
            slow.close()
            found = [json.loads(events.next()["data"]), value.result().json, *page.result().json["items"]]
        assert [each["value"] for each in found] + [result.result().json] == ["x" * SIZE] * 4


def test_a_large_value_after_small_ones_waits_for_room(url: str) -> None:
    """Reads of keys skip the accounting only for as long as their results are small."""
    with Clients(url) as clients:
        stall(clients, "/v1/kv/large/?prefix=true")
        assert request(url, "/v1/kv/small").json["value"] == "1"
        assert request(url, "/v1/kv/large/a?timeout=1").status == 503
    assert request(url, "/v1/kv/large/a?timeout=60").json["value"] == "x" * SIZE


def test_a_large_value_after_small_ones_is_read_once_if_there_is_room(url: str) -> None:
    """It then holds that room."""
    assert request(url, "/v1/kv/small").json["value"] == "1"
    with Clients(url) as clients, mock.patch.object(keys, "key_fields", wraps=keys.key_fields) as encoded:
        stall(clients, "/v1/kv/large/a")
        assert encoded.call_count == 1
        assert request(url, "/v1/kv/large/a?timeout=1").status == 503


def test_the_views_of_the_status_page_share_that_room(node: BlockingNode, url: str) -> None:
    """A large value or job waits for a client that does not read. Lists and actions are small, and go on."""
    job = node.enqueue(task(name="shop.print")(lambda text: None), "x" * (SIZE // 2))
    large = (f"/v1/keys?prefix=large/&preview={SIZE}&", f"/v1/job/{job.id}?")
    with Clients(url) as clients:
        stall(clients, large[0] + "limit=1")
        assert [request(url, path + "timeout=1").status for path in large] == [503, 503]
        assert [request(url, path).status for path in ("/v1/keys", "/v1/jobs")] == [200, 200]
        body = json.dumps({"ids": [job.id]}).encode()
        assert request(url, "/v1/jobs/cancel", method="POST", body=body, headers=JSON).json == {"changed": 1}
    assert [request(url, path + "timeout=60").status for path in large] == [200, 200]


def test_a_command_waits_for_room_before_it_is_applied(node: BlockingNode, url: str) -> None:
    """Its result cannot be computed again, so its 503 has to come first."""
    assert request(url, "/v1/call/print", method="POST", body=b"{}", headers=JSON).json == "x" * SIZE
    with Clients(url) as clients:
        stall(clients, "/v1/kv/large/a")
        refused = problem(request(url, "/v1/call/print?timeout=1", method="POST", body=b"{}", headers=JSON))
    assert (refused["status"], refused["outcome"], node.call(Reports.count)) == (503, "not_applied", 1)
    assert request(url, "/v1/call/print", method="POST", body=b"{}", headers=JSON).json == "x" * SIZE


def test_a_client_that_does_not_read_loses_its_room(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """That happens only when another response waits for it."""
    monkeypatch.setattr(server, "WATCH_SECONDS", 0.02)
    with Clients(url) as clients:
        stall(clients, "/v1/kv/large/a")
        monkeypatch.setattr(server, "STALLED_CLIENT_SECONDS", 0.02)
        assert request(url, "/v1/kv/large/a?timeout=60").json["value"] == "x" * SIZE


def test_a_mounted_application_takes_its_room_back(node: BlockingNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """uvicorn buffers whatever it is given, and waits for a reader without a limit."""
    monkeypatch.setattr(admission, "MAX_RESPONSES_BYTES", SIZE)
    monkeypatch.setattr(asgi, "READER_SECONDS", 3.0)
    for number in range(12):  # more than the buffers of the operating system take
        node.kv.put(f"large/{number}", "x" * SIZE)
    with mounted(node) as url, Clients(url) as clients:
        slow = stall(clients, "/in/v1/kv/large/?prefix=true")
        assert len(request(url, "v1/kv/large/?prefix=true&timeout=60").json["items"]) == 13
        assert sum(map(len, iter(lambda: slow.recv(1 << 16), b""))) < 12 * SIZE


@pytest.mark.parametrize("path", ["/v1/kv/large/?prefix=true&timeout=60", "/v1/watch/large/?prefix=true"])
def test_clients_that_stay_keep_no_copy(node: BlockingNode, url: str, path: str) -> None:
    """A prefix of several pages arrives whole, and neither an idle connection nor a quiet watch keeps it in memory."""
    for number in range(12):
        node.kv.put(f"large/{number}", "x" * SIZE)
    with contextlib.ExitStack() as opened:
        tracemalloc.start()
        opened.callback(tracemalloc.stop)
        for _ in range(8):
            connection = opened.enter_context(contextlib.closing(http.client.HTTPConnection(urlsplit(url).netloc)))
            connection.request("GET", path)
            response, left = connection.getresponse(), 13 * SIZE
            while left > 0:
                part = response.read1(1 << 16)
                assert part
                left -= part.count(b"x")
        assert tracemalloc.get_traced_memory()[0] < 3 * 13 * SIZE


@pytest.mark.parametrize(("size", "at_once"), [(1, 32), (16 << 20, 2), (None, 32)])
def test_as_many_calls_run_at_once_as_their_results_allow(size: int | None, at_once: int) -> None:
    """Before the first result, eight do. Those that have waited for it go by its size. A rejection counts as small."""

    async def play() -> list[int]:
        source, body, running, counts = ResultSource(), bytes(size or 0), [], []

        async def compute(_timeout: float) -> Response:
            running.append(asyncio.Event())
            await running[-1].wait()
            if size is None:
                raise Problem(409, "sold out", outcome="rejected")
            return Response(body, ())

        calls = [asyncio.create_task(source.respond(compute, lambda: Room(Quota(1 << 40)), 60)) for _ in range(40)]
        while not all(each.done() for each in calls):
            for _ in range(100):
                await asyncio.sleep(0)
            counts.append(len(running))
            while running:
                running.pop().set()
        await asyncio.gather(*calls, return_exceptions=True)
        return counts

    counts = asyncio.run(play())
    assert (counts[0], max(counts[1:])) == (8, at_once)


class Routes:
    """The routes of a node, without a server."""

    def __init__(self, node: BlockingNode) -> None:
        self._router = create_router(node, lambda _request, _role: None, Admission())

    async def send(self, method: str, target: str, body: bytes = b"{}") -> Response:
        """Return the response; raises `Problem`."""
        path, _, query = target.partition("?")
        sent = Request(method, path, query, {"content-type": "application/json"}, body=body)
        try:
            return await self._router.find(sent)(sent)
        finally:
            sent.end()

    @contextlib.asynccontextmanager
    async def in_progress(self, count: int, method: str, target: str) -> AsyncIterator[None]:
        """Begin some requests, and let them run until they wait."""
        tasks = [asyncio.create_task(self.send(method, target)) for _ in range(count)]
        for _ in range(20):
            await asyncio.sleep(0)
        try:
            yield
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def never(*_arguments: object, **_options: object) -> None:
    """Stand in for a read that takes long."""
    await asyncio.Event().wait()


def test_reads_of_prefixes_that_wait_for_each_other_hold_up_no_write(
    node: BlockingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only eight are computed at once. The others must not keep all the slots."""
    monkeypatch.setattr(keys, "read_first_page", never)

    async def play() -> None:
        routes = Routes(node)
        async with routes.in_progress(admission.MAX_CALLS + 50, "GET", "/v1/kv/large/?prefix=true&timeout=60"):
            await routes.send("PUT", "/v1/kv/small", b"2")

    asyncio.run(play())
    assert node.kv.get("small").value == b"2"


def test_a_stale_query_does_not_wait_behind_queries_that_need_a_leader(octopii_cluster) -> None:
    """Before its first result, a method runs only eight calls at once."""
    cluster = octopii_cluster(Reports, nodes=3)
    node = cluster.nodes[1]
    node.call(Reports.count)
    cluster.kill(2)
    cluster.kill(3)

    async def play() -> Response:
        routes = Routes(node)
        async with routes.in_progress(20, "POST", "/v1/query/count?timeout=60"):
            return await routes.send("POST", "/v1/query/count?consistency=stale")

    assert asyncio.run(play()).body == b"0"


def test_a_watch_checks_its_key_before_it_waits(node: BlockingNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Afterwards its status would be 200, and an `EventSource` would come back for ever."""
    monkeypatch.setattr(ResultSource, "respond", never)
    with HttpServer(node) as running:
        assert request(running.url, "/v1/watch/%00a?prefix=true", method="HEAD").status == 422
