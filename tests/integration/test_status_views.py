"""The views of jobs, workers, locks and keys in a browser, and the actions on them."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import pytest
from starlette.applications import Starlette

import octopii.http
from octopii import BlockingClient, BlockingWorker, JobFailed, task
from octopii.http import HttpServer
from octopii.jobs import queries
from tests.http.asgi_servers import mounted, serving
from tests.integration.chromium import PHONE, browser, page, sync_api  # noqa: F401  (fixtures)

# ruff: noqa: F811  (the tests take an imported fixture)

pytestmark = pytest.mark.integration

expect = sync_api.expect
expect.set_options(timeout=20_000)

NAME = "-<img src=x onerror=alert(1)>'\"$(echo a)`b`&c=#%2F\\ " + "x" * 90
TEXT = f"{NAME}</pre><script>alert(2)</script>\u202e\x1b[31m\nsecond line"
SHOWN = TEXT.replace("\u202e", "\\u202e").replace("\x1b", "\\u001b")
ONE_LINE = SHOWN.replace("\n", "\\n")


def fail(text: str = "", number: int = 0) -> None:
    """Fail with a text."""
    raise ValueError(text)


hostile = task(name=NAME, queue=NAME)(fail)
mail = task(name="shop.send_receipt", queue="mail")(fail)
other = task(name="shop.resize", queue="images")(fail)


@pytest.fixture
def node(octopii_cluster):
    """A single node."""
    return octopii_cluster(None, nodes=1).nodes[1]


def address(node):
    """Return the address of the only node."""
    return node.status["members"]["1"]["address"]


def button(page, name):
    """Return the button with exactly this name."""
    return page.get_by_role("button", name=name, exact=True)


def refresh(page):
    """Let the view refresh, without waiting for its time."""
    page.clock.fast_forward(2000)


def test_a_failed_job_is_found_and_retried_and_text_stays_text(node, page):
    """The way leads from the count to the traceback, below a mount. Every view has a URL, and fits a phone."""
    node.kv.put(TEXT, TEXT)
    node.kv.put("..", b"\xff")

    def check_view():
        assert page.locator("main img, main script").count() == 0
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]

    page.set_viewport_size(PHONE)
    with mounted(node) as url:
        with BlockingWorker(node, hostile):
            job = node.enqueue(hostile, TEXT, 2**63 - 1)
            with pytest.raises(JobFailed):
                job.result(30)
            page.goto(url)
            page.get_by_role("link", name="1 workers of").click()
            expect(page.locator("#view tbody a")).to_have_text([NAME, NAME])
            check_view()
        page.go_back()
        page.get_by_role("link", name="1 failed jobs of").click()
        expect(page.get_by_label("Queue", exact=True).and_(page.locator("input"))).to_have_value(NAME)
        expect(page.locator("#view tbody th")).to_contain_text("ValueError: -<img")
        check_view()
        page.locator("#view tbody th a").click()
        page.reload()
        arguments, traceback = (page.locator("#view pre").nth(at) for at in range(2))
        expect(traceback).to_contain_text("</pre><script>alert(2)</script>\\u202e")
        expect(page.locator("#view .warning")).to_contain_text(NAME)
        assert json.loads(arguments.text_content()) == {"text": TEXT, "number": 2**63 - 1}
        expect(page.locator("dl.thirds")).to_contain_text(f"Attempts1Worker{job.info().worker}")
        check_view()

        button(page, f"Retry job {job.id}").press("Enter")
        expect(button(page, "Retry job")).to_be_visible()
        for key in ("Tab", "Enter"):
            page.keyboard.press(key)
        expect(page.locator("#notice")).to_have_text("Retried 1 job.")
        expect(page.locator("#view .warning")).to_contain_text("No worker has its task.")
        expect(page.locator("#view h1")).to_be_focused()

        page.get_by_role("link", name="Keys").click()
        expect(page.locator("#view tbody th")).to_have_text([ONE_LINE, ".."])
        check_view()
        for at, value in enumerate((SHOWN, "ff")):
            page.locator("#view tbody a").nth(at).click()
            assert page.locator("#view pre").text_content() == value
            check_view()
            page.go_back()
        page.get_by_label("Prefix").fill(".")
        page.keyboard.press("Enter")
        expect(page.locator("#view tbody th")).to_have_text([".."])

        with ThreadPoolExecutor() as candidates, BlockingClient(address(node)) as client:  # closing it ends them
            for _ in range(2):
                candidates.submit(client.election(NAME, value=TEXT).run, lambda: None)
            page.get_by_role("link", name="Locks").click()
            expect(page.locator("#view tbody tr > *")).to_contain_text([f"{NAME}Election", ONE_LINE, ONE_LINE])
            check_view()


def test_all_that_match_are_those_that_were_counted(node, page, monkeypatch):
    """Pages and the count find them among others. Jobs that came or changed after the question are left alone."""
    monkeypatch.setattr(queries, "MAX_SCANNED_JOBS", 300)
    jobs = node.enqueue_many(mail, [()] * 1060)
    node.enqueue_many(other, [()] * 1000)
    with HttpServer(node) as server:
        page.goto(f"{server.url}#/jobs?state=queued&queue=mail")
        rows = page.locator("#view tbody th small")
        expect(rows).to_have_text([f"Job {job.id}" for job in jobs[:-51:-1]])
        page.get_by_role("link", name="Older").click()
        expect(rows).to_have_text([f"Job {job.id}" for job in jobs[-51:-101:-1]])

        button(page, "Cancel all").click()
        expect(page.locator("#question")).to_have_text("Cancel 1,060 queued jobs?")
        page.keyboard.press("Enter")  # the harmless button has the focus
        expect(page.locator("dialog")).to_be_hidden()
        button(page, "Cancel all").click()
        expect(button(page, "Cancel 1,060 jobs")).to_be_visible()
        late = node.enqueue(mail)
        jobs[0].cancel()
        button(page, "Cancel 1,060 jobs").click()
        expect(page.locator("#notice")).to_have_text("Cancelled 1,059 jobs. 1 job was no longer queued.")
        assert [each.counts["queued"] for each in node.jobs.status().queues] == [1000, 1]
        assert late.info().state == "queued"

        for verb, is_paused in (("Pause", True), ("Resume", False)):
            page.locator("#view").get_by_role("button", name=f"{verb} queue").click()
            page.locator("dialog").get_by_role("button", name=f"{verb} queue").click()
            expect(page.locator("#notice")).to_have_text(f"{verb}d the queue mail.")
            assert late.info().is_paused == is_paused


def test_a_double_click_confirms_nothing_and_long_arguments_hide_nothing(node, page):
    """The second click may land on the button that the first one has brought up."""
    job = node.enqueue(mail, "x" * 200_000)
    with HttpServer(node) as server:
        page.goto(f"{server.url}#/job?id={job.id}")
        button(page, f"Cancel job {job.id}").click()
        assert page.evaluate("document.documentElement.scrollHeight < 3 * innerHeight")
        button(page, "Cancel job").hover()
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
        assert page.locator("#question").text_content() == f"Cancel job {job.id}?"
        button(page, "Cancel job").dblclick()
        expect(page.locator("#notice")).to_have_text("Cancelled 1 job.")


def test_a_refresh_keeps_what_the_user_does_and_errors_are_words(node, page):
    """Typed text, the focus and a selection stay. The view comes back by itself after an error."""
    first = node.enqueue(mail)
    with HttpServer(node) as server:
        page.goto(f"{server.url}#/jobs")
        rows, field = page.locator("#view tbody tr"), page.locator("input[name=task]")
        expect(rows).to_have_count(1)
        field.fill("shop.se")
        for count, focused in ((2, field), (3, button(page, f"Cancel job {first.id}"))):
            focused.focus()
            node.enqueue(mail)
            refresh(page)
            expect(rows).to_have_count(count)
            expect(focused).to_be_focused()
        expect(field).to_have_value("shop.se")
        rows.last.locator("th small").select_text()
        refresh(page)
        assert page.evaluate("String(getSelection())") == f"Job {first.id}"
        page.evaluate("getSelection().removeAllRanges()")

        page.route("**/v1/jobs?*", lambda route: route.fulfill(status=502, body="<h1>Bad Gateway</h1>"))
        refresh(page)
        expect(page.get_by_role("alert")).to_contain_text("The server answered with status 502, and not with JSON.")
        page.unroute("**/v1/jobs?*")
        refresh(page)
        expect(rows).to_have_count(3)
        for status, where, text in (
            (504, "#notice", "It timed out. Cancelled 0 jobs. More jobs may have changed, so check the list."),
            (403, "dialog", f"octopii job cancel {first.id} --cluster"),
        ):
            page.keyboard.press("Escape")
            page.route(
                "**/cancel", lambda route, _, code=status: route.fulfill(status=code, json={"detail": "it timed out"})
            )
            button(page, f"Cancel job {first.id}").click()
            button(page, "Cancel job").click()
            expect(page.locator(where)).to_contain_text(text)
        page.goto(f"{server.url}#/job?id=1")
        expect(page.get_by_role("alert")).to_contain_text("There is no job 1;")


def test_without_access_the_page_shows_commands_that_a_shell_reads_exactly(node, page):
    """Each view and each action has one. With the role `read`, only actions need theirs."""
    program = Starlette()
    octopii.http.mount(program, "/off", node)
    cluster = ["--cluster", address(node)]

    def words(where):
        script = "octopii() { printf '%s\\0' \"$@\"; }; " + page.locator(f"{where} .command").text_content()
        return subprocess.run(["bash", "-c", script], capture_output=True, check=True).stdout.decode().split("\0")[:-1]

    def visit(url, view, **parameters):
        page.goto("about:blank")
        page.goto(f"{url}#/{view}?{urlencode(parameters)}")

    with serving(program) as top, HttpServer(node) as server:
        for view, parameters, expected in (
            ("job", {"id": "17"}, ["job", "show", "17", *cluster]),
            ("workers", {"queue": NAME}, ["job", "workers", "--queue", NAME, *cluster]),
            ("locks", {}, ["locks", *cluster]),
            ("keys", {"prefix": "a b/"}, ["kv", "range", "a b/", *cluster]),
            ("key", {"name": TEXT}, ["kv", "get", *cluster, "--", TEXT]),
            (
                "jobs",
                {"state": "failed", "queue": NAME},
                ["job", "list", "--state", "failed", "--queue", NAME, *cluster],
            ),
        ):
            visit(f"{top}off/", view, **parameters)
            assert words("#view") == expected
        expect(page.locator("#view")).to_contain_text("pass calls=True")
        button(page, "Retry all").click()
        assert words("dialog") == ["job", "retry", "--state", "failed", "--queue", NAME, *cluster]

        page.route("**/v1/access", lambda route: route.fulfill(json={"role": "read"}))
        visit(server.url, "jobs", queue=NAME)
        expect(page.locator("#view .empty")).to_contain_text("There are no jobs of the queue")
        button(page, "Pause queue").click()
        assert words("dialog") == ["job", "pause", *cluster, "--", NAME]
        expect(page.locator("#confirm")).to_be_hidden()


def test_a_filter_with_half_a_name_says_that_no_task_has_it(node, page):
    """Otherwise it would look as if the task had no such jobs."""
    node.enqueue(mail)
    with HttpServer(node) as server:
        for name, text in (
            ("send_receipt", "No job has a task named send_receipt"),
            (mail.name, "There are no failed"),
        ):
            page.goto(f"{server.url}#/jobs?state=failed&task={name}")
            expect(page.locator("#view .empty")).to_contain_text(text)


def test_a_mistyped_queue_does_not_hide_that_there_are_workers(node, page):
    with HttpServer(node) as server, BlockingWorker(node, mail):
        page.goto(f"{server.url}#/workers?queue=mial")
        expect(page.locator("#view .empty")).to_have_text("No worker serves the queue \u201cmial\u201d.")
        page.get_by_role("link", name="Clear").click()
        expect(page.locator("#view tbody tr")).to_have_count(1)


def test_a_lock_is_found_by_its_name(node, page):
    with HttpServer(node) as server, node.lock("backup"), node.semaphore(NAME, limit=2), node.lock("nightly"):
        page.goto(f"{server.url}#/locks")
        expect(page.locator("#view tbody tr")).to_have_count(3)
        for name, text in ((NAME, f"{NAME}Semaphore"), ("night", "nightly"), ("nite", "begins with \u201cnite\u201d")):
            page.get_by_label("Name or prefix").fill(name)
            page.keyboard.press("Enter")
            expect(page.locator("#view tbody th, #view .empty")).to_have_count(1)
            expect(page.locator("#view .card")).to_contain_text(text)


def test_a_job_is_found_by_its_id(node, page):
    """It need not be on the first page, and a pasted id may have the page's word before it."""
    first, *_ = node.enqueue_many(mail, [()] * 60)
    with HttpServer(node) as server:
        page.goto(f"{server.url}#/jobs?state=failed")
        page.get_by_label("Job id").fill(f" Job {first.id} ")
        page.keyboard.press("Enter")
        expect(button(page, f"Cancel job {first.id}")).to_be_visible()
        expect(page.locator("#view h1")).to_have_text(f"Job {first.id}")


def test_a_list_that_times_out_does_not_claim_to_have_changed_anything(node, page):
    with HttpServer(node) as server:
        detail = "timed out; the call may have been applied"
        page.route("**/v1/locks", lambda route: route.fulfill(status=504, json={"detail": detail}))
        page.goto(f"{server.url}#/locks")
        expect(page.get_by_role("alert")).to_have_text("This cannot be shown.The node could not answer in time.")
