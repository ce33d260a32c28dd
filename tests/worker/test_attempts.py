"""One attempt at a job, without a cluster: its hooks, its outcome and its log record."""

import asyncio
import contextlib
import contextvars
import dataclasses
import functools
import json
import logging
import os
import threading
import types

import pytest

from octopii import Fail, Retry, TypedStateMachine, around_job, command, current_job, task
from octopii.cli.log_output import JsonLines
from octopii.jobs import hooks
from octopii.jobs.messages import MAX_CRASHES
from octopii.testing import run_jobs
from octopii.worker.outcomes import outcome_from_crash
from tests.manual.documents import blocks
from tests.worker.single_attempt import attempt, claimed

USER = contextvars.ContextVar("user", default="nobody")


@pytest.fixture(autouse=True)
def own_hooks(monkeypatch):
    """Forget the hooks of a test after it."""
    monkeypatch.setattr(hooks, "HOOKS", [])


@pytest.fixture(params=["plain", "async", "async in a decorator"])
def make_task(request):
    """Return a function that makes a task of each kind from a plain function."""

    def make(function, **options):
        async def on_loop():
            await asyncio.sleep(0)
            return function()

        kinds = {
            "plain": function,
            "async": on_loop,
            "async in a decorator": functools.wraps(on_loop)(lambda: on_loop()),
        }
        return task(kinds[request.param], name="work", **options)

    return make


def raises(error):
    """Return a function that raises an exception."""

    def charge():
        raise error

    return charge


class ApiError(Exception):
    """Looks up attributes in a response, and so raises `KeyError` where `traceback` expects `AttributeError`."""

    def __getattr__(self, name):
        return {"code": 402}[name]


class BrokenCause(Exception):
    """No version of `traceback` can read the cause of this."""

    @property
    def __cause__(self):
        raise OSError("no cause")

    def __str__(self):
        raise OSError("no text")


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    """Refuses `error.__traceback__ = ...`."""


def test_a_failure_is_logged_with_its_exception_and_fields(make_task, caplog):
    """The template is the same for every job, and the traceback begins in the task."""
    error = OSError("the card reader is on fire")
    outcome = attempt(make_task(raises(error)), attempt=5, postponements=2)
    assert (outcome.state, outcome.attempt, outcome.error_type) == ("failed", 5, "OSError")
    assert outcome.error == "OSError: the card reader is on fire"
    assert "in charge" in outcome.traceback
    assert os.path.join("src", "octopii") not in outcome.traceback
    [record] = caplog.records
    assert (record.levelname, record.msg, record.exc_info[1]) == (
        "ERROR",
        "job %d of %s has failed in attempt %d",
        error,
    )
    fields = json.loads(JsonLines().format(record))
    assert (fields["job_id"], fields["task"], fields["attempt"]) == (7, "work", 3)
    assert "in charge" in fields["exception"]


def test_the_json_records_of_a_task_name_its_job(make_task):
    """A field of `extra` wins. Octopii's own records get none, because a shared client outlives the job."""

    def format_record(name="shop", **extra):
        fields = json.loads(JsonLines().format(logging.makeLogRecord({"name": name, **extra})))
        return fields.get("job_id"), fields.get("task"), fields.get("attempt")

    found = []
    work = make_task(
        lambda: found.extend([format_record(), format_record(task="own"), format_record("octopii.client")])
    )
    attempt(work, attempt=5, postponements=2)
    assert [*found, format_record()] == [(7, "work", 3), (7, "own", 3), *[(None, None, None)] * 2]


@pytest.mark.parametrize("kind", [ApiError, BrokenCause, FrozenError])
def test_an_exception_that_cannot_be_formatted_fails_the_job(make_task, caplog, kind):
    """The outcome and the log have its type, and where it was raised."""
    around_job(lambda job: (yield))
    outcome = attempt(make_task(raises(kind())))
    assert (outcome.state, outcome.error_type) == ("failed", f"{__name__}.{kind.__name__}")
    for text in (outcome.traceback, caplog.text, JsonLines().format(caplog.records[0])):
        assert kind.__name__ in text
        assert "in charge" in text


def test_a_handler_that_raises_costs_no_outcome(monkeypatch):
    """Unlike those of `logging`, a handler of the application need not catch its own errors."""
    handler = logging.Handler()  # its `emit` raises
    monkeypatch.setattr(logging.getLogger("octopii.worker"), "handlers", [handler])
    assert attempt(task(raises(OSError()))).state == "failed"


