"""What the status page says in a browser while nodes die, return, halt or get another program."""

import re
import signal

import pytest

from tests.integration.chromium import browser, page, sync_api  # noqa: F401  (fixtures)
from tests.integration.till import SlowTill, Till
from tests.integration.tills import open_tills

# ruff: noqa: F811  (the tests take an imported fixture)

pytestmark = pytest.mark.integration

expect = sync_api.expect
expect.set_options(timeout=20_000)

IN_SYNC = "All 3 nodes are in sync"
WARNING_MILLISECONDS = 7000
"""Less than the timeout of a call, and half that of the page's requests."""


@pytest.fixture
def tills(tmp_path):
    """Three nodes, of which node 1 leads."""
    with open_tills(tmp_path, machine="till:SlowTill") as tills:
        with tills.client() as client:
            client.transfer_leader(1)
        yield tills


def visit(page, tills, node, view=""):
    page.goto(f"http://{tills.http[node]}/#/{view}")


def opacity(locator):
    """Return the opacity of an element together with those around it."""
    return locator.evaluate(
        "at => { let all = 1; for (; at; at = at.parentElement) all *= getComputedStyle(at).opacity; return all; }"
    )


def restart_with_a_backlog(tills):
    """Let node 3 return with ten seconds of commands to apply."""
    tills.stop([3], signal.SIGKILL)
    for _ in range(25):
        tills.call(SlowTill.count_cash)
    tills.start([3], 100)


def test_every_page_names_a_node_that_is_catching_up(tills, browser):
    """Its log is complete long before it has applied it. A view of its own page says so too."""
    with browser.new_context() as context:
        pages = [context.new_page() for _ in range(3)]
        for each, node, view in zip(pages, (1, 2, 3), ("", "", "locks"), strict=True):
            visit(each, tills, node, view)
        restart_with_a_backlog(tills)
        for each in pages:
            expect(each.get_by_role("heading", name="Node 3 is catching up")).to_be_visible()
        expect(pages[0].locator("#headline")).to_have_text(IN_SYNC)
        assert tills.status(3)["not_ready"] == []


def test_the_backlog_counts_down(tills, page):
    """The state machine gets all those entries at once, and a figure that stood still would look like a hang."""
    visit(page, tills, 1)
    restart_with_a_backlog(tills)
    for entries in (r"[3-9]\d", r"[12]\d"):
        expect(page.locator("[data-node='3']")).to_contain_text(re.compile(f" {entries} entries to apply"))


@pytest.mark.parametrize(
    ("change", "headline"),
    [
        ({"readiness": None, "applied_index": 0}, "Node 2 is behind"),
        ({"readiness": "silent"}, "Node 2 is silent"),
        ({"readiness": "not_ready"}, "Node 2 is not ready"),
    ],
)
def test_a_complete_log_does_not_make_a_member_in_sync(tills, page, change, headline):
    """The first is a member of 1.8, which only says what it has applied."""
    status = tills.status(1)
    status["members"]["2"] |= change | {"lag": 0}
    page.route("**/v1/status", lambda route: route.fulfill(json=status))
    visit(page, tills, 1)
    expect(page.locator("#headline")).to_have_text(headline)
    expect(page.locator("[data-node='2'] .lag")).not_to_have_text("in sync")


def test_durations_begin_again_with_the_process(tills, page):
    """When the page sees the new process, that has applied more commands than the old one, but has timed fewer."""

    def sell(node, times):
        with tills.client(node) as client:
            for _ in range(times):
                client.call(Till.sell)

    sell(3, 20)
    visit(page, tills, 3)
    expect(page.locator("#headline")).to_have_text(IN_SYNC)
    page.route("**/v1/status", lambda route: route.abort())
    tills.stop([3], signal.SIGKILL)
    sell(1, 30)
    tills.serve([3], 100)
    expect(page.locator("#headline")).to_have_text("Node 3 does not respond")
    page.unroute_all()
    expect(page.locator("#headline")).to_have_text(IN_SYNC)
    assert "within" not in page.locator("#latency .note").text_content()  # it has timed nothing so far
    sell(3, 1)
    expect(page.locator("#latency .note")).to_have_text(re.compile(r"^99 % within [\d.]+ m?s$"), timeout=3000)


