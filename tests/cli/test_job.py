"""`octopii job`, with a real node."""

import asyncio
import json
import math

import pytest

from octopii import BlockingWorker, JobFailed, JobNotFinished, NoLeader, task
from octopii.cli import job as job_command
from octopii.client.api.jobs import Job, Jobs
from tests.cli.processes import invoke, one_line
from tests.cli.screen import on_terminal
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

HOSTILE = "\x1b]52;c;aGk=\x07\x9b\u202e[red]\nsecond line"


@task(name="shop.echo", queue="mail")
def echo(value):
    """Return the argument."""
    return value


@task(name="shop.refuse")
def refuse(text: str) -> None:
    """Fail with a text."""
    raise ValueError(text)


@task(name="shop.report", cron="0 2 1 1 *", timezone="Europe/Berlin")
def report() -> None:
    """Has a schedule."""


class Commands:
    """Runs `octopii job` on a new cluster."""

    def __init__(self, cluster):
        self.cluster, self.client = cluster, cluster.client
        self.options = ("--cluster", ",".join(cluster.addresses.values()))

    def run(self, *words):
        """Run a command."""
        return invoke("job", *words, *self.options)

    def text(self, *words):
        """Return the output of a command that succeeds."""
        ran = self.run(*words)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout.decode()

    def records(self, *words):
        """Return its lines of JSON."""
        return [json.loads(line) for line in self.text(*words, "--json").splitlines()]

    def ids(self, *words):
        """Return the ids of a list."""
        return [record["id"] for record in self.records("list", *words)]

    def fail(self, text):
        """Return the id of a job that has failed."""
        job = self.client.enqueue(refuse, text)
        with BlockingWorker(self.client, refuse), pytest.raises(JobFailed):
            job.result(30)
        return job.id

    def fill(self, count):
        """Return the ids of new jobs."""

        async def main():
            async with self.cluster.async_client() as client:
                return await asyncio.gather(*(client.enqueue(echo, number) for number in range(count)))

        return [job.id for job in asyncio.run(main())]


@pytest.fixture
def jobs(octopii_cluster):
    """Start a node."""
    return Commands(octopii_cluster(None, nodes=1))


def test_jobs_are_listed_and_shown(jobs):
    """Filters combine, and values that JSON lacks are shown as by `octopii call`."""
    assert jobs.run("list").stderr == b"octopii: no job matches\n"
    done = jobs.client.enqueue(echo, [b"\xff", math.inf])
    with BlockingWorker(jobs.client, echo):
        done.result(30)
    failed = jobs.fail("no stock")
    delayed = jobs.client.enqueue(echo.options(delay=3600, idempotency_key="k"), 1).id
    assert jobs.ids() == [done.id, failed, delayed]
    assert jobs.ids("--limit", 2) == [done.id, failed]
    assert jobs.ids("--queue", "mail") == [done.id, delayed]
    assert jobs.ids("--task", "shop.echo", "--state", "delayed") == [delayed]
    assert b"begins with its module" in jobs.run("list", "--task", "echo").stderr
    head, row = (line.split(maxsplit=6) for line in jobs.text("list", "--state", "failed").splitlines())
    assert head == ["id", "state", "since", "queue", "task", "attempts", "error"]
    assert row[:2] + row[3:] == [str(failed), "failed", "default", "shop.refuse", "1", "ValueError: no stock"]
    first, second = jobs.records("show", done.id, failed)
    assert first["result"] == first["arguments"]["value"] == ["/w==", "Infinity"]
    assert "raise ValueError(text)" in second["traceback"]
    assert "raise ValueError(text)" in jobs.text("show", failed)
    partly = jobs.run("show", 999, delayed)
    assert (partly.returncode, b"there is no job 999" in partly.stderr) == (1, True)
    assert b"no worker has its task" in partly.stdout


