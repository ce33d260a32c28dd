"""Idempotency keys as users pass them: to clients, to nodes, over HTTP and on the command line."""

import asyncio
import contextlib
import enum
import ssl
import uuid

import msgspec
import pytest

from octopii import (
    BlockingClient,
    CommandError,
    ConfigError,
    IdempotencyKeyReused,
    ResultNotKept,
    TypedStateMachine,
    command,
    query,
)
from octopii.cli.http import http_server
from octopii.errors import MAX_IDEMPOTENCY_KEY_CHARACTERS
from octopii.http import HttpServer
from octopii.machines import CompositeStateMachine
from octopii.testing.cluster import LocalCluster
from octopii.typed.method import with_request
from tests.cli.processes import invoke
from tests.http.requests import problem, request
from tests.node.certificates import Certificates

pytestmark = pytest.mark.integration


class TooMuch(CommandError):
    def __init__(self, limit: int) -> None:
        super().__init__(f"at most {limit}")
        self.limit = limit


class Order(msgspec.Struct, frozen=True):
    item: str
    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


class Till(TypedStateMachine, transactional=False):
    calls: int = 0
    errors = (TooMuch,)

    @command
    def pay(self, amount: float = 1) -> int:
        self.calls += 1
        if amount > 100:
            raise TooMuch(self.calls)
        return self.calls

    @command
    def order(self, order: Order) -> uuid.UUID:
        return order.id

    @query
    def count(self) -> int:
        return self.calls


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(Till, directory=tmp_path_factory.mktemp("cluster")) as running:
        yield running


def pay(key):
    return Till.pay.options(idempotency_key=key)


def post(server, path, key, arguments=None, tls=None):
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    return request(server.url, path, method="POST", body=msgspec.json.encode(arguments or {}), headers=headers, tls=tls)


def test_options_keep_earlier_options():
    """Only what is given changes."""
    chosen = Till.pay.options(idempotency_key="k").options(timeout=2.0).options(part="a").options()
    assert (chosen.idempotency_key, chosen.timeout, chosen.prefix) == ("k", 2.0, "a:")
    assert (chosen.options(timeout=None).timeout, Till.pay.idempotency_key) == (None, None)
    assert Till.count.options(consistency="stale").options(timeout=1.0).consistency == "stale"


def test_a_key_that_cannot_work_is_an_error(cluster):
    """Nothing is sent."""
    for key in ("", "k" * (MAX_IDEMPOTENCY_KEY_CHARACTERS + 1), "\udc80", uuid.uuid4(), b"k"):
        with pytest.raises((TypeError, ValueError), match="an idempotency key has"):
            pay(key)
        with pytest.raises((TypeError, ValueError), match="an idempotency key has"):
            cluster.client.propose(b"", idempotency_key=key)
    with pytest.raises(ValueError, match="count is a query"):
        Till.count.options(idempotency_key="k")
    with pytest.raises(ValueError, match="pass it to propose"):
        pay("k").encode()
    with pytest.raises(TypeError, match=r"use Till\.pay\.options\(idempotency_key='k'\)"):
        cluster.client.call(Till.pay, idempotency_key="k")


def test_clients_and_nodes_share_their_keys_without_tls(cluster):
    """A declared error is repeated with its arguments."""
    key, limits = "\N{OCTOPUS}" * MAX_IDEMPOTENCY_KEY_CHARACTERS, set()
    first = cluster.client.call(pay(key), 5)
    for caller in (cluster.client, *cluster.nodes.values()):
        assert caller.call(pay(key), amount=5.0) == first
        assert Till.pay.decode(caller.propose(Till.pay.encode(5), idempotency_key=key)) == first
        with pytest.raises(IdempotencyKeyReused, match="use a new key"):
            caller.call(pay(key), 6)
        with pytest.raises(TooMuch) as raised:
            caller.call(pay("too much"), 500)
        limits.add(raised.value.limit)
    assert limits == {first + 1} == {cluster.client.call(Till.count)}


def test_calls_that_start_together_keep_their_own_keys(cluster):
    """They are the first calls of their client, and calls without keys are between them."""
    methods = [pay("x"), pay("x"), pay("y"), Till.pay] * 20

    async def run():
        async with cluster.async_client() as client:
            callers = (client, cluster.nodes[2].for_asyncio())
            return await asyncio.gather(*(caller.call(method) for caller in callers for method in methods))

    results = asyncio.run(run())
    assert [len(set(results[start::4])) for start in range(4)] == [1, 1, 1, 40]
    assert len(set(results)) == 42


def test_a_key_is_for_one_part(tmp_path):
    """The same call of another part is another call."""
    with LocalCluster(lambda: CompositeStateMachine({"a": Till, "b": Till}), directory=tmp_path, nodes=1) as cluster:
        assert [cluster.client.call(pay("k").options(part="a")) for _ in range(2)] == [1, 1]
        with pytest.raises(IdempotencyKeyReused):
            cluster.client.call(pay("k").options(part="b"))


def test_a_start_checks_the_commands_with_keys_in_the_log(tmp_path):
    """After a crash, a program without such a command is refused, unless the log names the programs."""
    programs = [type("Till", (TypedStateMachine,), {"removed_commands": ("pay", "order")}), Till]
    with LocalCluster(lambda: programs.pop()(), directory=tmp_path, nodes=1, rolling_deploys=False) as cluster:
        cluster.client.call(pay("k"))
        cluster.kill(1)
        with pytest.raises(ConfigError, match="command 'pay', which has been removed"):
            cluster.restart(1)


