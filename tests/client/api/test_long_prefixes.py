"""A prefix that takes several reads is returned as it was at one revision, whatever is written in between."""

import asyncio
import itertools
import json
import random

import pytest

from octopii import Client
from octopii.client.api import prefixes
from octopii.client.api.store_calls import StoreCalls
from octopii.errors import Overloaded
from octopii.http import HttpServer
from octopii.machines import KvStateMachine
from octopii.store import store as store_module
from octopii.store.built_in import BuiltInState
from octopii.store.messages import MAX_VALUE_BYTES, GetPrefix, GetPrefixWithTtls, KeyChange, Write, decode_page, encode
from octopii.store.store import StoreLimits
from octopii.wire.requests import MAX_RESULT_BYTES
from tests.cli.processes import invoke
from tests.http.requests import request

ACCOUNTS = [f"account/{number}" for number in range(8)]


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(store_module, "MAX_PAGE_KEYS", 3)


# --- on a node --------------------------------------------------------------------------------------------------------


def transfer_after_each_read(monkeypatch):
    """Let a transaction change the first and the last account after each page that any client has read."""
    query, amounts = StoreCalls._query, itertools.count(1)

    async def query_and_transfer(self, message, *options):
        result = await query(self, message, *options)
        if isinstance(message, GetPrefix):
            amount = next(amounts)
            changes = [KeyChange(ACCOUNTS[0], b"%d" % -amount), KeyChange(ACCOUNTS[-1], b"%d" % amount)]
            await self._propose(Write(changes), None)
        return result

    monkeypatch.setattr(StoreCalls, "_query", query_and_transfer)


def values_of(items):
    return [item.value for item in items.values()]


def read_with_asyncio(node):
    async def read():
        async with Client(node.address) as client:
            return values_of(await client.kv.get_prefix("account/"))

    return asyncio.run(read())


def read_a_mirror(node):
    with node.kv.mirror("account/") as mirror:
        return [value for _, value in sorted(mirror.items())]


def read_with_http(node):
    with HttpServer(node) as server:
        return [item["value"] for item in request(server.url, "/v1/kv/account/?prefix=true").json["items"]]


def read_with_command(node, *words):
    ran = invoke("kv", *words, "account/", "--cluster", node.address)
    return [json.loads(line)["value"] for line in ran.stdout.splitlines()]


READERS = {
    "blocking": lambda node: values_of(node.kv.get_prefix("account/")),
    "stale": lambda node: values_of(node.kv.get_prefix("account/", consistency="stale")),
    "limit": lambda node: values_of(node.kv.get_prefix("account/", limit=len(ACCOUNTS))),
    "start": lambda node: values_of(node.kv.get_prefix("account/", start=ACCOUNTS[0])),
    "asyncio": read_with_asyncio,
    "mirror": read_a_mirror,
    "http": read_with_http,
    "range": lambda node: read_with_command(node, "range", "--json"),
    "export": lambda node: read_with_command(node, "export"),
    "export without ttls": lambda node: read_with_command(node, "export", "--without-ttls"),
}


@pytest.fixture
def node(octopii_cluster, small_pages):
    node = octopii_cluster(KvStateMachine, nodes=1).leader
    with node.kv.transaction() as tx:
        for key in ACCOUNTS:
            tx.put(key, "0")
    return node


@pytest.mark.slow_variants
@pytest.mark.parametrize("reader", READERS)
def test_no_reader_sees_half_of_a_transaction(node, monkeypatch, reader):
    transfer_after_each_read(monkeypatch)
    amounts = [int(value) for value in READERS[reader](node)]
    assert len(amounts) == len(ACCOUNTS)
    assert amounts[-1] == -amounts[0] > 0


@pytest.mark.slow
def test_a_watch_continues_with_the_first_change_that_the_result_lacks(node, monkeypatch):
    transfer_after_each_read(monkeypatch)
    items = node.kv.get_prefix("account/")
    change = next(node.kv.watch_prefix("account/", after=items.revision))
    assert (change.key, int(change.value)) == (ACCOUNTS[0], int(items[ACCOUNTS[0]].value) - 1)