def test_a_queue_is_paused_and_resumed(jobs):
    """The status and a waiting caller say so. A name that no task has gets a warning, or an error."""
    job = jobs.client.enqueue(echo, 1)
    assert jobs.text("pause", "mail") == "paused the queue mail\n"
    assert jobs.records("pause", "mail") == [{"queue": "mail", "is_paused": True, "changed": False}]
    assert b"has no jobs and no workers" in jobs.run("pause", "mial").stderr
    queues = json.loads(jobs.text("status", "--json"))["queues"]
    assert {each["name"]: each["is_paused"] for each in queues} == {"mail": True, "mial": True}
    assert "mail (paused)" in jobs.text("status")
    assert jobs.run("resume", "male").returncode == 1
    with BlockingWorker(jobs.client, echo):
        with pytest.raises(JobNotFinished, match="the queue mail is paused"):
            job.result(0)
        assert jobs.text("resume", "mail") == "resumed the queue mail\n"
        assert job.result(30) == 1


def test_the_status_shows_queues_and_schedules(jobs):
    """It names the tasks whose jobs nobody would run."""
    assert jobs.text("status") == "there are no jobs, workers or schedules\n"
    jobs.fill(3)
    with BlockingWorker(jobs.client, report):
        wait_until(lambda: any(each.next_run for each in jobs.client.jobs.status().schedules))
        lines, [record] = jobs.text("status").splitlines(), jobs.records("status")
    assert lines[2].split()[:7] == ["mail", "0", "3", "0", "0", "0", "0"]
    assert "0 2 1 1 * (Europe/Berlin)" in lines[5]
    assert "-01-01T01:00:00Z" in lines[5]
    assert lines[6].startswith("warning: jobs of shop.echo wait, but no worker has this task")
    assert record["queues"][1]["unknown_tasks"] == ["shop.echo"]
    assert record["schedules"][0]["next_run"].endswith("-01-01T01:00:00Z")
    assert "no worker  " in jobs.text("status")


def test_jobs_are_retried_and_cancelled(jobs):
    """An id that cannot be changed is named, and does not hold up the others. A filter revives no cancelled job."""
    failed, (first, second) = jobs.fail("no"), jobs.fill(2)
    partly = jobs.run("cancel", 999, first, first)
    assert (partly.returncode, partly.stdout) == (1, b"cancelled 1 job\n")
    assert b"there is no job 999" in partly.stderr
    assert f"job {second} cannot be retried: its state is queued" in jobs.run("retry", second).stderr.decode()
    assert jobs.records("cancel", "--queue", "default") == [{"cancelled": 0}]
    assert jobs.records("retry", "--queue", "mail") == [{"retried": 0}]
    assert jobs.records("retry", "--all") == [{"retried": 1}]
    assert jobs.ids("--state", "queued") == [failed, second]
    assert jobs.text("retry", "--state", "cancelled") == "retried 1 job\n"
    assert jobs.text("cancel", "--task", "shop.echo") == "cancelled 2 jobs\n"
    assert jobs.text("retry", second) == "retried 1 job\n"
    assert jobs.ids("--state", "cancelled") == [first]
    jobs.fail("no")
    assert jobs.text("cancel", "--state", "failed") == "cancelled 2 jobs\n"


def test_a_job_that_leaves_the_selected_state_is_left_alone(jobs, monkeypatch):
    """Someone cancels a failed job after it was listed, so it must not run again."""
    failed, retry = jobs.fail("no"), Job.retry

    async def retry_late(job, **options):
        await job.cancel()
        return await retry(job, **options)

    monkeypatch.setattr(Job, "retry", retry_late)
    assert jobs.records("retry", "--all") == [{"retried": 0}]
    assert jobs.ids("--state", "cancelled") == [failed]


def test_a_job_that_fails_after_it_was_listed_is_not_cancelled(jobs, monkeypatch):
    """Only --state failed selects failed jobs, whose errors someone may still need."""
    job, cancel = jobs.client.enqueue(refuse, "no"), Job.cancel

    async def cancel_late(listed, **options):
        with BlockingWorker(jobs.client, refuse), pytest.raises(JobFailed):
            await listed.result(30)
        return await cancel(listed, **options)

    monkeypatch.setattr(Job, "cancel", cancel_late)
    assert jobs.records("cancel", "--all") == [{"cancelled": 0}]
    assert jobs.ids("--state", "failed") == [job.id]


