"""The JSON routes behind the views of the status page."""

import asyncio
import contextlib
import json
import re
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest
from starlette.applications import Starlette

import octopii.http
from octopii import BlockingClient, BlockingWorker, JobFailed, NoLeader, sql, task
from octopii.cli.http import http_server
from octopii.client.api import browsing
from octopii.client.api.jobs import Job
from octopii.http import HttpServer, admission
from octopii.http.view_messages import PAGE_ITEMS
from octopii.http.views import VIEWS
from octopii.jobs import queries
from octopii.jobs.messages import MAX_LISTED_JOBS
from octopii.store import store
from octopii.store.messages import MAX_LISTED_LOCKS, MAX_LISTED_PER_LOCK
from octopii.wire.access import ClientRole
from tests.http.asgi_servers import serving
from tests.http.requests import problem, request
from tests.http.secure_nodes import secure_node
from tests.http.view_requests import JSON, get, post
from tests.node.certificates import Certificates


class Place(msgspec.Struct, frozen=True):
    """A record that can be the key of a dict."""

    name: str


@task(name="shop.refuse", queue="mail")
def refuse(value) -> None:
    """Fail."""
    raise ValueError("no stamp")


@task(name="shop.count")
def count(stock: dict[Place, int], unit: str) -> dict[Place, int]:
    """Return what a plain dict cannot hold."""
    return stock


@pytest.fixture
def node(octopii_cluster):
    """A single node."""
    return octopii_cluster(None, nodes=1).nodes[1]


@pytest.fixture
def url(node):
    """The URL of its server."""
    with HttpServer(node) as server:
        yield server.url


def statuses(url, headers=None, tls=None):
    """Return the statuses of all reads, and those of all actions."""
    found = {"read": set(), "write": set()}
    for view in VIEWS:
        path, body = (
            view.path[1:].replace("{id:path}", "1"),
            b'{"ids": []}' if "jobs" in view.path else b'{"queue": "a"}',
        )
        sent = {"method": "POST", "body": body} if view.body else {}
        found[view.role].add(request(url, path, headers=JSON | (headers or {}), tls=tls, **sent).status)
    return found["read"], found["write"]


def test_a_job_is_listed_and_shown_with_any_arguments(node, url):
    """Large numbers, NaN, bytes and records as keys arrive as `octopii job show` prints them."""
    with BlockingWorker(node, refuse, count):
        job = node.enqueue(refuse, [2**63 + 1, float("nan"), b"\xff", {1: 2}])
        with pytest.raises(JobFailed):
            job.result(30)
        odd = node.enqueue(count, {Place("attic"): 3}, "kg")
        odd.result(30)
        (worker,) = get(url, "workers", queue="mail").json["workers"]
    assert (worker["queues"], worker["tasks"]) == (["default", "mail"], ["shop.count", "shop.refuse"])
    listed = get(url, "jobs", state="failed", queue="mail").json
    assert [(each["id"], each["error"], each["arguments"]) for each in listed["jobs"]] == [
        (job.id, "ValueError: no stamp", None)
    ]
    assert get(url, "jobs/ids").json == {"ids": [odd.id, job.id], "next": 0}
    shown = get(url, f"job/{job.id}").json
    assert shown["arguments"] == json.loads(shown["arguments_text"]) == {"value": [2**63 + 1, "NaN", "/w==", {"1": 2}]}
    assert (shown["attempts"], shown["worker"]) == (1, worker["name"])
    assert "in refuse" in shown["traceback"]
    shown = get(url, f"job/{odd.id}").json
    assert shown["arguments"] == {"stock": [[{"name": "attic"}, 3]], "unit": "kg"}
    assert shown["result"] == [[{"name": "attic"}, 3]]


