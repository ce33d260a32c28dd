"""The route behind the view of the state machine, the metrics by method, and queries as text."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

import octopii.sql
from octopii import CommandError, OctopiiError, command
from octopii.http import HttpServer
from octopii.http.metrics import MAX_METHODS
from octopii.machines import CompositeStateMachine, KvStateMachine, ShardedStateMachine
from octopii.program import describe_parts
from octopii.wire.access import ClientRole
from tests.http.requests import problem, request
from tests.http.secure_nodes import client_context, secure_node
from tests.http.view_requests import JSON, get, post
from tests.node.certificates import Certificates
from tests.support.auction import Auction, Lot, house


@pytest.fixture
def serve(octopii_cluster):
    """Starts a single node, and returns it with the URL of its server."""
    with contextlib.ExitStack() as stack:

        def start(state_machine):
            node = octopii_cluster(state_machine, nodes=1).nodes[1]
            return node, stack.enter_context(HttpServer(node)).url

        yield start


def counts(url):
    """Return calls and failures of the methods that have any."""
    found = {each["name"]: (each["calls"], each["failures"]) for each in get(url, "state-machine").json["methods"]}
    return {name: pair for name, pair in found.items() if any(pair)}


def series(url, field):
    """Return the values of a metric by kind and method."""
    families = text_string_to_metric_families(request(url, "/metrics").body.decode())
    (family,) = [each for each in families if each.name == f"octopii_method_{field}"]
    return {(sample.labels["kind"], sample.labels["method"]): sample.value for sample in family.samples}


def trade(node):
    """Make calls that succeed, that are rejected, and that raise. Those with a `Lot` describe the caller's types."""
    node.call(Auction.add_many, [Lot("vase", 1), Lot("clock", 1)])
    for number in (0, 0, 9):
        with contextlib.suppress(OctopiiError):
            node.call(Auction.bid, number, "ann", 5)
        with contextlib.suppress(OctopiiError):
            node.call(Auction.lot, number)


def test_fields_have_their_number_of_items(serve):
    """A string is no collection."""
    node, url = serve(Auction)
    trade(node)
    fields = {"lots": 2, "bidders": 1, "bids": 1, "currency": None}
    expected = {"prefix": "", "class_name": "Auction", "kind": "typed", "fields": fields}
    assert get(url, "state-machine").json["parts"] == [expected]


def test_fields_of_one_shard_are_not_shown_as_the_whole():
    """Only the first shard can be found."""
    (part,) = describe_parts(ShardedStateMachine(factory=Auction), has_state=True)
    assert set(part.fields.values()) == {None}


def test_view_does_not_wait_for_a_running_command(serve):
    """It is needed most when the apply thread is busy."""
    entered, released = threading.Event(), threading.Event()

    class Stuck(Auction):
        @command
        def hang(self) -> None:
            entered.set()
            released.wait()

    node, url = serve(Stuck)
    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as stack:
        stack.callback(released.set)
        threads.submit(node.call, Stuck.hang)
        assert entered.wait(30)
        assert get(url, "state-machine").json["parts"][0]["fields"]["lots"] == 0


def test_methods_have_their_calls_and_failures(serve):
    """The calls of the built-in store are not among them."""
    node, url = serve(Auction)
    trade(node)
    node.kv.put("a", "b")
    node.kv.get("a")
    assert counts(url) == {"add_many": (1, 0), "bid": (3, 2), "lot": (3, 1)}


def test_rejections_are_counted_among_the_failures(serve):
    """A `CommandError` of a command or query is both, and any other exception is only a failure."""
    node, url = serve(Auction)
    trade(node)
    with pytest.raises(CommandError):
        node.call(Auction.search, "lamp")
    methods = get(url, "state-machine").json["methods"]
    failed = {each["name"]: (each["failures"], each["rejections"]) for each in methods if each["failures"]}
    assert failed == {"bid": (2, 1), "lot": (1, 0), "search": (1, 1)}
    assert series(url, "failures")["command", "bid"] == 2


def test_parts_are_counted_separately(serve):
    """Two parts may have the same class. A call may be any kind of buffer."""
    node, url = serve(house)
    for part in ("art", "wine"):
        node.call(Auction.add.options(part=part), 1, "lot")
    node.propose(bytearray(b"kv:SET a b"))
    node.query(bytearray(b"kv:GET a"))
    assert counts(url) == {"art:add": (1, 0), "wine:add": (1, 0), "kv:apply": (1, 0), "kv:query": (1, 0)}