@pytest.fixture
def outpaced(node, monkeypatch):
    """A node on which more changes after each read than fits in the next one."""
    monkeypatch.setattr(store_module, "MAX_UPDATE_BYTES", 1)
    transfer_after_each_read(monkeypatch)
    return node


@pytest.mark.slow_variants
@pytest.mark.parametrize("reader", ["blocking", "stale", "limit", "asyncio"])
def test_an_outpaced_reader_gets_an_error(outpaced, reader):
    with pytest.raises(Overloaded, match="read fewer keys at once, with a longer prefix or a limit"):
        READERS[reader](outpaced)


@pytest.mark.slow
def test_an_outpaced_reader_can_follow_the_advice(outpaced):
    assert list(outpaced.kv.get_prefix("account/", limit=3)) == ACCOUNTS[:3]
    assert list(outpaced.kv.get_prefix(ACCOUNTS[0])) == ACCOUNTS[:1]


@pytest.mark.slow
def test_an_outpaced_http_request_is_refused(outpaced):
    with HttpServer(outpaced) as server:
        response = request(server.url, "/v1/kv/account/?prefix=true")
    assert (response.status, response.json["outcome"]) == (503, "not_applied")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["range", "export"])
def test_an_outpaced_command_fails_and_prints_no_key(outpaced, command):
    ran = invoke("kv", command, "account/", "--cluster", outpaced.address)
    assert ran.returncode != 0
    assert ran.stdout == b""
    assert b"change faster than this client" in ran.stderr


@pytest.mark.slow
def test_a_mirror_is_not_outpaced(outpaced):
    """Like every watch, it applies the changes that have come between its pages."""
    amounts = [int(value) for value in read_a_mirror(outpaced)]
    assert amounts[-1] == -amounts[0] > 0


# --- on a store, with chosen writes between the reads -----------------------------------------------------------------


@pytest.fixture(params=[StoreLimits(), StoreLimits(history_changes=0)], ids=["history", "no history"])
def filled(request):
    """Creates a store with some keys. One kind has lost its history, as a busy writer can cause at any time."""

    def create(keys=ACCOUNTS):
        state = BuiltInState(request.param)
        write(state, *(KeyChange(key, b"0") for key in keys))
        return state

    return create


def write(state, *changes):
    state.apply(encode(Write(list(changes))))


def read(query, answer):
    """Read a prefix from a function that answers each encoded query; return the result and the number of reads."""
    numbers = itertools.count()

    async def read_page(each):
        return decode_page(answer(encode(each), next(numbers)))

    return asyncio.run(prefixes.read_at_one_revision(read_page, query)), next(numbers)


def present(state, query):
    """What one page without a maximum would have: the revision, the items in order, the next key, and the ttls."""
    keys = sorted(key for key in state.store.capture().keys if key.startswith(query.prefix) and key >= query.start)
    items = [(key, state.store.find(key)) for key in keys[: query.limit]]
    ttls = {key: state.store.leases[item.lease] for key, item in items if item.lease}
    return state.store.revision, items, "".join(keys[query.limit :][:1]), ttls


def contents(page):
    return page.revision, list(page.items.items()), page.next, page.ttls


def write_at_random(state, rng):
    keys = rng.sample([f"{prefix}/{number:02}" for prefix in "abc" for number in range(20)], 6)
    choices = [(None, 0), (b"plain", 0), (b"expiring", rng.randint(20, 99))]
    write(state, *(KeyChange(key, value, ttl=ttl) for key in keys for value, ttl in [rng.choice(choices)]))


