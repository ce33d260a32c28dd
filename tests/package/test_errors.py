"""Errors say whether a retry can help, and a halt or a pause has an exception of its own on every path."""

import ast
import importlib
import sqlite3
import threading
from contextlib import ExitStack, suppress

import msgspec
import pytest

import octopii
from octopii import (
    BlockingClient,
    BlockingWorker,
    ClusterHalted,
    ClusterPaused,
    NodeHalted,
    NodeUnavailable,
    NotApplied,
    OctopiiError,
    Overloaded,
    ShuttingDown,
    errors,
    sql,
    task,
)
from octopii.cli.exit_codes import exit_code_for
from octopii.client.api import jobs
from octopii.client.api.calls import has_ended
from octopii.client.core.retries import RetryPolicy
from octopii.http.problems import problem_from_error
from octopii.jobs.messages import Claim, Tick
from octopii.replica.core.availability import Availability
from octopii.sql.client.channel import Channel
from octopii.sql.exceptions import error_from_call
from octopii.wire.failures import error_from_failure, failure_from_error
from octopii.worker import scheduler, worker
from tests.manual.documents import ROOT
from tests.support.waiting import wait_until

PUBLIC = {
    name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, OctopiiError)
}
BASES = {ClusterPaused: Overloaded, ClusterHalted: NotApplied, NodeHalted: ShuttingDown, NodeUnavailable: ShuttingDown}


def test_only_errors_that_pass_by_themselves_are_retryable():
    """A new exception inherits the attribute, so its author has to decide here. None of them was applied."""
    retryable = {name for name, kind in PUBLIC.items() if kind.retryable}
    assert retryable == {
        *("NotApplied", "NoLeader", "Overloaded", "ClusterPaused", "NodeUnavailable", "VersionNotActive"),
        *("LockTimeout", "LockUnavailable", "OverloadTimeout"),
    }
    assert all(issubclass(PUBLIC[name], NotApplied) for name in retryable)


def _with_subclasses(kind):
    return {kind}.union(*map(_with_subclasses, kind.__subclasses__()))


def test_every_exception_belongs_to_at_most_one_outcome():
    """Otherwise the order of a caller's handlers decides what it believes. Private classes count too.

    `OverloadTimeout` was not applied, and its second outcome only makes a caller more careful.
    """
    source = ROOT / "src"
    for path in (source / "octopii").rglob("*.py"):
        classes = [node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.ClassDef)]
        if any(len(each.bases) > 1 for each in classes):  # only these can join two outcomes
            importlib.import_module(".".join(path.relative_to(source).with_suffix("").parts))
    outcomes = (NotApplied, errors.OutcomeUnknown, errors.Rejected, errors.ResultNotKept)
    ours = {kind for kind in _with_subclasses(OctopiiError) if kind.__module__.startswith("octopii.")}
    ambiguous = {kind for kind in ours if sum(issubclass(kind, outcome) for outcome in outcomes) > 1}
    assert ambiguous == {errors.OverloadTimeout}


def test_the_reference_has_every_exception_once():
    """That includes those of locks, jobs and the log."""
    text = (ROOT / "docs/api/errors.md").read_text(encoding="utf-8")
    assert [name for name in PUBLIC if text.count(f"autoexception:: {name}\n") != 1] == []


@pytest.mark.parametrize("kind", BASES)
def test_a_halt_or_a_pause_keeps_its_class_and_what_older_programs_see(kind):
    """The kind of the failure, the exit code and the members of the HTTP problem are those of the base class."""
    error, base = kind("why"), BASES[kind]
    earlier = Overloaded("why", limit="paused") if base is Overloaded else base("why")
    assert getattr(octopii, kind.__name__) is kind
    assert error_from_failure(failure_from_error(error, 1)) == error
    assert failure_from_error(error, 1).kind is failure_from_error(earlier, 1).kind
    assert exit_code_for(error) == exit_code_for(earlier)
    problem, before = (msgspec.json.decode(problem_from_error(each).encode()) for each in (error, earlier))
    assert problem == before | {"reason": kind.__name__, "retryable": kind.retryable}