def test_http_repeats_the_first_response_on_any_node(cluster):
    """Also if a default gives each try other arguments, and to a caller in Python."""
    with HttpServer(cluster.nodes[1]) as one, HttpServer(cluster.nodes[2]) as other:
        first = post(one, "/v1/call/pay", 'gr\xc3\xbcn "1"', {"amount": 3}).json
        assert post(other, "/v1/call/pay", r'"gr' + '\xc3\xbcn \\"1\\""', {"amount": 3.0}).json == first
        assert cluster.client.call(pay('grün "1"'), 3) == first
        orders = [post(server, "/v1/call/order", "o", {"order": {"item": "tea"}}) for server in (one, other)]
        assert [(each.status, each.json) for each in orders] == [(200, orders[0].json)] * 2
        reused = problem(post(other, "/v1/call/order", "o", {"order": {"item": "jam"}}))
        assert (reused["status"], reused["outcome"], reused["error"]) == (422, "not_applied", "IdempotencyKeyReused")
        rejections = [problem(post(server, "/v1/call/pay", "r", {"amount": 500})) for server in (one, other)]
        assert (rejections[0]["error"], rejections[0]) == ("TooMuch", rejections[1])


def test_http_refuses_a_key_that_it_cannot_honour(cluster):
    """OpenAPI has the header for commands and writes only."""
    with HttpServer(cluster.nodes[1]) as server:
        refused = [post(server, "/v1/call/pay", key) for key in ("", '""', "k" * 256, "\xff")]
        assert post(server, "/v1/query/count", "k").status == 200  # as in 1.0
        twice = {"Idempotency-Key": "a", "idempotency-key": "b"}
        refused.append(request(server.url, "/v1/call/pay", method="POST", headers=twice))
        assert {(each.status, "Idempotency-Key" in problem(each)["detail"]) for each in refused} == {(400, True)}
        paths = request(server.url, "/v1/openapi.json").json["paths"]
        assert [path for path in paths if '"header"' in msgspec.json.encode(paths[path]).decode()] == [
            "/v1/call/pay",
            "/v1/call/order",
            "/v1/kv/{key}",
        ]


def test_the_command_line_takes_a_key(cluster):
    """A default that differs each time does not count."""

    def run(name, *arguments, key="cli"):
        return invoke(name, "--cluster", cluster.addresses[1], "--idempotency-key", key, *arguments)

    first, second = (run("call", f"{__name__}:Till.order", 'order={"item": "tea"}') for _ in range(2))
    assert (first.returncode, second.returncode, first.stdout) == (0, 0, second.stdout)
    for reused in (run("call", f"{__name__}:Till.order", 'order={"item": "jam"}'), run("propose", "text")):
        assert (reused.returncode, b"already used" in reused.stderr) == (3, True)
    for wrong in (run("call", f"{__name__}:Till.count"), run("propose", "text", key="")):
        assert (wrong.returncode, b"--idempotency-key: " in wrong.stderr) == (2, True)


class TlsCluster(LocalCluster):
    def _config(self, node_id):
        return msgspec.structs.replace(super()._config(node_id), **self.certificates.node(node_id))


def test_with_tls_a_key_belongs_to_the_name_in_the_certificate(tmp_path):
    """Also over HTTP. The nodes share one name, and a client cannot choose another."""
    cluster = TlsCluster(Till, directory=tmp_path, nodes=2)
    certificates = cluster.certificates = Certificates(tmp_path / "certificates")
    with cluster, http_server(cluster.nodes[2], "127.0.0.1:0") as server:
        assert [node.call(pay("k")) for node in cluster.nodes.values()] == [1, 1]
        for expected, name in enumerate(["client-a", "client-b"], 2):
            files = certificates.client(name)
            with BlockingClient(cluster.addresses[1], **files) as client:
                assert client.call(with_request(pay("k"), None, principal="client-a")) == expected
            context = ssl.create_default_context(cafile=certificates.ca)
            context.check_hostname = False
            context.load_cert_chain(files["tls_certificate_file"], files["tls_key_file"])
            assert post(server, "/v1/call/pay", "k", tls=context).json == expected
            write = {"method": "PUT", "body": name.encode(), "headers": {"Idempotency-Key": "w"}, "tls": context}
            assert request(server.url, "/v1/kv/a", **write).status == 200


def test_a_new_parameter_with_a_default_is_no_other_argument(tmp_path):
    """The first try came from the program before the deploy."""

    class Later(Till):
        @command
        def pay(self, amount: float = 1, note: str = "") -> int:
            return Till.pay.function(self, amount)

    with LocalCluster(Later, directory=tmp_path, nodes=1) as cluster:
        assert cluster.client.propose(Till.pay.encode(5), idempotency_key="k") == b"\x01"
        assert cluster.client.call(Later.pay.options(idempotency_key="k"), 5) == 1
        with pytest.raises(IdempotencyKeyReused):
            cluster.client.call(Later.pay.options(idempotency_key="k"), 5, "tip")


@pytest.mark.parametrize(("names", "is_kept"), [("OPEN FROZEN CLOSED", True), ("NEW OPEN FROZEN", False)])
def test_a_result_is_not_misread_after_a_deploy(tmp_path, names, is_kept):
    """No migration converts it, so after a renumbered enum the caller only learns that the call was applied."""

    def bank(names):
        status = enum.Enum("Status", names)

        class Bank(TypedStateMachine, transactional=False):
            @command
            def freeze(self) -> status:
                return status.FROZEN

        return Bank

    programs = [bank("OPEN FROZEN")]
    with LocalCluster(lambda: programs[-1](), directory=tmp_path, nodes=1) as cluster:
        cluster.leader.call(programs[0].freeze.options(idempotency_key="k"))
        programs.append(bank(names))
        cluster.restart(1)
        with contextlib.nullcontext() if is_kept else pytest.raises(ResultNotKept, match="was applied"):
            assert cluster.leader.call(programs[1].freeze.options(idempotency_key="k")).name == "FROZEN"