def test_actions_change_only_the_named_jobs_in_the_named_state(node, url, monkeypatch):
    """A job that is gone or has moved on is left alone. An error in between says how many jobs were changed."""
    first, second, other = (node.enqueue(refuse, at) for at in range(3))
    assert post(url, "jobs/cancel", ids=[first.id, first.id, 1.0]).json == {"changed": 1}
    assert post(url, "jobs/retry", ids=[first.id], state="failed").json == {"changed": 0}
    assert post(url, "jobs/cancel", ids=[second.id], state="running").json == {"changed": 0}
    assert post(url, "jobs/retry", ids=[first.id, second.id], state="cancelled").json == {"changed": 1}
    assert [post(url, "queues/pause", queue="mail").json["changed"] for _ in range(2)] == [True, False]
    assert get(url, "jobs", queue="mail").json["is_paused"]
    assert post(url, "queues/resume", queue="mail").json == {"changed": True}
    assert not first.info().is_paused

    async def cancel_all_but_one(job, **options):
        if job.id == second.id:
            raise NoLeader("no leader")
        return await cancel(job, **options)

    cancel = Job.cancel
    monkeypatch.setattr(Job, "cancel", cancel_all_but_one)
    failures = [problem(post(url, "jobs/cancel", ids=[first.id, second.id])) for _ in range(2)]
    assert [(each["changed"], each["outcome"], each["retryable"]) for each in failures] == [
        (1, "outcome_unknown", False),
        (0, "not_applied", True),
    ]
    assert [each.info().state for each in (first, second, other)] == ["cancelled", "queued", "queued"]


def test_a_job_that_moves_on_while_the_action_is_under_way_is_left_alone(node, url, monkeypatch):
    """The command itself checks the state, so nothing can come between the check and the change."""
    job, cancel = node.enqueue(refuse, 1), Job.cancel

    def run_job():
        with BlockingWorker(node, refuse), pytest.raises(JobFailed):
            job.result(30)

    async def cancel_late(job, **options):
        await asyncio.to_thread(run_job)
        return await cancel(job, **options)

    monkeypatch.setattr(Job, "cancel", cancel_late)
    assert post(url, "jobs/cancel", ids=[job.id], state="queued").json == {"changed": 0}
    assert job.info().state == "failed"
    with pytest.raises(ValueError, match="if_state has to be one of"):
        job.retry(if_state="broken")


def test_keys_and_locks_are_listed_and_mistakes_are_named(node, url):
    """Values are cut to their beginning, and locks are no keys."""
    for key, value in {"a/1": "\u00e4" * 300, "a/2": b"\xff\x00", "b": ""}.items():
        node.kv.put(key, value)
    with node.lock("nightly") as lock:
        (found,) = get(url, "locks").json["locks"]
        assert (found["kind"], found["name"], found["holders"][0]["token"]) == ("lock", "nightly", lock.token)
        page = get(url, "keys", limit=2).json
    shown = [(each["preview"], each["encoding"], each["size_bytes"], each["is_whole"]) for each in page["keys"]]
    assert (shown, page["next"]) == ([("\u00e4" * 200, "text", 600, False), ("ff00", "hex", 2, True)], "b")
    assert [each["key"] for each in get(url, "keys", prefix="a/", start="a/2").json["keys"]] == ["a/2"]
    for at in range(9):
        node.kv.put(f"large/{at}", bytes(512 << 10))
    assert get(url, "keys", prefix="large/").json["next"] == "large/7"  # one read of the store
    for status, text, answer in (
        (404, "there is no job 1", get(url, "job/1")),
        (404, "not the id", get(url, "job/-1")),
        (422, "queue", get(url, "jobs", queue="")),
        (422, "state", get(url, "jobs/ids", state="null")),
        (422, "belong to locks", get(url, "keys", prefix="\0")),
        (422, "printable", post(url, "queues/pause", queue="\n")),
        (422, "queue", post(url, "jobs/cancel", ids=[], queue="mail")),
        (422, "ids", post(url, "jobs/cancel", ids=[1] * (MAX_LISTED_JOBS + 1))),
        (400, "not valid JSON", request(url, "v1/jobs/retry", method="POST", body=b"{", headers=JSON)),
        (400, "Idempotency-Key", request(url, "v1/jobs/retry", method="POST", headers=JSON | {"Idempotency-Key": "a"})),
        (415, "Content-Type", request(url, "v1/jobs/retry", method="POST", body=b'{"ids": []}')),
        (405, "GET", get(url, "jobs/retry")),
    ):
        assert (answer.status, text in problem(answer)["detail"]) == (status, True), answer


