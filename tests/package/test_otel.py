"""Traces of calls, SQL statements and jobs, with real nodes and workers and the real SDK."""

import asyncio
import contextlib
import sqlite3
import threading
import urllib.request

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import SpanProcessor, sampling
from opentelemetry.trace import SpanKind, StatusCode

import octopii.otel
from octopii import (
    BlockingWorker,
    CommandError,
    Conflict,
    JobCancelled,
    JobFailed,
    JobNotFinished,
    Retry,
    TypedStateMachine,
    Worker,
    command,
    current_job,
    query,
    sql,
    task,
)
from octopii.base.headers import decode_headers
from octopii.base.tracing import TRACING
from octopii.http import HttpServer
from octopii.jobs.messages import FoundJob, GetJob
from octopii.machines import CompositeStateMachine
from octopii.sql.redaction import MAX_TRACED_CHARACTERS, describe_statement
from octopii.testing.cluster import LocalCluster
from tests.http.event_streams import Events, forget_history
from tests.http.view_requests import get, post
from tests.jobs.enqueuing import Raw, note
from tests.manual.documents import blocks
from tests.support.spans import Spans, recording, spans  # noqa: F401  (a fixture)
from tests.support.waiting import wait_until

# ruff: noqa: F811

SECRET = "4111-1111"
WAIT = 60


@task(name="mail", queue="outgoing")
def mail(text: str) -> int:
    """Return the id of the current span."""
    return trace.get_current_span().get_span_context().span_id >> 1


@task(name="flaky", retries=1, backoff=0)
async def flaky(text: str) -> None:
    """Ask to run again, and then always fail."""
    if not current_job().postponements:
        raise Retry(after=0)
    raise ValueError(text)


class SoldOut(CommandError):
    """A declared error."""


class Shop(TypedStateMachine, transactional=True):
    """Enqueues a job with each order."""

    errors = (SoldOut,)

    @command
    def buy(self, item: str) -> None:
        """Fail for the secret."""
        if item == SECRET:
            raise SoldOut(item)
        mail.enqueue(item)

    @query
    def price(self, item: str) -> int:
        """Fail for what is no number."""
        return int(item)


def create_state_machine():
    """Return SQL beside a typed class and one for bytes."""
    return CompositeStateMachine({"shop": Shop, "raw": Raw, "db": sql.SqliteStateMachine})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """One node for all tests, each of which lets its jobs finish."""
    with LocalCluster(create_state_machine, directory=tmp_path_factory.mktemp("otel"), nodes=1) as cluster:
        with sql.connect(cluster.client) as db:
            db.execute("CREATE TABLE card (number TEXT UNIQUE)")
        yield cluster


def finish_jobs(client, *tasks):
    """Run all jobs, with a worker that was started in a span. Waiting for them makes no spans."""
    ambient = trace.NonRecordingSpan(trace.SpanContext(1, 1, is_remote=True, trace_flags=trace.TraceFlags(1)))
    with trace.use_span(ambient), BlockingWorker(client, mail, note, *tasks):
        while waiting := [job for job in client.jobs.list() if job.state in ("queued", "delayed", "running")]:
            asyncio.run(client.jobs.get(waiting[0].id)._wait(WAIT))


def below(root, *paths):
    """Return the paths of a root span and of those below it."""
    return sorted([root, *(f"{root} > {path}" for path in paths)])