def test_a_failure_is_logged_if_the_application_gives_all_records_a_job_id(caplog):
    """`logging` refuses an `extra` with a field that the record has already."""
    usual = logging.getLogRecordFactory()

    def with_job_id(*arguments):
        record = usual(*arguments)
        record.job_id = None
        return record

    logging.setLogRecordFactory(with_job_id)
    try:
        attempt(task(raises(OSError())))
    finally:
        logging.setLogRecordFactory(usual)
    assert [(record.levelname, record.job_id) for record in caplog.records] == [("ERROR", 7)]


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (ConnectionResetError(), "delayed"),
        (ValueError(), "failed"),
        (Fail("no such account"), "failed"),
        (type("Gone", (Fail, ConnectionError), {})(), "failed"),
        (ExceptionGroup("", [ConnectionError(), ExceptionGroup("", [ConnectionError(), Retry()])]), "delayed"),
        (ExceptionGroup("", [ConnectionError(), ValueError()]), "failed"),
    ],
    ids=repr,
)
def test_only_the_exceptions_of_retry_on_are_tried_again(error, state, caplog):
    """A group counts as the exceptions in it."""
    outcome = attempt(task(raises(error), retries=5, retry_on=ConnectionError))
    assert (outcome.state, outcome.is_postponed) == (state, False)
    assert [record.levelname for record in caplog.records] == ["ERROR" if state == "failed" else "WARNING"]


@pytest.mark.parametrize("error", [Fail("no such account"), ExceptionGroup("", [OSError(), Fail("no such account")])])
def test_fail_ends_a_job_that_has_retries_left(make_task, error):
    """Its text is kept."""
    outcome = attempt(make_task(raises(error), retries=5))
    assert (outcome.state, "Fail: no such account" in outcome.traceback) == ("failed", True)


def test_retry_is_quiet_and_needs_no_retries(make_task, caplog):
    """Without `after`, the delay is that of a failure."""
    outcome = attempt(make_task(raises(Retry(after="30s"))))
    assert (outcome.state, outcome.seconds, outcome.is_postponed, outcome.error) == ("delayed", 30, True, "")
    assert 4 <= attempt(make_task(raises(ExceptionGroup("", [Retry()])), backoff=8)).seconds <= 8
    assert caplog.records == []


def test_the_delay_of_a_plain_retry_grows():
    """It doubles with each postponement, up to `max_backoff`. That of a failure does not."""
    work = task(raises(Retry()), backoff=1, max_backoff=100)
    assert 8 <= attempt(work, attempt=5, postponements=4).seconds <= 16
    assert 50 <= attempt(work, attempt=5001, postponements=5000).seconds <= 100
    assert attempt(task(raises(OSError()), backoff=1, retries=1), attempt=5, postponements=4).seconds <= 1


def test_the_task_of_the_manual_gives_up():
    """It sees how often it was postponed."""
    names = {"fetch": lambda _: types.SimpleNamespace(status=429), "__name__": "accounts"}
    exec(next(block for block in blocks("docs/jobs.md", "py") if "raise Retry" in block), names)
    arguments = names["import_account"]._message(("acme",), {}).arguments
    outcomes = [attempt(names["import_account"], arguments=arguments, attempt=n + 1, postponements=n) for n in (19, 20)]
    assert [each.state for each in outcomes] == ["delayed", "failed"]


@pytest.mark.parametrize("result", [Retry(after=3), Retry, Fail("no")], ids=repr)
def test_a_job_that_returns_retry_is_told_to_raise_it(result):
    """That is how RQ does it."""
    assert "raise it" in attempt(task(lambda: result)).error


def test_retry_takes_the_seconds_of_a_header():
    """`Retry-After` is a text without a unit."""
    assert [Retry(after=text).after for text in ("30", " 1.5 ", "2m")] == [30, 1.5, 120]


def test_the_task_of_the_manual_decides_about_its_retries():
    """Each status of the partner has its outcome."""
    statuses = [429, 404, 200]
    names = {"fetch": lambda _: types.SimpleNamespace(status=statuses.pop(0)), "__name__": "accounts"}
    exec(next(block for block in blocks("docs/jobs.md", "py") if "raise Retry" in block), names)
    arguments = names["import_account"]._message(("acme",), {}).arguments
    outcomes = [attempt(names["import_account"], arguments=arguments) for _ in range(3)]
    assert [(each.state, each.is_postponed) for each in outcomes] == [
        ("delayed", True),
        ("failed", False),
        ("succeeded", False),
    ]


def test_retry_checks_its_delay():
    """The cluster would refuse the whole claim with such an outcome."""
    assert Retry(after=-0.1).after == 0
    for wrong in ("soon", float("nan"), float("inf")):
        with pytest.raises((TypeError, ValueError), match="after has to be"):
            Retry(after=wrong)


def test_the_delay_of_a_subclass_of_retry_is_checked_too(caplog):
    """It may be any duration. With something else, the attempt has failed."""
    outcomes = [attempt(task(raises(type("Busy", (Retry,), {"after": after, "__init__": lambda _: None})())))
                for after in ("30s", -1, "soon")]  # fmt: skip
    assert [(each.state, each.seconds) for each in outcomes[:2]] == [("delayed", 30), ("delayed", 0)]
    assert (outcomes[2].state, "after has to be" in outcomes[2].error) == ("failed", True)
    assert "Busy" in caplog.text


def test_a_job_has_failed_after_three_crashes():
    jobs = [claimed(crashes=before) for before in range(MAX_CRASHES)]
    outcomes = [outcome_from_crash(job, task(lambda: None), "was killed by SIGSEGV") for job in jobs]
    assert [(each.state, each.is_crash) for each in outcomes] == [("delayed", True)] * 2 + [("failed", True)]


