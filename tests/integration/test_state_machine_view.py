"""The view of the state machine in a browser."""

import contextlib
import json
import re

import pytest
from starlette.applications import Starlette

import octopii.http
from octopii import BlockingClient, CommandError, OctopiiError, command
from octopii.sql import SqliteStateMachine
from tests.http.asgi_servers import mounted, serving
from tests.integration.chromium import PHONE, browser, page, sync_api  # noqa: F401  (fixtures)
from tests.support.auction import Auction, Lot, house

# ruff: noqa: F811  (the tests take an imported fixture)

pytestmark = pytest.mark.integration

expect = sync_api.expect
expect.set_options(timeout=20_000)

MARKUP = '<img src=x onerror=alert(1)></pre>", {[\\' + "x" * 90


@pytest.fixture
def show(octopii_cluster, page):
    """Starts a node, opens the view below a mount, and returns the node."""
    with contextlib.ExitStack() as stack:

        def start(state_machine):
            node = octopii_cluster(state_machine, nodes=1).nodes[1]
            page.goto(stack.enter_context(mounted(node)))
            page.get_by_role("link", name="State machine").click()
            expect(page.locator(".part").first).to_be_visible()
            return node

        yield start


def run_query(page, name, **arguments):
    """Fill in the form and send it. Return the element of the result."""
    page.locator("#query select").select_option(label=name)
    for parameter, text in arguments.items():
        page.get_by_role("textbox", name=parameter).fill(text)
    page.get_by_role("button", name="Run").click()
    return page.locator("#query pre")


def cells(page, method):
    """Return the figures of a method."""
    return page.locator(f'tr[data-key="{method}"] td')


def test_view_follows_fields_and_methods(show, page):
    """It names the class, and refreshes its numbers."""
    node = show(Auction)
    node.call(Auction.add_many, [Lot("vase", 1)] * 1200)
    for _ in range(3):
        with contextlib.suppress(CommandError):
            node.call(Auction.bid, 1, "ann", 5)
    expect(page.locator("#view h1")).to_have_text("Auction")
    expect(page.locator("#view dd")).to_have_text(["1,200 items", "1 item", "1 item", "\N{EN DASH}"])
    expect(cells(page, "bid").nth(2)).to_have_text("3")
    expect(cells(page, "bid").nth(3)).to_have_text("2")


def test_only_failures_that_are_no_rejections_ask_for_attention(show, page):
    """A bid that is too low is the class's own decision, but the `KeyError` for an unknown lot is a bug."""
    node = show(Auction)
    node.call(Auction.add, 1, "vase")
    for number in (1, 1, 9):
        with pytest.raises(OctopiiError):
            node.call(Auction.bid, number, "ann", 0)
    row = page.locator('tr[data-key="bid"]')
    expect(row.locator('[data-heading="Rejections"]')).to_have_text("2")
    expect(row.locator('[data-heading="Other failures"]')).to_have_text("1")
    expect(row.locator(".attention")).to_have_text(["1"])


def test_rates_cover_the_last_minute_of_one_process(show, page):
    """Neither what came before nor a restart shows as a rate."""
    show(Auction)
    report = {"node": 1, "parts": [{"prefix": "", "class_name": "Auction", "kind": "typed", "fields": {}}]}
    page.route(
        "**/v1/state-machine", lambda route: route.fulfill(json=report) if "methods" in report else route.abort()
    )
    unknown = ["\N{EN DASH}"] * 2
    for now, calls, expected in (
        (0, 500, unknown),
        (10, 600, ["10", "20 %"]),
        (70, 720, ["2.0", "4.0 %"]),
        (80, 5, unknown),
    ):
        method = {
            "name": "bid",
            "kind": "command",
            "calls": calls,
            "failures": 0,
            "rejections": 0,
            "seconds": calls / 50,
        }
        report |= {"monotonic_seconds": now, "methods": [method]}
        expect(cells(page, "bid")).to_have_text([*expected, str(calls), "0", "0", "20 ms"])


def test_large_integers_keep_their_digits(show, page):
    """They do so in arguments and in results."""
    show(Auction).call(Auction.add, 2**63 - 1, "vase")
    expect(run_query(page, "lot", number=str(2**63 - 1))).to_contain_text("vase")
    expect(run_query(page, "search", title="vase")).to_contain_text(str(2**63 - 1))


def test_string_argument_needs_no_quotes(show, page):
    """It stays a string even if it looks like a number."""
    show(Auction).call(Auction.add, 7, "1984")
    expect(run_query(page, "search", title="1984")).to_have_text("[ 7 ]")