def test_a_pause_reaches_clients_nodes_and_sql(octopii_cluster):
    """All of them may retry. A wrong statement and a closed client may not."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    db = sql.connect(cluster.client, autocommit=True, timeout=60)
    with pytest.raises(sqlite3.OperationalError, match="no such table") as wrong:
        db.execute("INSERT INTO t VALUES (1)")
    assert not wrong.value.retryable
    cluster.client.pause_commands()
    hasty = sql.connect(cluster.client, autocommit=True, timeout=0.3)

    def raised(call, *arguments, **options):
        while True:  # on a busy host, the timeout may pass while a try is on its way
            with pytest.raises((OctopiiError, sqlite3.Error)) as caught:
                call(*arguments, **options)
            if "paused" in str(caught.value):
                return caught.value

    for calls in (cluster.client, cluster.leader):
        assert type(raised(calls.propose, b"", timeout=0.3)) is ClusterPaused
    error = raised(hasty.execute, "CREATE TABLE t (a)")
    assert (type(error), error.retryable, type(error.__cause__)) == (sqlite3.OperationalError, True, ClusterPaused)
    cluster.client.close()
    with pytest.raises(ShuttingDown) as closed:
        cluster.client.propose(b"")
    assert not closed.value.retryable


def test_a_locked_database_and_a_conflict_are_retryable(octopii_cluster):
    """Another writer causes both."""
    client = octopii_cluster(sql.SqliteStateMachine, nodes=1).client
    holder = sql.connect(client, transactions="locking")
    holder.executescript("CREATE TABLE t (a)")
    holder.execute("INSERT INTO t VALUES (1)")
    with pytest.raises(sqlite3.OperationalError, match="database is locked") as locked:
        sql.connect(client, autocommit=True, busy_timeout=0.05).execute("INSERT INTO t VALUES (2)")
    holder.close()
    assert locked.value.retryable
    assert sql.SerializationFailure.retryable


def refuse_after(monkeypatch, owner, name, calls, error):
    """Let an async method succeed `calls` times, and then raise `error`."""
    method, left = getattr(owner, name), iter(range(calls))

    async def refusing(*arguments):
        if next(left, None) is None:
            raise error
        return await method(*arguments)

    monkeypatch.setattr(owner, name, refusing)


def test_a_call_that_was_applied_in_part_is_not_retryable(octopii_cluster, monkeypatch):
    """Repeating `enqueue_many` or a script would apply the first parts again."""
    client = octopii_cluster(sql.SqliteStateMachine, nodes=1).client
    monkeypatch.setattr(jobs, "MAX_ENQUEUED_JOBS", 1)
    for applied in (0, 1):
        with monkeypatch.context() as patch:
            refuse_after(patch, jobs.JobCalls, "_command", applied, ClusterPaused("paused"))
            with pytest.raises(ClusterPaused) as caught:
                client.enqueue_many(task(name="double")(_double), [(1,), (2,)])
        assert caught.value.retryable == (not applied)

    db, insert = sql.connect(client, transactions="locking"), "INSERT INTO t VALUES (1);"
    db.executescript("CREATE TABLE t (a)")
    for before, script, applied in [
        ("", insert * 2, 0),
        ("", insert * 2, 1),
        ("", f"BEGIN; {insert * 2} COMMIT", 0),
        ("", f"BEGIN; {insert} COMMIT; " * 2, 1),
        (insert, insert, 1),  # a script commits the open transaction first
    ]:
        db.execute(before)
        with monkeypatch.context() as patch:
            refuse_after(patch, Channel, "_propose", applied, error_from_call(ClusterPaused(""), "paused"))
            with pytest.raises(sqlite3.OperationalError, match="paused") as caught:
                db.executescript(script)
        assert caught.value.retryable == (not applied), script
        assert hasattr(caught.value, "__notes__") == bool(applied)


@pytest.mark.parametrize("kind", [NodeUnavailable, NodeHalted])
def test_claims_and_ticks_outlast_a_timeout_of_refusals(octopii_cluster, monkeypatch, caplog, kind):
    """The worker keeps its lease, and so its running jobs."""
    send, refused = jobs.JobCalls._command, set()

    async def refuse_once(self, command, timeout):
        if type(command) in {Claim, Tick} - refused:
            refused.add(type(command))
            raise kind("node 1 refuses")
        return await send(self, command, timeout)

    monkeypatch.setattr(jobs.JobCalls, "_command", refuse_once)
    monkeypatch.setattr(scheduler, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(worker, "RETRY_SECONDS", 0.01)
    client, double = octopii_cluster(nodes=1).client, task(name="double")(_double)
    job = client.enqueue(double, 2)
    with BlockingWorker(client, double, task(name="tick", every=0.1)(_tick)):
        assert job.result(60) == 4
        wait_until(lambda: client.jobs.list(task="tick"))
    assert refused == {Claim, Tick}
    assert "node 1 refuses" not in caplog.text


def test_a_halt_ends_the_calls_of_an_embedded_node_only(octopii_cluster):
    """A client has other nodes."""
    cluster = octopii_cluster(nodes=1)
    assert has_ended(cluster.leader, NodeHalted("why"))
    assert not has_ended(cluster.client, NodeHalted("why"))


@pytest.mark.integration
@pytest.mark.parametrize("kind", [NodeUnavailable, NodeHalted])
def test_workers_elections_and_registrations_outlast_an_unavailable_node(octopii_cluster, monkeypatch, caplog, kind):
    """Its refusal is a `ShuttingDown`, but does not mean that their own client was closed."""
    nodes, create = [], Availability.__init__

    def create_and_keep(self, *arguments, **options):
        create(self, *arguments, **options)
        nodes.append(self)

    monkeypatch.setattr(Availability, "__init__", create_and_keep)
    cluster = octopii_cluster(nodes=1, election_timeout=0.2)
    double, leads = task(name="double")(_double), threading.Event()

    def campaign():
        with suppress(ShuttingDown):
            client.election("boss").run(leads.set)

    with BlockingClient(cluster.addresses[1], timeout=0.5) as client, ExitStack() as stack:
        while True:  # the short timeout may pass on a busy host
            with suppress(OctopiiError):
                stack.enter_context(client.kv.register("me", "", ttl=2))
                break
        # If a try is in flight at the deadline, the client raises `CallTimeout` instead.
        monkeypatch.setattr(RetryPolicy, "timeout_error", lambda *_call: kind("node 1 is catching up"))
        nodes[0].refusal = nodes[0].write_refusal = ShuttingDown("node 1 is catching up")
        (candidate := threading.Thread(target=campaign)).start()
        with BlockingWorker(client, double):
            for words in ("worker goes on after an error", "'boss' goes on after an error", "the client keeps trying"):
                wait_until(lambda words=words: f"{words}: node 1 is catching up" in caplog.text)
            nodes[0].refusal = nodes[0].write_refusal = None
            assert cluster.client.enqueue(double, 2).result(60) == 4
            assert leads.wait(60)
            wait_until(lambda: cluster.client.kv.get("me") is not None)
    candidate.join()


def _double(number: int) -> int:
    return 2 * number


def _tick() -> None:
    pass