@pytest.mark.parametrize(("retry_on", "state"), [(TimeoutError, "delayed"), (ConnectionError, "failed")])
def test_a_timeout_is_logged_in_the_context_of_its_job(caplog, retry_on, state):
    """For `retry_on`, it is a `TimeoutError`."""
    users = []
    caplog.handler.addFilter(note := lambda _: users.append(USER.get()) or True)

    @around_job
    def scope(job):
        USER.set("ann")
        yield

    @task(timeout=0.05, retries=1, retry_on=retry_on)
    async def endless() -> None:
        await asyncio.Event().wait()

    try:
        outcome = attempt(endless)
    finally:
        caplog.handler.removeFilter(note)
    assert (outcome.state, outcome.error_type, users) == (state, "TimeoutError", ["ann"])
    assert "in endless" in caplog.text


@pytest.mark.parametrize("error", [None, OSError("on fire"), SystemExit(3)], ids=repr)
def test_hooks_run_around_the_job_in_its_context(make_task, caplog, error):
    """The first is the outermost. They see the exception, and its record has their context although they have ended."""
    events = []
    caplog.handler.addFilter(note := lambda _: events.append(f"logged for {USER.get()}") or True)

    def define(name):
        @around_job
        def hook(job):
            token = USER.set(name)
            events.append(f"{name} begins {job.id}")
            try:
                yield
            except BaseException as seen:
                events.append(f"{name} sees {seen!r}")
                raise
            finally:
                USER.reset(token)
                events.append(f"{name} ends {current_job().id}")

    def work():
        events.append(f"runs for {USER.get()}")
        if error is not None:
            raise error

    define("outer"), define("inner")
    try:
        outcome = attempt(make_task(work))
    finally:
        caplog.handler.removeFilter(note)
    ends = ["inner ends 7", "outer ends 7"]
    if error is not None:
        ends = [f"inner sees {error!r}", ends[0], f"outer sees {error!r}", ends[1], "logged for inner"]
    assert events == ["outer begins 7", "inner begins 7", "runs for inner", *ends]
    assert (outcome.state, "in hook" in outcome.traceback) == ("succeeded" if error is None else "failed", False)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_hook_has_the_thread_of_its_job(is_async):
    """That holds in a worker, and in `run_jobs`, which also raises the job's exception in the hook."""
    threads = []

    @around_job
    def hook(job):
        threads.append(threading.current_thread())
        with contextlib.suppress(OSError):
            yield
        threads.append(threading.current_thread())

    def plain():
        threads.append(threading.current_thread())
        raise OSError("on fire")

    async def on_loop():
        plain()

    work = task(on_loop if is_async else plain)

    class Shop(TypedStateMachine, transactional=True):
        @command
        def buy(self) -> None:
            work.enqueue()

    assert attempt(work).error == "OSError: on fire"  # although the hook has swallowed it
    (shop := Shop()).buy()
    with pytest.raises(OSError, match="on fire"):
        run_jobs(shop)
    assert threads == [threads[0]] * 3 + [threads[3]] * 3


def test_a_hook_may_replace_the_exception(make_task, caplog):
    """Only the last one decides, and is logged."""

    @around_job
    def patient(job):
        try:
            yield
        except BlockingIOError:
            raise Retry(after=5) from None

    assert attempt(make_task(raises(BlockingIOError()))).is_postponed
    assert caplog.records == []


def test_stop_iteration_passes_through_a_hook():
    """Python makes a `RuntimeError` of it when it leaves a generator."""
    around_job(lambda job: (yield))
    assert attempt(task(raises(StopIteration()))).error_type == "StopIteration"


@pytest.mark.parametrize(("yields", "runs", "text"), [(0, 0, "ended without a yield"), (2, 1, "yields twice")])
def test_a_hook_has_to_yield_once(yields, runs, text):
    """Otherwise the job fails, and the outer hooks see why."""
    seen, ran = [], []

    @around_job
    def outer(job):
        try:
            yield
        except RuntimeError as error:
            seen.append(error)

    @around_job
    def wrong(job):
        for _ in range(yields):
            yield

    outcome = attempt(task(lambda: ran.append(1)))
    assert (outcome.error, len(ran)) == (f"RuntimeError: {seen[0]}", runs)
    assert text in outcome.error


def test_the_hooks_of_a_stopped_job_end(make_task):
    """That holds even if it is stopped before its coroutine has begun."""
    events = []

    @around_job
    def hook(job):
        events.append(job.id)
        try:
            yield
        finally:
            events.append(current_job().id)

    assert attempt(make_task(lambda: None), stop=True) is None
    assert events in ([], [7, 7])


def test_a_wrong_hook_fails_where_it_is_defined():
    """It would otherwise fail every job."""

    async def on_loop(job):
        yield

    for wrong in (lambda job: None, on_loop, contextlib.contextmanager(lambda job: (yield))):
        with pytest.raises(TypeError, match="takes a function with one yield"):
            around_job(wrong)
    with pytest.raises(TypeError, match="has to take one argument"):
        around_job(lambda: (yield))
