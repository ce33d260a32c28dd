"""The `py` blocks of each page in `IN_ONE_PROCESS` run in their order, as if typed into one interpreter."""

import asyncio
import contextlib
import re
import sqlite3
import sys
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest

from octopii import BlockingWorker, Client, Retry
from octopii.testing import ManualClock
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke
from tests.manual.documents import IN_ONE_PROCESS, blocks
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The node that all pages share."""
    with LocalCluster(nodes=1, directory=tmp_path_factory.mktemp("node")) as cluster:
        yield cluster


@pytest.fixture
def type_page(cluster, capsys):
    """A function that runs the blocks of a page, and returns their names. A comment after `print` is its output."""
    with contextlib.ExitStack() as stack:

        def run(page, *, leave_out=(), **names):
            names["__name__"] = "page"
            for text in blocks(page, "py"):
                if not any(words in text for words in leave_out):
                    exec(text.replace("127.0.0.1:5001", cluster.addresses[1]), names)
                    if "\nclient = BlockingClient(" in text:
                        stack.enter_context(names["client"])
                    printed = capsys.readouterr().out.splitlines()
                    assert set(re.findall(r"print\(.*\)  # (.*)", text)) <= set(printed), text
            return names

        yield run


def module_of(page, name, words):
    """Return the only program of a page that contains these words, as a module."""
    module = ModuleType(name)
    (text,) = [text for text in blocks(page, "python") if words in text]
    exec(text, vars(module))
    return module


def assert_shows(cluster, page, *command):
    """A command prints the lines of the page's sample output, apart from numbers and the name of the host."""

    def words(text):
        return [re.sub(r"\S+:\d+ |\d+", " ", line + " ").split() for line in text.splitlines() if line]

    ran = invoke(*command, "--cluster", cluster.addresses[1])
    printed = words(ran.stdout.decode())
    assert [line for line in words(blocks(page, "text")[0]) if line not in printed] == [], ran


def test_every_page_has_a_test():
    """A page in the list is run by a test of this file."""
    source = Path(__file__).read_text(encoding="utf-8")
    assert set(IN_ONE_PROCESS) <= set(re.findall(r'type_page\(\s*"(.+?)"', source))


def test_the_page_on_jobs(cluster, type_page, monkeypatch):
    """The first worker has only `mailer.py`. Further ones run the page's other tasks, and its schedules."""
    monkeypatch.setitem(sys.modules, "mailer", mailer := module_of("docs/jobs.md", "mailer", "def send_receipt"))
    client = cluster.client
    with BlockingWorker(client, mailer):
        names = type_page("docs/jobs.md", payments=mock.Mock(), resize=mock.Mock())
        wait_until(lambda: not client.jobs.list(queue="mail", state="queued"))
        scheduled = [names[name] for name in ("take_sample", "say_good_morning", "refresh_prices")]
        with BlockingWorker(client, module_of("docs/jobs.md", "reports", "def nightly_report"), *scheduled):
            wait_until(lambda: sum(each.next_run is not None for each in client.jobs.status().schedules) == 5)
            assert_shows(cluster, "docs/jobs.md", "job", "status")
    assert [(job.key, job.state) for job in client.jobs.list(task="page.sync")] == [
        ("acme", "queued"),
        (None, "delayed"),
    ]
    with BlockingWorker(client, names["charge"], names["deliver"], names["resize_all"]):
        job = client.enqueue(names["charge"], 7)
        job.result()
        assert client.enqueue(names["deliver"], 7).result(timeout=30) == "delivered in attempt 3"
        client.enqueue(names["resize_all"], ["a", "b"]).result()
    names["payments"].charge.assert_called_once_with(7, idempotency_key=str(job.id))
    assert names["resize"].call_count == 2


def test_the_page_on_keys(type_page):
    """Its transaction has made both changes."""
    kv = type_page("docs/keys.md")["kv"]
    assert [kv.get(key).value for key in ("config/limit", "config/old-limit")] == [b"20", b"10"]


