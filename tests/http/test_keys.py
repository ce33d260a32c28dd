"""Keys of the built-in store over HTTP."""

import json
import re
from collections.abc import Callable, Iterator

import pytest

from octopii.http import HttpServer, watches
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.http.event_streams import Events
from tests.http.requests import Answer, problem, request
from tests.support.waiting import wait_until


@pytest.fixture
def url(octopii_cluster: Callable[..., LocalCluster]) -> Iterator[str]:
    """A server beside a single node."""
    with HttpServer(octopii_cluster(KvStateMachine, nodes=1).nodes[1]) as running:
        yield running.url


def put(url: str, path: str, value: bytes) -> Answer:
    """Put a key."""
    return request(url, f"/v1/kv/{path}", method="PUT", body=value)


def test_keys_are_read_and_changed(url: str) -> None:
    """Conditions work as in Python. Values that are not text are in hexadecimal digits."""
    revision = put(url, "config/limit", b"10").json["revision"]
    assert request(url, "/v1/kv/config/limit").json == {"key": "config/limit", "value": "10", "revision": revision}
    conflict = problem(put(url, "config/limit?if_revision=0", b"11"))
    assert (conflict["status"], conflict["outcome"], conflict["error"]) == (409, "rejected", "Conflict")
    put(url, "config/raw", b"\xff")
    page = request(url, "/v1/kv/config/?prefix=true&limit=1").json
    assert ([item["key"] for item in page["items"]], page["next"]) == (["config/limit"], "config/raw")
    rest = request(url, f"/v1/kv/config/?prefix=true&start={page['next']}").json
    assert [item["value_hex"] for item in rest["items"]] == ["ff"]
    assert request(url, "/v1/kv/config/raw", method="DELETE").json == {"deleted": True}
    assert problem(request(url, "/v1/kv/config/raw"))["status"] == 404
    for wrong in ("if_revision=x", f"if_revision={1 << 64}", "ttl=0", "ttl=0s", "ttl=1+month", "timeout=2+minutes"):
        assert problem(put(url, f"a?{wrong}", b""))["status"] == 422
    assert problem(put(url, "a?ttl=0.1", b""))["error"] == "TtlTooShort"
    assert problem(put(url, "%00a", b""))["status"] == 422


def once(url: str, key: str, path: str, value: bytes | None = None) -> Answer:
    """Put a key with an idempotency key, or delete it if there is no value."""
    method = "DELETE" if value is None else "PUT"
    return request(url, f"/v1/kv/{path}", method=method, body=value, headers={"Idempotency-Key": key})


def test_a_repeated_write_gets_the_first_response_and_changes_nothing(url: str) -> None:
    """It neither overwrites a newer value nor conflicts with itself. A conflict stays one."""
    writes = [("1", "a?if_revision=0", b"x"), ("2", "a?if_revision=0", b"x"), ("3", "a?ttl=60", b"y"), ("4", "a")]
    first = [once(url, *each) for each in writes]
    assert [each.status for each in first] == [200, 409, 200, 200]
    assert (problem(first[1])["error"], first[3].json) == ("Conflict", {"deleted": True})
    assert once(url, *writes[1]).json == first[1].json
    newer = put(url, "a", b"newer").json["revision"]
    assert [once(url, *each).json for each in writes] == [each.json for each in first]
    assert once(url, '"3"', "a?ttl=60.0&timeout=5", b"y").json == first[2].json
    assert once(url, '"3"', "a?ttl=1+minute&timeout=5s", b"y").json == first[2].json
    read = request(url, "/v1/kv/a", headers={"Idempotency-Key": ""})
    assert read.json == {"key": "a", "revision": newer, "value": "newer"}


def test_an_idempotency_key_is_for_one_write(url: str) -> None:
    """Method, key, value, condition and ttl all count. The ttl has its usual minimum."""
    assert once(url, "k", "a", b"x").status == 200
    for other in (("a",), ("b", b"x"), ("a", b"y"), ("a?if_revision=0", b"x"), ("a?ttl=60", b"x")):
        reused = problem(once(url, "k", *other))
        assert (reused["status"], reused["outcome"], reused["error"]) == (422, "not_applied", "IdempotencyKeyReused")
    assert [once(url, key, "a").status for key in ("", "k" * 256)] == [400, 400]
    assert problem(once(url, "short", "a?ttl=0.1", b"y"))["error"] == "TtlTooShort"
    assert request(url, "/v1/kv/a").json["value"] == "x"


def test_a_watch_continues_after_the_last_event(url: str) -> None:
    """Browsers send its id when they connect again."""
    first = put(url, "c/a", b"1").json["revision"]
    events = Events(url, "c/?prefix=true")
    event = events.next()
    assert (event["event"], event["id"]) == ("put", str(first))
    assert json.loads(event["data"]) == {"key": "c/a", "value": "1", "revision": first}
    events.close()
    request(url, "/v1/kv/c/a", method="DELETE")
    events = Events(url, "c/?prefix=true", Last_Event_ID=str(first))
    event = events.next()
    assert (event["event"], json.loads(event["data"])) == ("delete", {"key": "c/a", "revision": first + 1})
    events.close()


def test_errors_of_a_watch_have_a_status(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A revision from the future, a key that is too long, and too many watches."""
    monkeypatch.setattr(watches, "FIRST_SECONDS", 20.0)
    future = Events(url, f"a?after={1 << 60}")
    assert future.response.status == 409
    assert json.loads(future.response.read())["error"] == "FutureRevision"
    future.close()
    assert problem(request(url, "/v1/watch/" + "a" * 2000))["error"] == "TooLarge"
    monkeypatch.setattr(watches, "MAX_WATCHES", 0)
    assert problem(request(url, "/v1/watch/a"))["status"] == 503


def test_nothing_is_left_of_a_watch_that_was_closed(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """The node serves no subscription for it any longer."""
    node = octopii_cluster(KvStateMachine, nodes=1).nodes[1]
    with HttpServer(node) as running:
        put(running.url, "a", b"1")
        events = Events(running.url, "a")
        assert events.next()["event"] == "put"
        assert node.status["subscriptions"] == 1
        assert [node.status["limits"][name]["used"] for name in ("subscriptions", "client_subscriptions")] == [1, 1]
        metrics = request(running.url, "/metrics").body
        assert b'octopii_limit_used{limit="http_watches"} 1.0' in metrics
        assert re.search(rb'octopii_limit_used{limit="http_connections"} [23].0', metrics)  # the put's may be closing
        events.close()
        wait_until(lambda: node.status["subscriptions"] == 0, "the watch has ended")