@pytest.mark.parametrize("is_embedded", [False, True])
def test_a_blocking_request_is_one_trace(cluster, spans, is_embedded):
    """Renewals, claims, `apply` and the replay of the log add nothing to it."""
    calls = cluster.nodes[1] if is_embedded else cluster.client

    @task(name="chain")
    def chain() -> None:
        calls.enqueue(mail, "next")

    with spans.request("request"):
        with calls.lock("report"), calls.kv.transaction() as transaction:
            transaction.get("a")
            transaction.put("a", "1")
        calls.kv.put("a", "2")
        calls.kv.get_prefix("a")
        calls.kv.delete("a")
        calls.call(Shop.price, "1")
        calls.call(Shop.buy, "tea")
        calls.call(Shop.buy.options(idempotency_key=f"{is_embedded}"), "tea")
        calls.propose("raw:a")
        calls.propose_batch(["raw:b", "raw:c"])
        calls.enqueue_many(mail, [("a",), ("b",)])
        calls.enqueue(chain).info()
    finish_jobs(calls, chain)
    cluster.restart(1)
    cluster.client.read_index(timeout=WAIT)
    assert spans.paths() == below(
        "request",
        *("lock.acquire", "kv.get", "kv.commit", "lock.release", "kv.put", "kv.get_prefix", "kv.delete", "job.info"),
        *("query Shop.price", *["call Shop.buy", "call Shop.buy > process mail"] * 2),
        *("propose", "propose > process note", "propose_batch", *["propose_batch > process note"] * 2),
        *("enqueue mail", *["enqueue mail > process mail"] * 2),
        *below("enqueue chain", *below("process chain", *below("enqueue mail", "process mail"))),
    )
    hosts = {span.attributes.get("server.address") for span in spans.finished if span.name != "request"}
    assert hosts == {None if is_embedded else "127.0.0.1"}


@pytest.mark.parametrize("is_embedded", [False, True])
def test_concurrent_requests_keep_their_own_traces(cluster, spans, is_embedded):
    """Their commands share batches. The first call of a client waits for the node's classes."""

    async def serve(calls, number):
        with spans.request(f"request {number}"):
            await calls.call(Shop.buy, "tea")
            job = await calls.enqueue(mail, "tea")
            return await job.result(WAIT)

    async def main():
        async with cluster.async_client() as client:
            calls = cluster.nodes[1].for_asyncio() if is_embedded else client
            async with Worker(calls, mail):
                return await asyncio.gather(*(serve(calls, number) for number in range(10)))

    current = asyncio.run(main())
    finish_jobs(cluster.client)
    each = (*below("call Shop.buy", "process mail"), *below("enqueue mail", "process mail"), "job.result")
    assert spans.paths() == sorted(path for number in range(10) for path in below(f"request {number}", *each))
    assert set(current) < {span.context.span_id >> 1 for span in spans.named("process mail")}


def test_spans_follow_the_conventions(cluster, spans):
    """These are all their attributes."""
    job = cluster.client.enqueue(mail, "a")
    cluster.client.call(Shop.price, "1")
    with sql.connect(cluster.client, autocommit=True) as db:
        db.executemany("DELETE FROM card WHERE number IN (?, 'x')", [(1,), (2,)])
    finish_jobs(cluster.client)
    sent, called, deleted, processed = spans.finished
    message = {"messaging.system": "octopii", "messaging.destination.name": "mail", "octopii.job.queue": "outgoing"}
    server = {"server.address": "127.0.0.1", "server.port": int(cluster.addresses[1].rpartition(":")[2])}
    message |= server | {"messaging.message.id": str(job.id)}
    assert [span.kind for span in spans.finished] == [SpanKind.PRODUCER, *[SpanKind.CLIENT] * 2, SpanKind.CONSUMER]
    assert sent.attributes == message | {"messaging.operation.name": "enqueue", "messaging.operation.type": "send"}
    assert processed.attributes == message | {
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "octopii.job.attempt": 1,
    }
    assert [link.context.span_id for link in processed.links] == [sent.context.span_id]
    assert called.attributes == server | {
        "db.system.name": "octopii",
        "db.operation.name": "query",
        "db.stored_procedure.name": "Shop.price",
    }
    assert deleted.attributes == server | {
        "db.system.name": "sqlite",
        "db.query.summary": "DELETE card",
        "db.query.text": "DELETE FROM card WHERE number IN (?, ?)",
        "db.operation.batch.size": 2,
    }


