"""The status page in a browser, with a cluster of processes."""

import contextlib
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from octopii import BlockingClient, BlockingWorker, JobFailed, sql, task
from octopii.cli.status import format_size
from octopii.http import HttpServer
from tests.integration.chromium import LAPTOP, PHONE, browser, sync_api
from tests.integration.till import SqlTill, Till
from tests.integration.tills import open_tills
from tests.support.processes import Server, Servers, running_cluster
from tests.support.waiting import wait_long

__all__ = ["browser"]  # a fixture

pytestmark = pytest.mark.integration


KILL_SECONDS = 2.0
"""Within this time, the page shows that the leader was killed."""

MEBIBYTES = "WITH RECURSIVE each(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM each WHERE n < 24)"


def send_signal(server: Server, number: int) -> None:
    """Send a signal to a node."""
    assert server.process is not None
    server.process.send_signal(number)


def leader_of(cluster: Servers) -> int:
    """Return the id of the leader."""
    with BlockingClient(cluster.cluster) as client:
        return int(client.node_status()["leader"])


def test_the_page_shows_what_happens(browser: Any, tmp_path: Path) -> None:
    """It shows the lag of a stopped follower, and a leader that was killed with `kill -9` within two seconds.

    It never asks another server for anything, and the browser has no reason to complain.
    """
    with running_cluster(tmp_path, has_http=True) as cluster:
        leader = leader_of(cluster)
        watched, stopped = [node_id for node_id in cluster.urls if node_id != leader]
        page = browser.new_page()
        asked: list[str] = []
        complaints: list[str] = []
        page.on("request", lambda request: asked.append(request.url))
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.goto(cluster.urls[watched])
        expect = sync_api.expect
        headline = page.locator("h1")
        expect(headline).to_have_text("All 3 nodes are in sync", timeout=20_000)
        expect(page.locator(f"[data-node='{leader}'] .role")).to_have_text("Leader")

        send_signal(cluster.servers[stopped], signal.SIGSTOP)
        with BlockingClient(cluster.cluster) as client:
            for _ in range(25):
                client.propose(b"SET a b")
        lag = page.locator(f"[data-node='{stopped}'] .lag")
        expect(lag).to_have_text(re.compile(r"^\d+ entries behind$"), timeout=10_000)
        send_signal(cluster.servers[stopped], signal.SIGCONT)
        expect(headline).to_have_text("All 3 nodes are in sync", timeout=20_000)

        leader = leader_of(cluster)
        if leader == watched:
            page.goto(cluster.urls[stopped])
            expect(headline).to_have_text("All 3 nodes are in sync", timeout=20_000)
        cluster.servers[leader].end(signal.SIGKILL)
        killed = page.locator(f"[data-node='{leader}'].away")
        expect(killed).to_be_visible(timeout=KILL_SECONDS * 1000)
        expect(page.locator(".role", has_text="Leader")).to_be_visible(timeout=20_000)
        expect(headline).to_have_text(f"Node {leader} does not respond")
        assert complaints == []
        assert {url.split("/")[2] for url in asked} <= {url.removeprefix("http://") for url in cluster.urls.values()}


def test_charts_have_a_true_time_scale_and_a_legend(browser: Any, tmp_path: Path) -> None:
    """After half a minute without samples, as in a hidden tab, the earlier ones stand in the middle."""
    with running_cluster(tmp_path, has_http=True) as cluster:
        page, expect = browser.new_page(), sync_api.expect
        page.clock.set_fixed_time(1000)
        page.goto(cluster.urls[1])
        expect(page.locator("#rate .line")).to_have_attribute("d", re.compile(r"^M60\.00,"), timeout=20_000)
        page.clock.set_fixed_time(1030)
        expect(page.locator("#rate .line")).to_have_attribute("d", re.compile(r"^M30\.00,.*L60\.00,"), timeout=20_000)
        expect(page.locator("#rate .axis span")).to_have_text(["60 s ago", "30 s", "now"])
        expect(page.locator("#latency .legend span")).to_have_text(["median", "99th percentile"])