def test_text_of_users_stays_text(show, page):
    """Markup in a result or an error is shown as it is, and fits a phone."""
    page.set_viewport_size(PHONE)
    show(Auction).call(Auction.add, 1, MARKUP)
    assert json.loads(run_query(page, "lot", number="1").text_content()) == {"title": MARKUP, "price": 0}
    run_query(page, "search", title=f"{MARKUP}?")
    expect(page.locator("#query .warning")).to_contain_text(f"no lot is called {MARKUP}?")
    assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"]


def test_huge_result_is_cut_short(show, page):
    """The view says so."""
    show(Auction).call(Auction.add, 1, "x " * 100_000)
    assert len(run_query(page, "lot", number="1").text_content()) == 100_000
    expect(page.locator("#query")).to_contain_text("Only the first 100,000 characters")


def test_form_outlasts_refreshes(show, page):
    """It keeps the focus. Its input and its result even outlast a refresh that fails."""
    node = show(Auction)
    node.call(Auction.add, 1, "vase")
    result = run_query(page, "search", title="vase")
    title = page.get_by_role("textbox", name="title")
    title.fill("clo")
    node.call(Auction.add, 2, "clock")
    expect(page.locator("#view dd").first).to_have_text("2 items")
    expect(title).to_be_focused()

    page.route("**/v1/state-machine", lambda route: route.abort())
    expect(page.locator("#view")).to_contain_text("cannot be reached")
    page.unroute("**/v1/state-machine")
    expect(title).to_have_value("clo")
    expect(result).to_have_text("[ 1 ]")


def test_composite_has_a_section_for_each_part(show, page):
    """Each has its own methods."""
    show(house)
    titles = ["art: Auction", "wine: Auction", "kv: KvStateMachine", "db: SqliteStateMachine"]
    expect(page.locator(".part h2")).to_have_text(titles)
    expect(page.locator(".part").nth(1).locator("tbody th")).to_have_text(["add", "add_many", "bid", "lot", "search"])


def test_custom_state_machine_is_queried_with_text(show, page):
    """Its result has no quotes."""
    show(None).propose(b"SET color blue")
    expect(run_query(page, "query", text="GET color")).to_have_text("blue")


def test_database_has_no_form(show, page):
    """The view names the command for SQL."""
    show(SqliteStateMachine)
    expect(page.locator("#view")).to_contain_text("octopii sql")
    expect(page.locator("#query")).to_be_hidden()


def test_halted_node_says_why_its_numbers_stand_still(show, page):
    """It still shows them."""

    class Halting(Auction):
        @command
        def halt(self) -> None:
            raise MemoryError

    with pytest.raises(OctopiiError):
        show(Halting).call(Halting.halt.options(timeout=2))
    expect(page.locator("#view .warning")).to_contain_text("Node 1 has halted.")
    expect(page.locator("#view dd").first).to_have_text("0 items")


def test_standby_refers_to_an_active_node(show, page):
    """Its own numbers do not grow."""
    status = show(Auction).status
    status["deploy"]["state"] = "standby"
    page.route("**/v1/status", lambda route: route.fulfill(json=status))
    expect(page.locator("#view .warning")).to_contain_text("Node 1 is a standby.")


def test_view_shows_nothing_to_those_who_may_not_query(octopii_cluster, page):
    """It has neither figures nor a form."""
    program = Starlette()
    octopii.http.mount(program, "/in", octopii_cluster(Auction, nodes=1).nodes[1])
    with serving(program) as url:
        page.goto(f"{url}in/#/state")
        expect(page.locator("#view .denied")).to_contain_text("Calls are off")
        expect(page.locator(".part, #query")).to_have_count(0)


def test_a_follower_says_where_queries_are_counted(octopii_cluster, page):
    """The page that it names has them."""
    cluster = octopii_cluster(Auction)
    leader = cluster.leader
    follower = next(node for node in cluster.nodes.values() if node.id != leader.id)
    with BlockingClient(follower.address) as client:
        for _ in range(20):
            with pytest.raises(CommandError):
                client.call(Auction.search, "vase")
    with mounted(follower) as first, mounted(leader) as second:
        page.goto(f"{first}#/state")
        expect(page.locator("#view")).to_contain_text(f"the page of node {leader.id} has them")
        page.goto(f"{second}#/state")
        expect(cells(page, "search").nth(2)).to_have_text(re.compile("^[12].$"))
        expect(page.locator("#view")).not_to_contain_text("the page of node")