def test_errors_have_their_types_and_no_span_has_a_value(cluster, spans):
    """Neither does the cluster get baggage. Each attempt has a span, and `Retry` is no error."""
    client, token = cluster.client, context.attach(baggage.set_baggage("card", SECRET))
    with spans.request("request"), sql.connect(client, autocommit=True) as db:
        job = client.enqueue(flaky.options(idempotency_key=SECRET), SECRET)
        for error, fail in (
            (SoldOut, lambda: client.call(Shop.buy, SECRET)),
            (octopii.ApplyFailed, lambda: client.call(Shop.price, SECRET)),
            (Conflict, lambda: client.kv.put(SECRET, SECRET, if_revision=1)),
            (sqlite3.OperationalError, lambda: db.execute(f"SELECT json_extract('{{}}', '{SECRET}') -- {SECRET}")),
        ):
            with pytest.raises(error, match=SECRET):
                fail()
    context.detach(token)
    finish_jobs(client, flaky)
    assert spans.paths() == below(
        "request",
        *("call Shop.buy !SoldOut", "query Shop.price !octopii.errors.ApplyFailed", "kv.put !octopii.errors.Conflict"),
        "SELECT !sqlite3.OperationalError",
        *below("enqueue flaky", "process flaky", *["process flaky !ValueError"] * 2),
    )
    assert [span.attributes["octopii.job.attempt"] for span in spans.named("process flaky")] == [1, 1, 2]
    assert spans.named("SELECT")[0].attributes["db.response.status_code"] == "1"
    for span in spans.finished:
        assert SECRET not in span.to_json()
        assert (span.status.status_code is StatusCode.ERROR) == ("error.type" in span.attributes)
    stored = asyncio.run(job._read(GetJob(job.id), FoundJob, WAIT)).record
    assert decode_headers(stored.headers).keys() == {"traceparent"}


def test_the_span_of_an_attempt_ends_as_the_attempt_does(cluster, spans):
    """It does not wait for a thread that hangs, and it fails if the result cannot be encoded."""
    client, began, released = cluster.client, threading.Event(), threading.Event()

    def hang() -> None:
        began.set()
        released.wait(WAIT)

    slow, endless = task(hang, name="slow", timeout=0.01), task(hang, name="endless")
    odd = task(lambda: object(), name="odd")
    with BlockingWorker(client, slow, endless, odd):
        cancelled = client.enqueue(endless)
        assert began.wait(WAIT)
        cancelled.cancel()
        for job in (cancelled, client.enqueue(slow), client.enqueue(odd)):
            with pytest.raises((JobFailed, JobCancelled)):
                job.result(WAIT)
        wait_until(lambda: spans.named("process endless"))
        released.set()
    assert [path.partition(" > process ")[2] for path in spans.paths() if "process" in path] == [
        "endless !octopii.errors.JobCancelled",
        "odd !TypeError",
        "slow !TimeoutError",
    ]


def test_a_repeated_request_finds_its_job_although_its_trace_is_another(cluster, spans):
    """The job stays in the first trace."""
    client = cluster.client
    for name in ("first", "second"):
        with spans.request(name):
            client.enqueue(mail.options(idempotency_key="once"), "a")
            client.enqueue(mail.options(unique=True), "b")
            client.call(Shop.buy.options(idempotency_key="once"), "c")
    finish_jobs(client)
    assert [path.split()[0] for path in spans.paths() if "process" in path] == ["first"] * 3


@pytest.mark.slow
def test_a_job_without_headers_has_a_trace_of_its_own(cluster):
    """It does not join that of the code that has started the worker. After `uninstrument`, nothing has spans."""
    cluster.client.enqueue(mail, "a")
    with recording() as spans:
        finish_jobs(cluster.client)
    cluster.client.kv.get("a")
    assert spans.paths() == ["process mail"]


def test_a_job_follows_the_decision_not_to_sample(cluster):
    """Otherwise the jobs of such requests would each begin a trace."""
    with recording(sampler=sampling.ALWAYS_OFF):
        cluster.client.enqueue(mail, "a")
        cluster.client.call(Shop.buy, "a")
    with recording() as spans:
        finish_jobs(cluster.client)
    assert not spans.finished


@pytest.mark.parametrize("hook", ["on_start", "on_end"])
def test_a_processor_that_raises_fails_no_call_and_no_job(cluster, spans, caplog, hook):
    """Its error is logged. Older versions of the SDK pass it on to the caller."""
    spans.provider.add_span_processor(type("Broken", (SpanProcessor,), {hook: lambda *_, **__: 1 / 0})())
    with BlockingWorker(cluster.client, mail):
        cluster.client.enqueue(mail, "a").result(WAIT)
    assert "ZeroDivisionError" in caplog.text