def test_a_halt_has_the_difference_as_its_title_and_a_line_for_each_remedy(browser: Any, tmp_path: Path) -> None:
    """HTML would join the lines."""
    with open_tills(tmp_path) as tills:
        tills.change_followers()
        tills.call(Till.sell)
        page = browser.new_page()
        page.goto(f"http://{tills.http[2]}/")
        halt = page.locator(".warning.bad")
        assert re.fullmatch(r"Node 2 differs .*'sales'.*\(commands: sell\)\.", halt.locator("b").inner_text())
        assert re.findall(r"^\((\d)\) ", halt.inner_text(), re.MULTILINE) == ["1", "2", "3", "4"]
        page.screenshot(path=tmp_path / "halt.png", full_page=True)


def test_a_warning_has_its_remedy_also_on_a_phone(browser: Any, tmp_path: Path) -> None:
    """A full disk is shown with what to do. The page fits a narrow screen, and is dark where the system is."""
    (tmp_path / "low.toml").write_text(f"disk_low_water_bytes = {1 << 50}")
    server = Server(
        ["--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--config", tmp_path / "low.toml", "--initial-leader"],
        tmp_path / "log",
        cwd=tmp_path,
    )
    try:
        url = server.start().strip().rpartition(" ")[2]
        page = browser.new_page(viewport=PHONE, color_scheme="dark")
        page.goto(url)
        warning = page.locator(".warning", has_text="Free some disk space")
        sync_api.expect(warning.first).to_be_visible(timeout=10_000)
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
        red, green, blue = map(
            int, re.findall(r"\d+", page.evaluate("getComputedStyle(document.body).backgroundColor"))
        )
        assert max(red, green, blue) < 50
        page.screenshot(path=tmp_path / "phone.png", full_page=True)
    finally:
        server.close()


def refuse() -> None:
    """Fail."""
    raise ValueError


def test_the_page_shows_queues_and_schedules(browser: Any, tmp_path: Path) -> None:
    """Names stay text, long ones fit a phone, a task without a worker is named, and all stays without a quorum."""
    markup = "<img src=x onerror=alert(1)>" + "x" * 80
    stranded = task(name=markup, queue=markup)(refuse)
    mail = task(name="shop.send_receipt", queue="mail")(refuse)
    nightly = task(name="shop.yearly_report", cron="0 2 1 1 *", timezone="Europe/Berlin")(refuse)
    with running_cluster(tmp_path, has_http=True) as cluster, BlockingClient(cluster.cluster) as client:
        page, expect = browser.new_page(timezone_id="UTC"), sync_api.expect
        complaints: list[str] = []
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.goto(cluster.urls[1])
        expect(page.locator("h1")).to_have_text("All 3 nodes are in sync", timeout=20_000)
        expect(page.locator("#queues")).to_be_hidden()
        for _ in range(3):
            client.enqueue(stranded)
        client.enqueue(mail.options(delay=3600))
        mail_row, schedule = page.locator("#queues tr", has_text="mail"), page.locator("#schedules tbody tr")
        with BlockingWorker(client, mail, nightly):
            with pytest.raises(JobFailed):
                client.enqueue(mail).result(30)
            expect(mail_row.locator("td")).to_have_text(["0", "\N{EN DASH}", "1", "0", "0", "1", "1"], timeout=20_000)
            expect(schedule).to_contain_text(re.compile(r"\(Europe/Berlin\)in \d+ .*Jan 1.*01:00 UTC"), timeout=20_000)
            page.screenshot(path=tmp_path / "jobs.png", full_page=True)
        expect(schedule).to_contain_text("No worker", timeout=20_000)
        expect(page.locator(".warning", has_text=f"no worker has {markup}")).to_be_visible()
        assert (page.locator("main img").count(), complaints) == (0, [])

        for node_id in (2, 3):
            cluster.servers[node_id].end(signal.SIGKILL)
        page.set_viewport_size(PHONE)
        page.emulate_media(color_scheme="dark")
        expect(page.locator("h1")).to_have_text("No majority", timeout=20_000)
        page.reload()
        cells = page.locator("#queues tr", has_text=markup).locator("td")
        expect(cells).to_have_text(["3", re.compile(r"^\d+ s$"), "0", "0", "0", "0", "0"], timeout=20_000)
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
        page.screenshot(path=tmp_path / "jobs-phone.png", full_page=True)
        page.route("**/v1/jobs/status", lambda route: route.fulfill(status=503, json={"detail": "it hangs"}))
        expect(page.locator("#queues")).to_contain_text("Node 1 does not report its jobs", timeout=20_000)


