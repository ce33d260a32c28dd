"""A condition of a request is honoured or refused, but never dropped."""

import contextlib
from collections.abc import Iterator

import pytest

from octopii import BlockingNode, TypedStateMachine, command
from octopii.http import HttpServer
from tests.http.asgi_servers import mounted
from tests.http.event_streams import Events
from tests.http.requests import problem, request

REFUSED_HEADERS = {
    "If-Unmodified-Since": ("Sat, 01 Jan 2000 00:00:00 GMT", 400),
    "If": ('(["1"])', 400),
    "Content-Range": ("bytes 5-7/8", 400),
    "Range": ("bytes=0-1", 400),
    "Content-Encoding": ("gzip", 415),
}


class Tally(TypedStateMachine, transactional=False):
    """Counts its calls."""

    count: int = 0

    @command
    def add(self) -> int:
        """Return the new count."""
        self.count += 1
        return self.count


@pytest.fixture
def node(octopii_cluster) -> BlockingNode:
    """A single node."""
    return octopii_cluster(Tally, nodes=1).nodes[1]


@pytest.fixture(params=["server", "mounted"])
def url(request: pytest.FixtureRequest, node: BlockingNode) -> Iterator[str]:
    """Either carrier."""
    with contextlib.ExitStack() as opened:
        is_mounted = request.param == "mounted"
        yield opened.enter_context(mounted(node)) if is_mounted else opened.enter_context(HttpServer(node)).url


def test_the_etag_of_a_key_works_in_conditions(node: BlockingNode, url: str) -> None:
    """A condition that fails gets 412 and changes nothing; a read of what the client has gets 304."""

    def send(method: str, header: str, value: str):
        return request(url, "v1/kv/a", method=method, body=b"new" * (method == "PUT"), headers={header: value})

    old = f'"{send("PUT", "If-None-Match", "*").json["revision"]}"'
    assert request(url, "v1/kv/a").headers["etag"] == old
    for same in (old, f'"0", W/{old}', "*"):
        unchanged = send("GET", "If-None-Match", same)
        assert (unchanged.status, unchanged.headers["etag"], "content-length" in unchanged.headers) == (304, old, False)
    revision = send("PUT", "If-Match", old).json["revision"]
    for failing in (("PUT", "If-None-Match", "*"), ("PUT", "If-Match", old), ("DELETE", "If-Match", old)):
        found = problem(send(*failing))
        assert (found["status"], found["outcome"], found["error"]) == (412, "rejected", "Conflict")
    assert [send("GET", name, old).status for name in ("If-Match", "If-None-Match")] == [412, 200]
    assert node.kv.get("a").revision == revision
    assert send("DELETE", "If-Match", f'"{revision}"').json == {"deleted": True}
    assert send("PUT", "If-Match", f'"{revision}"').status == 412


@pytest.mark.slow_variants
def test_what_a_write_cannot_honour_is_refused(node: BlockingNode, url: str) -> None:
    """That applies to keys and to calls. The error names the header or the parameter."""
    revision = node.kv.put("a", "old")
    tag = f'"{revision}"'
    wrong_tags = [("If-Match", (each, 400)) for each in ("*", f'{tag}, "9"')]
    headers = [*REFUSED_HEADERS.items(), *wrong_tags, ("If-None-Match", (tag, 400))]
    for method, path, body in (("PUT", "kv/a", b"new"), ("DELETE", "kv/a", b"{}"), ("POST", "call/add", b"{}")):
        for name, (value, status) in headers:
            sent = {"Content-Type": "application/json", name: value}
            found = problem(request(url, f"v1/{path}", method=method, body=body, headers=sent))
            assert (found["status"], found["outcome"], name in found["detail"]) == (status, "not_applied", True), found
    for method in ("PUT", "DELETE"):
        for value in ("null", "NULL", "", "undefined", f"0&if_revision={revision}"):
            assert "if_revision" in problem(request(url, f"v1/kv/a?if_revision={value}", method=method))["detail"]
        for foreign in ("", "null", '"0"', f"W/{tag}", str(revision)):
            assert request(url, "v1/kv/a", method=method, headers={"If-Match": foreign}).status == 412
        for query, sent in (("?if_revision=0", {"If-Match": tag}), ("", {"If-Match": tag, "If-None-Match": "*"})):
            assert request(url, f"v1/kv/a{query}", method=method, headers=sent).status == 412
    for body in (b'{"if_revision": 0}', iter([b"if_revision=0"]), b'{"Revision": 1}', b'{"ifMatch": "1"}'):
        assert request(url, "v1/kv/a", method="DELETE", body=body).status == 400
    assert [request(url, f"v1/kv/a?ttl={each}", method="PUT").status for each in ("nan", "")] == [422] * 2
    sent = {"Content-Type": "application/json", "Content-Encoding": "identity"}
    assert request(url, "v1/call/add", method="POST", body=b"{}", headers={**sent, "If-Match": tag}).status == 400
    assert request(url, "v1/call/add", method="POST", body=b"{}", headers=sent).json == 1
    assert node.kv.get("a").revision == revision


def test_what_does_not_change_the_meaning_is_still_accepted(node: BlockingNode, url: str) -> None:
    """Release 1.1 gave each of these requests the right result."""
    for mistake in ("UTF-8", "utf8", "none", "application/json"):
        sent = {"Content-Type": "application/json", "Content-Encoding": mistake}
        assert request(url, "v1/call/add", method="POST", body=b"{}", headers=sent).status == 200
    for body in (b"{}", b"{ }", b"[]", b'""', b"null", b'{"reason": "expired"}'):
        assert request(url, "v1/kv/a?ttl=null", method="PUT", body=b"1").status == 200
        assert request(url, "v1/kv/a", method="DELETE", body=body).json == {"deleted": True}
    node.kv.put("a", "1")
    with contextlib.closing(Events(url, "a?after=null")) as events:
        assert events.next()["event"] == "put"
    assert request(url, "v1/kv/a", method="DELETE", headers={"Content-Encoding": "gzip"}).json == {"deleted": True}


@pytest.mark.slow_variants
@pytest.mark.parametrize("encoding", ["application/gzip", "application/x-gzip", "application/zstd"])
def test_the_media_type_of_a_compression_is_refused_as_an_encoding(url: str, encoding: str) -> None:
    """The key would get the compressed bytes."""
    assert request(url, "v1/kv/a", method="PUT", body=b"1", headers={"Content-Encoding": encoding}).status == 415