def test_statements_and_their_jobs_belong_to_the_request(cluster, spans):
    """A statement has one span, however many messages it takes. A job that was rolled back never runs."""

    async def serve():
        async with sql.connect_async(cluster.addresses[1], transactions="locking") as db:
            await db.execute("DELETE FROM card")
            await db.enqueue(note, "a")

    with spans.request("request"):
        with sql.connect(cluster.client) as db:
            db.enqueue(mail, "never")
            db.rollback()
            db.rollback()
            db.executescript("INSERT INTO card VALUES (1); INSERT INTO card VALUES (2); SELECT 1")
            db.execute("COMMIT")
        asyncio.run(serve())
    finish_jobs(cluster.client)
    assert spans.paths() == below(
        "request", "enqueue mail", "ROLLBACK", "SCRIPT", "COMMIT", "DELETE card", "COMMIT",
        *below("enqueue note", "process note"),
    )  # fmt: skip


@pytest.mark.integration
def test_the_jobs_of_sqlalchemy_belong_to_the_request(cluster, spans):
    """For asyncio, the context passes through SQLAlchemy's greenlets."""
    from sqlalchemy import create_engine, orm, text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    url = f"octopii://{cluster.addresses[1]}"

    async def serve():
        engine = create_async_engine(url)
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(text("DELETE FROM card"))
            await sql.enqueue_async(session, mail, "a")
        await engine.dispose()

    with spans.request("request"):
        with orm.Session(engine := create_engine(url)) as session, session.begin():
            session.execute(text("DELETE FROM card"))
            sql.enqueue(session, mail, "a")
        engine.dispose()
        asyncio.run(serve())
    finish_jobs(cluster.client)
    assert spans.paths() == below("request", *["DELETE card", "COMMIT", *below("enqueue mail", "process mail")] * 2)


def test_a_call_over_http_continues_the_trace_of_its_caller(cluster, spans):
    """A header that is not valid begins a new trace, and the routes for operators make no spans."""
    with HttpServer(cluster.nodes[1]) as server:
        for parent in (f"00-{7:032x}-{8:016x}-01", "nonsense"):
            headers = {"traceparent": parent, "content-type": "application/json"}
            for path, body in (("v1/call/shop:buy", b'{"item": "tea"}'), ("v1/jobs/status", None), ("metrics", None)):
                urllib.request.urlopen(urllib.request.Request(f"{server.url}{path}", body, headers)).close()
    finish_jobs(cluster.client)
    assert spans.paths() == [
        *below("(remote) > call Shop.buy", "process mail"),
        *below("call Shop.buy", "process mail"),
    ]
    assert [span.context.trace_id == 7 for span in spans.named("process mail")].count(True) == 1


@pytest.mark.slow
def test_the_status_page_and_a_resumed_watch_make_no_spans(octopii_cluster):
    """Each would be a trace of its own. Neither does the look at a job that has not finished in time."""
    node = octopii_cluster(None, nodes=1).nodes[1]
    job, revision = node.enqueue(mail, "a"), node.kv.put("a", "")
    newest = forget_history(node)
    with HttpServer(node) as server, recording() as spans:
        with pytest.raises(JobNotFinished):
            job.result(0)
        assert get(server.url, f"job/{job.id}").status == get(server.url, "keys").status == 200
        assert [post(server.url, f"jobs/{each}", ids=[job.id]).status for each in ("cancel", "retry")] == [200] * 2
        with contextlib.closing(Events(server.url, f"a?after={revision}")) as events:
            assert events.next() == {"id": str(newest)}
    assert spans.paths() == ["job.result !octopii.errors.JobNotFinished"]


def test_a_statement_that_sqlite_may_not_have_understood_has_no_text(cluster, spans):
    """A value that was pasted into it without the right quotes looks like names."""
    with sql.connect(cluster.client, autocommit=True) as db:
        for value in ("'James' hunter2'", "hunter2", "hunter2@example.com", "1), (1"):
            with pytest.raises(sqlite3.Error):
                db.execute(f"INSERT INTO card VALUES ({value})")
    texts = [span.attributes.get("db.query.text") for span in spans.named("INSERT card")]
    assert texts == [None, None, None, "INSERT INTO card VALUES (?), (?)"]