def test_the_page_on_workers(type_page, monkeypatch):
    """The hook turns the error of an API into a postponement. Sentry and the lifespan have tests of their own."""
    monkeypatch.setattr("logging.basicConfig", configure := mock.Mock())
    names = type_page(
        "docs/workers.md",
        leave_out=("sentry_sdk", "lifespan"),
        around_job=lambda hook: hook,  # a real hook would stay for all later tests
        RateLimitError=BlockingIOError,
    )
    next(hook := names["wait_for_the_api"](None))
    with pytest.raises(Retry):
        hook.throw(BlockingIOError())
    configure.assert_called_once()


def test_the_page_on_coordination(cluster, type_page):
    """The other database gets the text and the token."""
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE report AS SELECT '' AS body, 0 AS token")
        names = type_page("docs/coordination.md", leave_out=("lifespan",), database=database)
        assert database.execute("SELECT body FROM report WHERE token > 0").fetchall() == [("all is well",)]
    with names["client"].lock("report"):
        assert_shows(cluster, "docs/coordination.md", "locks")


def test_the_elections_of_the_page_on_coordination(cluster, type_page):
    """Each of its functions runs in a term of office, and stops at the end of it."""
    scheduler, step = mock.Mock(), mock.Mock()
    others = {"AsyncIOScheduler": lambda: scheduler, "send_reminders": None, "import_next_file": step}
    names = type_page("docs/coordination.md", leave_out=("lifespan", "lock.token"), **others)

    async def lead(run, has_begun):
        job = asyncio.create_task(run)
        await asyncio.to_thread(wait_until, has_begun)
        job.cancel()
        await asyncio.wait([job])

    async def main():
        await lead(names["main"](), cluster.client.election("invoices").leader)
        async with Client(cluster.addresses[1]) as client:
            names["election"] = election = client.election("imports")
            await lead(election.run(names["start_scheduler"]), lambda: scheduler.start.called)
            await lead(election.run(names["import_files"]), lambda: step.called)

    asyncio.run(main())
    scheduler.shutdown.assert_called_once()


def test_the_page_on_status(type_page):
    """The status comes from the shared node."""
    assert type_page("docs/status.md")["status"]["id"] == 1


def test_auction_of_the_guide_closes_a_lot_at_its_date(octopii_cluster, monkeypatch):
    """The job finds the cluster by itself."""
    auction = module_of("docs/guide.md", "auction", "class Auction")
    cluster = octopii_cluster(auction.Auction, nodes=1)
    monkeypatch.setenv("OCTOPII_CLUSTER", cluster.addresses[1])
    ends = datetime.now(UTC) + timedelta(seconds=1)
    with BlockingWorker(cluster.client, auction.close_lot):
        cluster.client.call(auction.Auction.offer, "vase", ends)
        wait_until(lambda: not cluster.client.call(auction.Auction.is_open, "vase"))
        assert datetime.now(UTC) >= ends


def test_lottery_of_the_guide_stores_the_local_date():
    """March has begun in Berlin, but not in UTC."""
    lottery = module_of("docs/guide.md", "lottery", "class Lottery").Lottery()
    lottery.use_clock(clock := ManualClock())
    clock.set(datetime(2027, 2, 28, 23, 30, tzinfo=UTC).timestamp())
    lottery.draw(["ann"])
    assert lottery.winners == {date(2027, 3, 1): "ann"}


def test_observer_of_the_page_on_clients_gets_the_current_result(octopii_cluster):
    """It needs no command for that."""
    settings = module_of("docs/clients.md", "settings", "class Settings")
    cluster = octopii_cluster(settings.Settings, nodes=1)
    pool = mock.Mock(**{"resize.side_effect": InterruptedError})

    async def main():
        async with cluster.async_client() as client:
            await settings.follow(client, pool)

    with pytest.raises(InterruptedError):
        asyncio.run(main())
    pool.resize.assert_called_once_with(10)
