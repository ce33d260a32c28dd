"""Clusters whose certificates are from an authority that serves others too."""

import asyncio
import json
import shutil
import ssl
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from octopii import BadCertificate, BlockingClient, Client, Config, OctopiiNode, PermissionDenied, task
from octopii.testing.cluster import FAST_SETTINGS
from tests.cli.processes import invoke, one_line
from tests.http.requests import request
from tests.node.authorities import CLIENT, MAPPING, NODES, ROOT, SERVER, TEAM, Issued, authority, mount
from tests.node.cluster import TIMEOUT, Cluster, free_addresses, running
from tests.node.internals import accepted_connections
from tests.support.processes import WorkerProcess
from tests.support.waiting import until


def client_settings(directory: Path, holder: Issued) -> dict[str, Any]:
    """Return the arguments of a client with this certificate."""
    return {**mount(directory, holder), "tls_node_names": NODES, "timeout": TIMEOUT}


def test_clients_have_the_rights_of_their_names(tmp_path: Path) -> None:
    """Others are refused with the cause, whatever their subject says."""

    async def play() -> None:
        async with running(tmp_path, 1, **mount(tmp_path / "node", Issued(TEAM, NODES)), **MAPPING) as cluster:

            def connect(holder: Issued, **changes: Any) -> Client:
                return Client(
                    cluster.addresses[1],
                    **client_settings(tmp_path / str(holder.certificate.serial_number), holder) | changes,
                )

            async with connect(Issued(TEAM, "app.shop", usages=[CLIENT])) as client:
                assert await client.propose(b"SET a 1") == b"OK"
                with pytest.raises(PermissionDenied, match=r"app\.shop has the role write"):
                    await client.force_snapshot()
            async with connect(Issued(TEAM, "ops.shop", usages=[])) as client:
                await client.force_snapshot()
            refused = {
                "'mail.shop' has no role": connect(Issued(TEAM, "mail.shop", subject="CN=client,OU=octopii:admin")),
                "'node-1' has no role": connect(Issued(TEAM, subject="CN=node-1")),
                "lacks the extended key usage clientAuth": connect(Issued(TEAM, "app.shop", usages=[SERVER])),
                "tls.crt has expired": connect(Issued(TEAM, "app.shop", days=(-2, -1))),
                "same CA|unknown ca": connect(Issued(authority("sibling", ROOT), "ops.shop")),
                "tls_node_names does not match": connect(Issued(TEAM, "app.shop"), tls_node_names="*.other.svc"),
                "put its name in tls_node_names": connect(Issued(TEAM, "app.shop"), tls_node_names=()),
            }
            await asyncio.gather(*(is_refused(client, text) for text, client in refused.items()))

    async def is_refused(client: Client, text: str) -> None:
        async with client:
            with pytest.raises(BadCertificate, match=text):
                await client.query(b"GET a")

    asyncio.run(play())


@pytest.mark.integration
def test_another_service_does_not_get_into_the_cluster(tmp_path: Path) -> None:
    """Its settings call it a node, and its common name is that of a member; the members' settings decide."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 3, **mount(tmp_path / "node", Issued(TEAM, NODES)), **MAPPING)
        try:
            await cluster.start()
            await cluster.agree()
            await cluster.stop(3)
            files = mount(tmp_path / "search", Issued(TEAM, "search.shop", subject="CN=node-3"))
            await cluster.start(3, **files, tls_node_names=[NODES, "search.shop"])
            other = cluster.nodes[3]
            await until(lambda: "refused-by-1" in other.status["warnings"], "it is refused")
            assert "'search.shop' is not that of a node" in other.status["warnings"]["refused-by-1"]
            await (await cluster.leader(among={1, 2})).propose(b"SET two yes", timeout=TIMEOUT)
            assert other.leader is None
        finally:
            await cluster.stop()

    asyncio.run(play())


@pytest.mark.integration
def test_calls_continue_while_short_certificates_are_renewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connections of the first ones end when these expire. No call fails, and no warning remains."""
    monkeypatch.setattr("octopii.node.transport.CERTIFICATE_CHECK_SECONDS", 0.1)

    async def play() -> None:
        short = (0, 1 / 24)
        first = [Issued(TEAM, NODES, days=short), Issued(TEAM, "app.shop", days=short)]
        serials = {each.certificate.serial_number for each in first}
        async with running(tmp_path, 3, **mount(tmp_path / "node", first[0]), **MAPPING) as cluster:

            def in_use() -> set[int]:
                connections = [each for node in cluster.nodes.values() for each in accepted_connections(node)]
                return {each.certificate.fields.serial for each in connections if each.certificate}

            async with Client(list(cluster.addresses.values()), **client_settings(tmp_path / "app", first[1])) as app:
                await app.propose(b"SET a 1")
                assert in_use() == serials
                mount(tmp_path / "node", Issued(TEAM, NODES))
                mount(tmp_path / "app", Issued(TEAM, "app.shop"))
                monkeypatch.setattr("octopii.node.transport.time", SimpleNamespace(time=lambda: time.time() + 3600))
                async with asyncio.timeout(TIMEOUT):
                    while in_use() & serials:
                        assert await app.propose(b"SET a 2") == b"OK"
                assert await app.propose(b"SET a 3") == b"OK"
                await until(
                    lambda: "certificate" not in str([node.status["warnings"] for node in cluster.nodes.values()]),
                    "no warning",
                )

    asyncio.run(play())