def test_the_death_of_the_own_node_is_prominent(tills, page):
    """Only the old data fades, and no dot claims that a node is well."""
    visit(page, tills, 2)
    expect(page.locator("#headline")).to_have_text(IN_SYNC)
    dots = page.locator(".dot")
    green = dots.first.evaluate("dot => getComputedStyle(dot).backgroundColor")
    tills.stop([2], signal.SIGKILL)
    expect(page.locator("#headline")).to_have_text("Node 2 does not respond")
    expect(page.locator("#overview")).to_have_css("opacity", "0.45")
    assert opacity(page.locator("#headline")) == 1
    expect(page.locator("[data-node='2'] .role")).to_have_text("No response")
    for dot in dots.all():
        expect(dot).not_to_have_css("background-color", green)
    tills.start([2], 100)
    expect(page.locator("#headline")).to_have_text(IN_SYNC)
    expect(dots.nth(1)).to_have_css("background-color", green)


@pytest.mark.parametrize(
    ("stopped", "warning"), [([2], "Node 2 does not respond"), ([1, 3], "The node has not answered yet.")]
)
def test_old_holders_of_locks_do_not_look_current(tills, page, stopped, warning):
    """The page's own node is stopped, or the rest of its majority."""
    with tills.client() as client, client.lock("nightly", ttl=120):
        visit(page, tills, 2, "locks")
        expect(page.locator("#view tbody th")).to_contain_text("nightly")
        expect(page.locator("#headline")).to_be_hidden()
        try:
            for node in stopped:
                tills.servers[node].process.send_signal(signal.SIGSTOP)
            expect(page.get_by_text(warning)).to_be_in_viewport(timeout=WARNING_MILLISECONDS)
            expect(page.locator("#view")).to_have_css("opacity", "0.45")
            assert opacity(page.get_by_text(warning)) == 1
        finally:
            for node in stopped:
                tills.servers[node].process.send_signal(signal.SIGCONT)
        expect(page.get_by_text(warning)).to_be_hidden()
        expect(page.locator("#view")).to_have_css("opacity", "1")


def test_a_lost_majority_is_a_warning_in_every_view(tills, page):
    visit(page, tills, 2, "state")
    expect(page.locator(".part")).to_be_visible()
    tills.stop([1, 3], signal.SIGKILL)
    expect(page.get_by_role("heading", name="No majority")).to_be_in_viewport()


def test_every_page_names_the_halted_nodes(tills, page):
    tills.change_followers()
    tills.call(Till.sell)
    for node in (1, 2):
        visit(page, tills, node)
        expect(page.locator("#headline")).to_have_text("Nodes 2 and 3 have halted")
        expect(page.locator(".lag")).to_have_text(["in sync", "halted", "halted"])


def test_a_deploy_is_shown_from_its_first_node_to_its_last(tills, page):
    visit(page, tills, 1)
    headline, summary = page.locator("#headline"), page.locator("#summary")
    tills.serve([3], 100, "--program", "next")
    expect(headline).to_have_text("A deploy is in progress")
    expect(summary).to_contain_text("runs on 2 of 3 nodes. All nodes are ready")
    expect(page.locator("[data-node='3'] .role")).to_have_text("Standby")
    tills.stop([2])
    expect(summary).to_contain_text("Node 2 is not ready. Do not restart another node yet.")
    tills.serve([2], 100, "--program", "next")
    expect(summary).to_contain_text("The active program next runs on 2 of 3 nodes.")
    tills.serve([1], 100, "--program", "next")
    expect(headline).to_have_text(IN_SYNC)


def test_a_switch_without_the_active_program_is_said_to_wait(tills, page):
    """The last node with that program has died while commands were held."""
    status = tills.status(1)
    status["deploy"] |= {"state": "preparing", "held_for": "next"}
    for member in status["members"].values():
        member["program"] = "next"
    status["members"]["3"] |= {"connected": False, "program": None}
    page.route("**/v1/status", lambda route: route.fulfill(json=status))
    visit(page, tills, 1)
    expect(page.locator("#headline")).to_have_text("The deploy waits")