def test_sql_reads_count_for_their_database(serve):
    """They name no part, and the node's own thread answers most of them."""
    node, url = serve(house)
    with contextlib.closing(octopii.sql.connect(node.address)) as connection:
        connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
        connection.commit()
        before, _ = counts(url).get("db:query", (0, 0))
        for _ in range(20):
            connection.execute("SELECT id FROM t WHERE id = 1").fetchall()
    assert counts(url)["db:query"] == (before + 20, 0)


def test_replay_is_not_counted(octopii_cluster):
    """Otherwise each restart would look like a burst of calls and failures."""
    cluster = octopii_cluster(Auction, nodes=1)
    trade(cluster.nodes[1])
    cluster.nodes[1].compact()
    cluster.kill(1)
    cluster.restart(1)
    cluster.nodes[1].call(Auction.add, 7, "lamp")
    with HttpServer(cluster.nodes[1]) as server:
        assert counts(server.url) == {"add": (1, 0)}


def test_metrics_have_the_figures_of_the_view(serve):
    """Methods that were never called have series too, so that their first failure shows in a rate."""
    node, url = serve(Auction)
    trade(node)
    methods = get(url, "state-machine").json["methods"]
    for field in ("calls", "failures", "seconds"):
        assert series(url, field) == {(each["kind"], each["name"]): each[field] for each in methods}


def test_unknown_names_add_no_series(serve):
    """They count for `apply` and `query`, even if they begin like a method."""
    node, url = serve(Auction)
    before = series(url, "failures")
    for call in (b"x", b"\x92", *(msgspec.msgpack.encode((name, [])) for name in ("add_more", "secret"))):
        for send in (node.propose, node.query):
            with pytest.raises(CommandError):
                send(call)
    assert series(url, "failures") == before | {("command", "apply"): 4, ("query", "query"): 4}


def test_methods_beyond_the_limit_share_a_series(serve):
    """Their calls are added up."""
    names = [f"p{number}" for number in range(MAX_METHODS + 2)]
    node, url = serve(lambda: CompositeStateMachine(dict.fromkeys(names, KvStateMachine)))
    node.propose_batch([f"{name}:SET a b".encode() for name in names[-2:]])
    found = series(url, "calls")
    assert len(found) == 2 * (MAX_METHODS + 1)
    assert found["command", "(others)"] == 2


@pytest.mark.parametrize(("state_machine", "prefix"), [(None, ""), (house, "kv:")])
def test_text_query_reaches_a_custom_state_machine(serve, state_machine, prefix):
    """It may be the default state machine, or a part."""
    node, url = serve(state_machine)
    node.propose(f"{prefix}SET größe süß".encode())
    assert post(url, f"query/{prefix}query", text="GET größe").json == "süß"


def test_text_query_escapes_bytes_that_are_no_text(serve):
    """JSON could not carry them."""

    class Binary(KvStateMachine):
        def query(self, command):
            return command + b"\xff"

    assert post(serve(Binary)[1], "query/query", text="a").json == "a\\xff"


@pytest.mark.parametrize(
    ("path", "text", "status"),
    [
        ("query/kv:query", "SET a b", 409),
        ("query/kv:query", "\ud800", 400),
        ("call/kv:query", "SET a b", 404),
        ("query/db:query", "SELECT 1", 404),
        ("query/art:query", "lot", 404),
    ],
)
def test_text_query_does_nothing_else(serve, path, text, status):
    """It runs no command, and reaches neither a database nor a typed class."""
    assert problem(post(serve(house)[1], path, text=text))["status"] == status


@pytest.mark.slow
def test_text_query_needs_the_role_read(tmp_path):
    """A client without a certificate is refused."""
    certificates = Certificates(tmp_path / "certificates")
    sent = {"method": "POST", "body": b'{"text": "GET a"}', "headers": JSON}
    with secure_node(certificates) as node, HttpServer(node, tls=True) as server:
        node.propose(b"SET a b")
        contexts = client_context(certificates), client_context(certificates, "client-ann", ClientRole.READ)
        assert [request(server.url, "v1/query/query", tls=each, **sent).status for each in contexts] == [403, 200]