@pytest.mark.integration
def test_one_certificate_serves_a_member_list(tmp_path: Path) -> None:
    """A node returns with an empty disk, and a new one joins. Another service with the same host does not."""

    async def play() -> None:
        addresses, nodes = free_addresses(5), {}
        shared = mount(tmp_path / "node", Issued(TEAM, NODES, "127.0.0.1")) | MAPPING
        other = mount(tmp_path / "other", Issued(TEAM, "search.shop", "127.0.0.1", subject="CN=node-5"))

        async def start(number: int, size: int, settings: dict[str, Any]) -> None:
            own = {"members": addresses[:size], "bind_addr": addresses[number], "data_dir": tmp_path / str(number)}
            nodes[number] = OctopiiNode(Config(**own, **FAST_SETTINGS, **settings))
            await nodes[number].start()

        def are_voters(*numbers: int) -> bool:
            return set(nodes[0].conf_state.voters) == {nodes[number].id for number in numbers}

        try:
            for number in range(3):
                await start(number, 3, shared)
            await until(lambda: all(node.leader for node in nodes.values()) and are_voters(0, 1, 2), "three vote")
            earlier = nodes[2].id
            await nodes.pop(2).shutdown()
            shutil.rmtree(tmp_path / "2")
            await start(2, 3, shared)
            await until(lambda: nodes[2].id != earlier and are_voters(0, 1, 2), "the successor votes")
            await start(4, 5, other | {"tls_node_names": [NODES, "search.shop"]})
            await start(3, 4, shared)
            await until(lambda: are_voters(0, 1, 2, 3), "the fourth votes")
            await until(lambda: "is not that of a node" in str(nodes[4].status["warnings"]), "the other is told why")
            assert len(nodes[0].status["members"]) == 4
            async with Client(addresses[3], **client_settings(tmp_path / "app", Issued(TEAM, "app.shop"))) as client:
                await client.kv.put("a", "1")
        finally:
            await asyncio.gather(*(node.shutdown() for node in nodes.values()))

    asyncio.run(play())


@task(name="greet")
def greet() -> None:
    """Stand for the task of the program below."""


PROGRAM = """
from octopii import TypedStateMachine, command, task

class Tickets(TypedStateMachine, transactional=False):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold

@task(name="greet")
def greet() -> None:
    print("hello from the worker", flush=True)
"""


@pytest.mark.integration
def test_the_command_line_a_worker_and_http_use_the_mapping(
    tmp_path: Path, start_cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Over HTTP, clients without a common name do not share their idempotency keys."""
    (tmp_path / "shop.py").write_text(PROGRAM)
    ca, certificate, key = mount(tmp_path / "node", Issued(TEAM, NODES, "127.0.0.1")).values()
    options = ("--tls-ca", ca, "--tls-cert", certificate, "--tls-key", key, "--tls-node-names", NODES)
    options += ("--tls-clients", "app.shop=write, view.shop=read,", "--tls-clients", "ops.shop=admin")
    options += ("--state-machine", "shop:Tickets")
    tls = mount(tmp_path / "probe", Issued(TEAM, "view.shop", usages=[CLIENT])) | {"tls_node_names": [NODES]}
    servers = start_cluster(1, extra=options, cwd=tmp_path, has_http=True, tls=tls)
    worker = WorkerProcess(["shop"], tmp_path / "worker.log", cwd=tmp_path)

    def become(name: str) -> None:
        files = mount(tmp_path / name, Issued(TEAM, name, usages=[CLIENT])).values()
        for variable, file in zip(("CA", "CERT", "KEY"), files, strict=True):
            monkeypatch.setenv(f"OCTOPII_TLS_{variable}", file)

    def sell(name: str) -> object:
        context = ssl.create_default_context(cafile=ca)
        context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_cert_chain(*list(mount(tmp_path / "http", Issued(TEAM, name)).values())[1:])
        sent = {"Content-Type": "application/json", "Idempotency-Key": "one"}
        reply = request(servers.urls[1], "/v1/call/sell", method="POST", body=b"{}", headers=sent, tls=context)
        return json.loads(reply.body) if reply.status == 200 else reply.status

    monkeypatch.setenv("OCTOPII_CLUSTER", servers.cluster)
    try:
        become("app.shop")
        assert "--tls-node-names" in one_line(invoke("kv", "put", "a", "1"))
        monkeypatch.setenv("OCTOPII_TLS_NODE_NAMES", NODES)
        assert invoke("kv", "put", "a", "1").returncode == 0
        worker.start()
        with BlockingClient() as client:
            client.enqueue(greet)
        worker.wait_for_log("hello from the worker")
        become("mail.shop")
        assert "--tls-clients" in one_line(invoke("kv", "get", "a"))
        names = "app.shop", "ops.shop", "app.shop", "view.shop", "mail.shop", NODES
        assert [sell(name) for name in names] == [1, 2, 1, 403, 403, 403]
    finally:
        worker.close()