@pytest.mark.parametrize(
    ("statement", "summary", "text"),
    [
        ("select * from t1 where a='it''s' and b=-1.5e-3", "SELECT t1", "select * from t1 where a=? and b=-?"),
        ("VALUES (x'ff', X'', .5, 0xFF, 1_000, TRUE, NULL)", "VALUES", "VALUES (?, ?, ?, ?, ?, ?, NULL)"),
        ("/* 7 */ SELECT ?1, :a2,\n  @b -- 7", "SELECT", "SELECT ?1, :a2, @b"),
        ('SELECT "t"."a" FROM "t" WHERE b = "bob"', "SELECT t", 'SELECT "t"."a" FROM "t" WHERE b = ?'),
        ('SELECT a IS DISTINCT FROM "bob"', "SELECT", "SELECT a IS DISTINCT FROM ?"),
        ('INSERT INTO "t" ("a", "b") VALUES ("x", 2)', "INSERT t", 'INSERT INTO "t" ("a", "b") VALUES (?, ?)'),
        ('UPDATE t SET "a"=f(1, "x"=b), "c"="y"', "UPDATE t", 'UPDATE t SET "a"=f(?, ?=b), "c"=?'),
        ('DROP TABLE IF EXISTS main."t"', "DROP t", 'DROP TABLE IF EXISTS main."t"'),
        ("SELECT * FROM (SELECT 1 FROM [t])", "SELECT t", "SELECT * FROM (SELECT ? FROM [t])"),
        ("SELECT 'O'Brien', 'O'Hara'", "SELECT", "SELECT ? ..."),
        ("SELECT 'open", "SELECT", "SELECT ?"),
        ("ALTER TABLE t ADD a DEFAULT bob", "ALTER t", "ALTER TABLE t ADD a DEFAULT ?"),
        ("CREATE TABLE t (a DEFAULT [b], c DEFAULT NULL)", "CREATE t", "CREATE TABLE t (a DEFAULT ?, c DEFAULT NULL)"),
        ("INSERT INTO t DEFAULT VALUES", "INSERT t", "INSERT INTO t DEFAULT VALUES"),
        ("PRAGMA key = bob", "PRAGMA", "PRAGMA key = ?"),
        ('VACUUM INTO "bob"', "VACUUM", "VACUUM INTO ?"),
        ('UPDATE t SET a=b ORDER BY a, "bob"=b', "UPDATE t", "UPDATE t SET a=b ORDER BY a, ?=b"),
        ("CREATE TRIGGER a UPDATE ON t", "CREATE", "CREATE TRIGGER a UPDATE ON t"),
        ("hunter2", "", ""),
        ("", "", ""),
    ],
)  # fmt: skip
def test_the_text_of_a_statement_has_no_literals(statement, summary, text):
    """A name in double quotes stays only where SQLite cannot take it for a text."""
    assert describe_statement(statement) == (summary, text)


def test_a_long_statement_is_cut():
    """That may happen within a literal."""
    assert describe_statement(f"SELECT '{'x' * MAX_TRACED_CHARACTERS}', a") == ("SELECT", "SELECT ? ...")
    assert len(describe_statement(f"SELECT * FROM {'t' * 1000}")[0]) == 255


def test_the_first_example_of_the_manual_uses_the_global_provider(cluster, monkeypatch):
    """Without an SDK, calls and jobs work and have no headers. An SDK that is set up later gets the spans."""
    monkeypatch.setattr(TRACING, "tracer", None)
    exec(blocks("docs/monitoring.md", "py")[0], {})
    job = cluster.client.enqueue(mail, "a")
    cluster.client.call(Shop.buy, "a")
    assert asyncio.run(job._read(GetJob(job.id), FoundJob, WAIT)).record.headers == b""
    finish_jobs(cluster.client)
    monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", (spans := Spans()).provider)  # it can be set only once
    cluster.client.kv.get("a")
    assert spans.paths() == ["kv.get"]
