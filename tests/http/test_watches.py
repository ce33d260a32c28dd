"""Watches over HTTP for clients that come back. `tests/integration/test_proxy_and_browser.py` has a real browser."""

import contextlib
import json
from collections.abc import Callable, Iterator

import pytest

from octopii import BlockingNode, Config
from octopii.http import HttpServer, watches
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.http.event_streams import Events, forget_history
from tests.http.requests import problem, request

Watch = Callable[..., Events]


@pytest.fixture
def node(octopii_cluster: Callable[..., LocalCluster]) -> BlockingNode:
    """A single node."""
    return octopii_cluster(KvStateMachine, nodes=1).nodes[1]


@pytest.fixture
def watch(node: BlockingNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Watch]:
    """Opens a watch on a server beside the node."""
    monkeypatch.setattr(watches, "FIRST_SECONDS", 20.0)
    monkeypatch.setattr(watches, "PROGRESS_SECONDS", 0.02)
    with HttpServer(node) as server, contextlib.ExitStack() as opened:
        yield lambda path, **sent: opened.enter_context(contextlib.closing(Events(server.url, path, **sent)))


def test_a_quiet_watch_gets_newer_ids(node: BlockingNode, watch: Watch) -> None:
    """At its beginning, also without any item, and when other keys change."""
    node.kv.put("c/a", "1")
    revision = node.kv.put("other", "")
    events, empty = watch("c/?prefix=true"), watch("missing")
    assert events.next()["event"] == "put"
    assert events.next() == empty.next() == {"id": str(revision)}
    revision = node.kv.put("other", "")
    assert events.next() == empty.next() == {"id": str(revision)}


@pytest.mark.slow
def test_no_id_passes_a_change_that_was_not_sent(node: BlockingNode, watch: Watch, monkeypatch) -> None:
    """Ids only grow, although the stream looks for progress all the time."""
    monkeypatch.setattr(watches, "PROGRESS_SECONDS", 0)
    events, put, ids, got = watch("a"), [], [], []
    for _ in range(30):
        put.append(node.kv.put("a", ""))
        last = node.kv.put("other", "")
    while last not in ids:
        event = events.next()
        ids.append(int(event["id"]))
        got += ids[-1:] if "event" in event else []
    assert (got, ids) == (put, sorted(ids))


def test_lost_changes_are_never_passed_over_in_silence(node: BlockingNode, watch: Watch) -> None:
    """A key that has not changed has lost nothing. All other watches end, or say that they begin again."""
    last = str(max(node.kv.put(key, "old") for key in ("c/same", "c/changed", "c/deleted")))
    node.kv.put("c/changed", "new")
    node.kv.delete("c/deleted")
    newest = forget_history(node)
    same = watch("c/same", Last_Event_ID=last)
    assert same.next() == {"id": str(newest)}
    for path in ("c/changed", "c/deleted", "c/?prefix=true"):
        assert watch(path, Last_Event_ID=last, Accept="text/event-stream").response.status == 409
    for wrong in (last, str(1 << 59)):
        events = watch("c/?prefix=true&reset=true", Last_Event_ID=wrong)
        assert events.next() == {"id": "0", "event": "reset", "data": "{}"}
        assert [json.loads(events.next()["data"])["value"] for _ in range(2)] == ["old", "new"]
        assert events.next() == {"id": str(newest)}
    assert watch("c/same", Last_Event_ID="yesterday").response.status == 400
    revision = node.kv.put("c/same", "new")
    assert same.next()["id"] == str(revision)


def test_an_event_source_is_asked_to_come_back(tmp_path) -> None:
    """While the node does not run, other clients get 503. What cannot pass keeps its status for all."""
    with HttpServer(BlockingNode(Config(data_dir=tmp_path))) as server:
        assert problem(request(server.url, "/v1/watch/a"))["status"] == 503
        sent = {"Accept": "text/event-stream"}
        answer = request(server.url, "/v1/watch/a", headers=sent)
        assert (answer.status, answer.headers["content-type"]) == (200, "text/event-stream; charset=utf-8")
        assert answer.body.startswith(b'retry: 1000\nevent: problem\ndata: {"title":"Service Unavailable"')
        assert problem(request(server.url, "/v1/watch/", headers=sent))["status"] == 422