@pytest.mark.parametrize(("selection", "count"), [("--all", 1), ("--state=delayed", 0)])
def test_a_job_that_moves_to_another_selected_state_is_cancelled(jobs, monkeypatch, selection, count):
    """It was listed as delayed, and is queued by the time of the change."""
    job, real = jobs.client.enqueue(echo.options(delay=3600), 1), Jobs.list

    async def list_before_it_is_queued(self, **options):
        page = await real(self, **options)
        if options["limit"] > 1:
            assert (job.cancel(), job.retry()) == (True, True)
        return page

    monkeypatch.setattr(Jobs, "list", list_before_it_is_queued)
    assert jobs.records("cancel", selection) == [{"cancelled": count}]
    assert job.info().state == ("cancelled" if count else "queued")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["cancel"], "either give ids, or select jobs"),
        (["cancel", 1, "--queue", "mail"], "either give ids, or select jobs"),
        (["cancel", "--all", "--queue", ""], "'' is not a name"),
        (["retry", "--state", "queued"], "--state has to be failed or cancelled"),
        (["list", "--state", "done"], "'done' is not one of"),
        (["show", 1 << 63], "is not the id of a job"),
    ],
)
def test_a_wrong_selection_is_refused(words, text):
    """That happens before any call."""
    ran = invoke("job", *words, "--cluster", "no address")
    assert (ran.returncode, text in ran.stderr.decode()) == (2, True), ran.stderr


def test_many_jobs_are_handled_page_by_page(jobs, monkeypatch):
    """No call returns more than a page, and jobs that arrive during `cancel` stay."""
    ids, late, sizes, real = jobs.fill(35), [], [], Jobs.list

    async def list_while_jobs_arrive(self, **options):
        page = await real(self, **options)
        sizes.append(len(page))
        if options.get("queue"):
            late.extend([await self._enqueue(echo, (0,), {}) for _ in range(10)])
        return page

    monkeypatch.setattr(job_command, "MAX_LISTED_JOBS", 10)
    monkeypatch.setattr(Jobs, "list", list_while_jobs_arrive)
    assert jobs.ids() == ids
    assert jobs.ids("--limit", 21) == ids[:21]
    assert len(jobs.text("list").splitlines()) == 1 + 35
    assert jobs.text("cancel", "--queue", "mail") == "cancelled 35 jobs\n"
    assert jobs.ids("--state", "queued") == late != []
    assert jobs.text("retry", *ids) == "retried 35 jobs\n"
    assert max(sizes) == 10


def test_an_error_halfway_says_what_was_done(jobs, monkeypatch):
    """The exit status is that of the error."""
    ids, real = jobs.fill(3), Job.cancel

    async def cancel(self, **options):
        if self.id == ids[2]:
            raise NoLeader("no leader")
        return await real(self, **options)

    monkeypatch.setattr(Job, "cancel", cancel)
    assert "no leader" in one_line(jobs.run("cancel", ids[2]))
    ran = jobs.run("cancel", "--all")
    assert (ran.returncode, ran.stdout) == (3, b"cancelled 2 jobs\n")


def test_text_of_jobs_stays_text(jobs):
    """A terminal gets no control character, a row stays one line, and JSON keeps the value."""
    failed = jobs.fail(HOSTILE)
    for words in (["list"], ["list", "--json"], ["show", failed], ["show", failed, "--json"]):
        shown = on_terminal("job", *words, *jobs.options)
        assert "[red]" in shown
        assert shown.replace("\n", "").isprintable(), words
    assert len(jobs.text("list").splitlines()) == 2
    assert jobs.records("show", failed)[0]["arguments"] == {"text": HOSTILE}


def test_workers_are_listed_page_by_page(octopii_cluster, monkeypatch):
    """A queue selects among them."""
    commands = Commands(octopii_cluster(None, nodes=1))
    monkeypatch.setattr("octopii.jobs.queries.MAX_LISTED_WORKERS", 1)
    assert commands.text("workers").startswith("there are no workers")
    with BlockingWorker(commands.client, echo, refuse), BlockingWorker(commands.client, refuse):
        wait_until(lambda: sum(queue.workers for queue in commands.client.jobs.status().queues) == 3)
        assert sorted(each["queues"] for each in commands.records("workers")) == [["default"], ["default", "mail"]]
        heading, row = commands.text("workers", "--queue", "mail").splitlines()
    assert (heading.split(), row.split()[1:]) == (
        ["worker", "tasks", "running", "queues"],
        ["2", "0", "default,", "mail"],
    )