def test_the_page_of_another_node_names_a_sick_or_halted_member(browser: Any, tmp_path: Path) -> None:
    """Its log is complete, but it is not in sync."""
    with running_cluster(tmp_path, has_http=True) as cluster:
        page = browser.new_page()
        status = page.request.get(f"{cluster.urls[1]}/v1/status").json()
        page.route("**/v1/status", lambda route: route.fulfill(json=status))
        page.goto(cluster.urls[1])
        for change, headline in (
            ({"fitness": "sick", "waits_for": "state_machine"}, "Node 2 is sick"),
            ({"halted_at": 7}, "Node 2 has halted"),
        ):
            status["members"]["2"] |= change
            sync_api.expect(page.locator("h1")).to_have_text(headline, timeout=20_000)
            sync_api.expect(page.locator("[data-node='2'] .lag")).to_have_text(headline.split()[-1])
            sync_api.expect(page.locator("[data-node='2']")).to_contain_text("waits for its state machine")


@pytest.mark.parametrize(
    ("used", "limit", "expected"),
    [
        (370_000_000, 2_000_000_000, "353 MiB of 1.9 GiB"),
        (370_000_000, None, "353 MiB"),
        (None, 2_000_000_000, "unknown"),
    ],
)
def test_the_overview_shows_the_memory_and_its_limit(browser: Any, octopii_cluster, used, limit, expected) -> None:
    """A node measures its memory only on Linux, and may know no limit."""

    def with_memory(route: Any) -> None:
        status = route.fetch().json()
        status["memory"]["used"] = used
        status["limits"] = {"memory": {"used": used or 0, "max": limit}} if limit else {}
        route.fulfill(json=status)

    with HttpServer(octopii_cluster(Till, nodes=1).leader) as server, browser.new_page() as page:
        page.route("**/v1/status", with_memory)
        page.goto(server.url)
        sync_api.expect(page.locator('#details [data-key="Memory"] dd')).to_have_text(expected, timeout=20_000)
        page.unroute_all(behavior="ignoreErrors")


def test_memory_and_disk_are_on_the_first_screen(browser: Any, octopii_cluster) -> None:
    """They are there with five members too."""
    with HttpServer(octopii_cluster(Till, nodes=5).leader) as server, browser.new_page(viewport=LAPTOP) as page:
        page.goto(server.url)
        sync_api.expect(page.locator(".member")).to_have_count(5, timeout=20_000)
        for name in ("Memory", "Disk used", "Disk free"):
            sync_api.expect(page.locator(f'#details [data-key="{name}"] dd')).to_be_in_viewport(ratio=1)


def test_the_disk_in_use_includes_the_tables(browser: Any, octopii_cluster) -> None:
    """The log has only the short statement that has filled them."""
    cluster = octopii_cluster(SqlTill, nodes=1)
    with HttpServer(cluster.leader) as server, browser.new_page() as page:
        page.goto(server.url)
        used = page.locator('#details [data-key="Disk used"] dd')
        sync_api.expect(used).to_contain_text("iB", timeout=20_000)
        before = cluster.leader.status["disk"]["used"]
        with contextlib.closing(sql.connect(cluster.leader.address, autocommit=True)) as connection:
            connection.executescript(f"CREATE TABLE receipts AS {MEBIBYTES} SELECT zeroblob(1 << 20) FROM each")
        wait_long(lambda: cluster.leader.status["disk"]["used"] > before + (20 << 20))
        wait_long(lambda: used.text_content() == format_size(cluster.leader.status["disk"]["used"]))