@pytest.mark.slow
def test_every_view_is_a_call(node, url, monkeypatch):
    """Each is described, refuses other sites, needs `calls=True` where it is mounted, and waits for a slot."""
    assert statuses(url) == ({200, 404}, {200})
    assert statuses(url, {"Origin": "http://other.test"}) == statuses(url, {"Host": "other.test:1"}) == ({403}, {403})
    paths = request(url, "v1/openapi.json").json["paths"]
    assert {view.path.replace(":path", "") for view in VIEWS} | {"/v1/status", "/v1/jobs/status"} < set(paths)
    program = Starlette()
    octopii.http.mount(program, "/off", node)
    octopii.http.mount(program, "/on", node, calls=True)
    with serving(program) as top:
        assert (statuses(f"{top}off/"), statuses(f"{top}on/")) == (({403}, {403}), ({200, 404}, {200}))

    async def refuse_slot(*_arguments, **_options):
        raise admission.Problem(503, "no slot")

    monkeypatch.setattr(admission.Admission, "admit", refuse_slot)
    assert statuses(url) == ({503}, {503})


@pytest.mark.parametrize(("insecure_views", "expected"), [(False, ({403}, {403})), (True, ({200, 404}, {200}))])
def test_without_tls_other_hosts_get_the_views_only_if_that_was_chosen(
    octopii_cluster, monkeypatch, insecure_views, expected
):
    """`--insecure` opens what it opened in release 1.1, which had no arguments of jobs and no tracebacks."""
    listen = socket.create_server
    monkeypatch.setattr(socket, "create_server", lambda _, **options: listen(("127.0.0.1", 0), **options))
    node = octopii_cluster(None, nodes=1, insecure=True).nodes[1]
    with http_server(node, "0.0.0.0:0", insecure_views=insecure_views) as server:
        assert statuses(server.url) == expected
        assert ("--insecure-views" in get(server.url, "access").json.get("detail", "")) != insecure_views
        assert (get(server.url, "jobs/status").status, get(server.url, "kv/a").status) == (200, 404)


@pytest.mark.slow
def test_with_tls_details_need_the_role_read_and_actions_write(tmp_path):
    """Without a certificate, a client gets only the status."""
    certificates = Certificates(tmp_path / "certificates")
    with secure_node(certificates) as node, http_server(node, "127.0.0.1:0") as server:
        for name, role, expected in (
            ("", None, ({403}, {403})),
            ("client-reader", "read", ({200, 404}, {403})),
            ("client-writer", "write", ({200, 404}, {200})),
        ):
            context = ssl.create_default_context(cafile=certificates.ca)
            context.check_hostname = False
            if name:
                context.load_cert_chain(*certificates.issue(name, role=ClientRole[role.upper()]))
            assert statuses(server.url, tls=context) == expected
            assert request(server.url, "v1/access", tls=context).json.get("role") == role
            assert request(server.url, "v1/jobs/status", tls=context).status == 200


def test_the_manual_has_the_routes_and_limits_of_the_code():
    """Its table names every view."""
    text = " ".join((Path(__file__).parents[2] / "docs/api/http.md").read_text(encoding="utf-8").split())
    routes = {f"{'POST' if view.body else 'GET'} {view.path.replace(':path', '')}" for view in VIEWS}
    assert set(re.findall(r"`((?:GET|POST) \S+)`", text)) == routes
    assert f"Lists have {PAGE_ITEMS} rows" in text
    assert queries.MAX_LISTED_WORKERS == MAX_LISTED_LOCKS == PAGE_ITEMS
    assert f"first {queries.MAX_LISTED_PER_WORKER} queues" in text
    assert f"first {MAX_LISTED_PER_LOCK} holders" in text
    assert f"up to {MAX_LISTED_JOBS:,} jobs" in text
    assert f"no more than {queries.MAX_SCANNED_JOBS:,} jobs" in text