@pytest.mark.parametrize(("start", "limit"), [("", 1000), ("b/05", 1000), ("", 7), ("b/05", 7)])
@pytest.mark.usefixtures("small_pages")
def test_the_result_is_the_state_at_the_last_read(filled, start, limit):
    """That includes deleted and recreated keys, their leases, and a full page although keys of it were deleted."""
    state, rng = filled([f"b/{number:02}" for number in range(20)]), random.Random(1)
    query = GetPrefixWithTtls("b/", start, limit)

    def answer(message, _number):
        write_at_random(state, rng)
        return state.query(message)

    for _ in range(30):
        assert contents(read(query, answer)[0]) == present(state, query)


@pytest.mark.usefixtures("small_pages")
def test_a_limit_is_filled_while_a_consumer_deletes_the_first_keys(filled):
    keys = [f"queue/{number:02}" for number in range(99)]
    state, query = filled(keys), GetPrefix("queue/", limit=5)

    def answer(message, number):
        write(state, KeyChange(keys[number], None))
        return state.query(message)

    assert contents(read(query, answer)[0]) == present(state, query)


@pytest.mark.usefixtures("small_pages")
def test_a_quiet_store_is_read_only_once(filled):
    state = filled()
    assert read(GetPrefix("account/"), lambda message, _number: state.query(message))[1] == 3


@pytest.mark.usefixtures("small_pages")
def test_writes_to_other_keys_cost_one_further_read(filled):
    state = filled()

    def answer(message, _number):
        write(state, KeyChange("other", b""))
        return state.query(message)

    page, reads = read(GetPrefix("account/"), answer)
    assert (list(page.items), reads) == (ACCOUNTS, 4)


@pytest.mark.usefixtures("small_pages")
def test_a_node_with_its_history_does_not_go_through_the_keys_again(monkeypatch):
    """Commands wait for a query, and a million keys take a second."""
    state = BuiltInState()
    write(state, *(KeyChange(key, b"0") for key in ACCOUNTS))
    monkeypatch.delattr(store_module.Store, "_update_from_keys")

    def answer(message, number):
        write(state, KeyChange(ACCOUNTS[0], b"%d" % number))
        return state.query(message)

    assert contents(read(GetPrefix("account/"), answer)[0]) == present(state, GetPrefix("account/"))


@pytest.mark.parametrize("moves_at", [1, 2, 3])
@pytest.mark.usefixtures("small_pages")
def test_a_stale_read_may_move_to_a_node_that_lags(filled, moves_at):
    """That node still has the items that the first node has replaced or deleted."""
    ahead, behind, query = filled(), filled(), GetPrefix("account/")

    def answer(message, number):
        if number >= moves_at:
            return behind.query(message)
        result = ahead.query(message)
        write(ahead, KeyChange(ACCOUNTS[4], b"new"), KeyChange(ACCOUNTS[7], None))
        return result

    assert contents(read(query, answer)[0]) == present(behind, query)


@pytest.mark.slow
def test_changes_that_exceed_a_reply_are_read_in_several(filled):
    state, query = filled(keys := [f"large/{number:02}" for number in range(40)]), GetPrefix("large/")
    write(state, *(KeyChange(key, bytes(MAX_VALUE_BYTES)) for key in keys))
    sizes = []

    def answer(message, number):
        write(state, *(KeyChange(key, bytes([number]) * MAX_VALUE_BYTES) for key in keys[: 40 if number == 1 else 1]))
        sizes.append(len(result := state.query(message)))
        return result

    assert contents(read(query, answer)[0]) == present(state, query)
    assert max(sizes) <= MAX_RESULT_BYTES


@pytest.mark.usefixtures("small_pages")
def test_a_reader_that_cannot_keep_up_gives_up_after_its_last_pass(filled, monkeypatch):
    monkeypatch.setattr(store_module, "MAX_UPDATE_BYTES", 1)
    state, starts = filled(), []

    def answer(message, _number):
        write(state, *(KeyChange(key, b"new") for key in ACCOUNTS))
        page = state.query(message)
        starts.append(ACCOUNTS[0] in decode_page(page).items)
        return page

    with pytest.raises(Overloaded, match="'account/' change faster than this client can read them"):
        read(GetPrefix("account/"), answer)
    assert sum(starts) == prefixes.MAX_PASSES