# Python 3.11 cannot convert 700 levels. More would not be portable: a caller with 3.12.1 encodes at most 749.
@pytest.mark.parametrize("depth", [300, 480, 700])
def test_job_with_deeply_nested_arguments_is_shown(node, url, depth):
    """If Python cannot convert the arguments, the view says so, and a program still gets them."""
    nested = json.loads("[" * depth + "]" * depth)
    job = node.enqueue(refuse, nested)
    answer = get(url, f"job/{job.id}")
    assert (answer.status, answer.json["task"]) == (200, "shop.refuse")
    assert answer.json["arguments"] == {"value": nested} or "nested too deeply" in answer.json["arguments_text"]
    assert job.info().arguments == {"value": nested}


def test_job_that_is_too_deep_to_decode_gets_a_reason(node, url, monkeypatch):
    """A caller with a higher recursion limit can enqueue it. The list still shows it."""
    job = node.enqueue(refuse, [])
    deep = b"\x91" * 1_000_000 + b"\x90"
    monkeypatch.setattr("octopii.client.api.jobs.decode_untyped", lambda _encoded: msgspec.msgpack.decode(deep))
    answer = problem(get(url, f"job/{job.id}"))
    assert (answer["status"], "nested too deeply" in answer["detail"]) == (422, True)
    assert [each["id"] for each in get(url, "jobs").json["jobs"]] == [job.id]


@pytest.mark.parametrize("prefix", ["a", "a/1", "b", "b/0", "c", "\0"])
def test_pages_of_locks_have_exactly_the_names_with_a_prefix(node, url, monkeypatch, prefix):
    """A page may end within a kind, or with it."""
    for module in (store, browsing):
        monkeypatch.setattr(module, "MAX_LISTED_LOCKS", 3)
    locks = ["a", "a/1", "a/2", "a/3", "b/0", "b/1"]
    semaphores = ["a/1", "b/0", "b/1", "b/2", "b/3"]
    with contextlib.ExitStack() as held:
        for each in [*map(node.lock, locks), *(node.semaphore(name, limit=2) for name in semaphores)]:
            held.enter_context(each)
        pages = [get(url, "locks", prefix=prefix).json]
        while pages[-1]["next"]:
            pages.append(get(url, "locks", prefix=prefix, start=pages[-1]["next"]).json)
    everything = [("lock", name) for name in locks] + [("semaphore", name) for name in semaphores]
    found = [(lock["kind"], lock["name"]) for page in pages for lock in page["locks"]]
    assert found == [(kind, name) for kind, name in everything if name.startswith(prefix)]
    assert max(len(page["locks"]) for page in pages) <= 3


def test_a_prefix_finds_elections_and_the_lock_of_sql(octopii_cluster):
    """Each kind needs a query of its own."""
    node = octopii_cluster(sql.SqliteStateMachine, nodes=1).leader
    with HttpServer(node) as server, contextlib.closing(sql.connect(node.address, transactions="locking")) as db:
        db.execute("BEGIN IMMEDIATE")
        db.execute("CREATE TABLE t (a)")
        with ThreadPoolExecutor() as candidates, BlockingClient(node.address) as client:  # closing it ends the term
            is_elected = threading.Event()
            candidates.submit(client.election("w").run, is_elected.set)
            assert is_elected.wait(30)
            locks = get(server.url, "locks", prefix="w").json["locks"]
        db.rollback()
    assert [(lock["kind"], lock["name"]) for lock in locks] == [("election", "w"), ("sql", "writer")]
