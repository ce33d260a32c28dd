"""TLS between nodes and clients: who is admitted."""

import asyncio
import contextlib
import datetime
import logging
import shutil
import signal
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import pytest

from octopii import BadCertificate, Client, Config, ConfigError, NoLeader, OctopiiError, PermissionDenied
from octopii.client import open_sessions
from octopii.node.certificate import server_context
from octopii.wire.access import ClientRole
from tests.attacks.target import running_target
from tests.node.certificates import NOW, Certificates
from tests.node.cluster import TIMEOUT, Cluster, running
from tests.node.internals import accepted_connections, node_driver
from tests.support.sampling import representatives
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def _tls_cluster(directory: Path, certificates: Certificates) -> Cluster:
    cluster = Cluster(directory)
    await asyncio.gather(*(cluster.start(node_id, **certificates.node(node_id)) for node_id in cluster.addresses))
    await (await cluster.leader()).propose(b"SET secure yes", timeout=TIMEOUT)
    return cluster


def test_a_cluster_and_its_clients_speak_over_mutual_tls(tmp_path: Path) -> None:
    """Nodes and clients with certificates of one authority accept each other."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        cluster = await _tls_cluster(tmp_path, certificates)
        async with Client(list(cluster.addresses.values()), **certificates.client()) as client:
            assert await client.query(b"GET secure", timeout=TIMEOUT) == b"yes"
            assert await client.propose(b"SET more yes", timeout=TIMEOUT) == b"OK"
        await cluster.stop()

    asyncio.run(play())


def test_a_client_may_do_what_its_role_permits(tmp_path: Path) -> None:
    """Everything else raises `PermissionDenied`, which names the role that is needed. No role means `read`."""

    async def needed(call: Awaitable[object]) -> str:
        """Return the role that the error asks for; empty if there is none."""
        try:
            await call
        except PermissionDenied as error:
            return error.needed
        except OctopiiError:
            return ""
        return ""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        async with running(tmp_path, 1, **certificates.node(1)) as cluster:
            expected = {
                None: ["", "", "write", "admin", "admin"],
                ClientRole.READ: ["", "", "write", "admin", "admin"],
                ClientRole.WRITE: ["", "", "", "admin", "admin"],
                ClientRole.ADMIN: ["", "", "", "", ""],
            }
            for number, (role, answers) in enumerate(expected.items()):
                arguments = certificates.client(f"client-{number}", role)
                async with Client(cluster.addresses[1], timeout=TIMEOUT, **arguments) as client:
                    calls = [
                        client.query(b"GET ready"),
                        client.node_status(),
                        client.propose(b"SET a 1"),
                        client.force_snapshot(),
                        client.remove_node(7),
                    ]
                    assert [await needed(call) for call in calls] == answers
            async with Client(cluster.addresses[1], **certificates.client("node-9", None)) as client:
                with pytest.raises(BadCertificate, match="not a member"):
                    await client.query(b"GET ready", timeout=TIMEOUT)

    asyncio.run(play())


async def _keep_calling(client: Client, until: asyncio.Event) -> int:
    """Make calls one after the other. Return how many there were; raises the first error."""
    count = 0
    while not until.is_set():
        await client.propose(b"SET count %d" % count, timeout=TIMEOUT)
        count += 1
    return count


@pytest.mark.parametrize("reason", ["revoked", "expired"])
def test_an_open_connection_ends_with_its_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    """Further calls raise `BadCertificate`. The calls of another client continue without an error."""
    monkeypatch.setattr("octopii.node.transport.CERTIFICATE_CHECK_SECONDS", 0.1)

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        async with running(tmp_path, 1, **certificates.node(1)) as cluster:
            address, done = cluster.addresses[1], asyncio.Event()
            settings = certificates.client("client-other")
            if reason == "expired":
                now = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=2)
                certificates.issue("client-other", now=now - datetime.timedelta(days=1), days=1)
            async with Client(address, **certificates.client()) as good, Client(address, **settings) as other:
                calls = asyncio.ensure_future(_keep_calling(good, done))
                assert await other.query(b"GET ready", timeout=TIMEOUT) == b"yes"
                if reason == "revoked":
                    certificates.revoke("client-other")
                await until(
                    lambda: [each.principal for each in accepted_connections(cluster.nodes[1])] == ["client-test"],
                    "the other client is disconnected",
                )
                # A call that it sent on the closed connection would end in `ConnectionLost`.
                await until(lambda: "not connected" in repr(other), "the other client has noticed that")
                with pytest.raises(BadCertificate):
                    await other.query(b"GET ready", timeout=TIMEOUT)
                done.set()
                assert await calls > 0

    asyncio.run(play())


def test_changed_certificates_are_used_without_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes and clients read their files again for new connections. Open ones continue, and no call fails."""
    monkeypatch.setattr("octopii.node.transport.CERTIFICATE_CHECK_SECONDS", 0.1)

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        async with running(tmp_path, 1, **certificates.node(1)) as cluster:
            address, done = cluster.addresses[1], asyncio.Event()
            node = cluster.nodes[1]
            settings = certificates.client()
            async with Client(address, **settings) as client:
                calls = asyncio.ensure_future(_keep_calling(client, done))
                await until(lambda: node.status["connections"]["clients"] == 1, "the client is connected")
                before = {each.certificate.fields.serial for each in accepted_connections(node) if each.certificate}
                certificates.issue("node-1", now=NOW - datetime.timedelta(days=800), days=820)
                certificates.issue("client-test", role=ClientRole.WRITE)
                await until(  # a look between the two writes gives another warning first
                    lambda: "expires in 20 days" in node.status["warnings"].get("certificate", ""),
                    "the node has read its files",
                )
                node_driver(node).transport.close_where(lambda _hello: True)  # the client connects again
                await until(
                    lambda: any(
                        each.certificate is not None and each.certificate.fields.serial not in before
                        for each in accepted_connections(node)
                    ),
                    "the client uses its new certificate",
                )
                done.set()
                assert await calls > 0
                (tmp_path / "certs" / "node-1.key").write_text("nothing")
                await until(
                    lambda: "cannot be used" in cluster.nodes[1].status["warnings"]["certificate"],
                    "it cannot read them",
                )
                async with Client(address, **settings) as another:
                    assert await another.query(b"GET ready", timeout=TIMEOUT) == b"yes"

    asyncio.run(play())


def test_a_key_that_others_can_read_is_refused(tmp_path: Path) -> None:
    """The error names the file, and the command that helps."""
    settings = Certificates(tmp_path / "certs").client()
    Path(settings["tls_key_file"]).chmod(0o644)
    with pytest.raises(ConfigError, match=r"run chmod 600 .*client-test\.key"):
        Client("127.0.0.1:1", **settings)


def test_sessions_end_at_exit_over_tls(tmp_path: Path) -> None:
    """Sessions of clients that were not closed are closed when the interpreter exits."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        async with running(tmp_path, 1, **certificates.node(1)) as cluster:
            node = cluster.nodes[1]
            before = node.status["sessions"]
            async with Client(cluster.addresses[1], **certificates.client()) as client:
                await client.propose(b"SET more yes", timeout=TIMEOUT)
                assert node.status["sessions"] == before + 1
                await asyncio.to_thread(open_sessions.close_all)
                await until(lambda: node.status["sessions"] == before, "the session has ended")

    asyncio.run(play())


@pytest.mark.parametrize("kind", representatives(["none", "wrong authority", "expired"], "wrong authority"))
def test_a_client_without_a_good_certificate_is_not_served(tmp_path: Path, kind: str) -> None:
    """A foreign or expired one soon raises `BadCertificate`. Without one, the error mentions TLS."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        cluster = await _tls_cluster(tmp_path, certificates)
        arguments: dict[str, Any] = {}
        if kind == "wrong authority":
            arguments = Certificates(tmp_path / "other", "other-ca").client() | {"tls_ca_file": certificates.ca}
        elif kind == "expired":
            certificate, key = certificates.issue("client-old", now=NOW - datetime.timedelta(days=90))
            arguments = {"tls_ca_file": certificates.ca, "tls_certificate_file": certificate, "tls_key_file": key}
        async with Client(list(cluster.addresses.values()), **arguments) as client:
            if kind == "none":
                with pytest.raises(NoLeader, match="may expect TLS"):
                    await client.query(b"GET secure", timeout=1.5)
            else:
                with pytest.raises(BadCertificate):
                    await client.query(b"GET secure", timeout=2 * TIMEOUT)
        await cluster.stop()

    asyncio.run(play())


def _settings_of_an_impostor(kind: str, directory: Path, certificates: Certificates) -> dict[str, Any]:
    """Return the TLS settings of a node 3 that must be refused."""
    if kind == "no certificate":
        return {}
    if kind == "wrong authority":
        return Certificates(directory / "other", "other-ca").node(3) | {"tls_ca_file": certificates.ca}
    if kind == "expired":
        certificate, key = certificates.issue("node-3", now=NOW - datetime.timedelta(days=90))
    else:
        certificate, key = certificates.issue(kind)
    return {"tls_ca_file": certificates.ca, "tls_certificate_file": certificate, "tls_key_file": key}


@pytest.mark.parametrize(
    "kind", representatives(["node-2", "client-x", "no certificate", "wrong authority", "expired"], "node-2")
)
def test_a_node_needs_a_good_certificate_of_its_own_name(
    tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A missing, foreign or expired one, or that of a client or another node, is refused. The others continue."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        cluster = Cluster(tmp_path)
        await asyncio.gather(*(cluster.start(node_id, **certificates.node(node_id)) for node_id in (1, 2, 3)))
        await cluster.agree()
        await cluster.stop(3)
        shutil.rmtree(tmp_path / "node-3")
        monkeypatch.setattr("octopii.node.certificate.NodeTls._check_handshake", lambda *_: "")  # or it would not start
        await cluster.start(3, **_settings_of_an_impostor(kind, tmp_path, certificates))
        leader = await cluster.leader(among={1, 2})
        await leader.propose(b"SET two yes", timeout=TIMEOUT)
        impostor = cluster.nodes[3]
        with pytest.raises(NoLeader):
            await impostor.propose(b"SET three no", timeout=1.0)
        assert impostor.leader is None
        assert not leader.status["members"]["3"]["connected"]
        assert impostor.status["last_index"] == 0
        if kind in ("wrong authority", "expired"):
            assert "certificate" in impostor.status["warnings"]["refused-by-1"]
        await cluster.stop()

    asyncio.run(play())


@pytest.mark.parametrize("attack", [b"GET / HTTP/1.1\r\n\r\n", bytes(3000), b"\x16\x03\x01\x02\x00\x01\x00"])
def test_what_is_no_tls_is_cut_off_quietly(tmp_path: Path, attack: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """Random bytes on a TLS port close the connection without much log output, and others continue."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        cluster = Cluster(tmp_path, 1, handshake_timeout=0.5)
        await cluster.start(1, **certificates.node(1))
        node = await cluster.leader()
        host, port = node.address.split(":")

        async def send() -> None:
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(attack)
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), TIMEOUT)
            writer.close()

        await asyncio.gather(*(send() for _ in range(10)))
        async with Client(node.address, **certificates.client()) as client:
            assert await client.propose(b"SET served yes", timeout=TIMEOUT) == b"OK"
        await cluster.stop()

    with caplog.at_level(logging.WARNING):
        asyncio.run(play())
    assert len([text for text in caplog.messages if "was blocked" not in text]) <= 1  # a busy host stalls a node


def test_a_node_without_tls_listens_on_loopback_only() -> None:
    """Other interfaces need `insecure`."""
    with pytest.raises(ConfigError):
        Config(bind_addr="0.0.0.0:0", advertise_addr="10.0.0.1:7000")
    assert Config(bind_addr="0.0.0.0:0", advertise_addr="10.0.0.1:7000", insecure=True).insecure


def test_files_that_cannot_be_used_are_named(tmp_path: Path) -> None:
    """The error names the invalid certificate file before the node listens."""

    async def play() -> None:
        certificates = Certificates(tmp_path / "certs")
        broken = tmp_path / "broken.pem"
        broken.write_text("nothing")
        cluster = Cluster(tmp_path, 1)
        settings = certificates.node(1) | {"tls_certificate_file": str(broken)}
        with pytest.raises(ConfigError, match=r"broken\.pem"):
            await cluster.start(1, **settings)

    asyncio.run(play())


def test_a_new_key_is_used_once_it_is_private(tmp_path: Path) -> None:
    """The command that the warning names is enough."""
    certificates = Certificates(tmp_path / "certs")
    tls = server_context(Config(**certificates.node(1)))
    assert tls is not None
    first, key = tls.current(), Path(certificates.issue("node-1")[1])
    key.chmod(0o644)
    assert tls.current() is first
    assert "chmod 600" in tls.problem
    key.chmod(0o600)
    assert tls.current() is not first
    assert not tls.problem


def test_a_node_survives_the_signal_to_reload(tmp_path: Path) -> None:
    """Tools that renew certificates send SIGHUP, which ends a process by default."""

    async def play() -> None:
        async with running_target(tmp_path, size=1, descriptors=1024) as target, target.client() as client:
            target.processes[1].send_signal(signal.SIGHUP)
            assert await client.propose(b"SET alive yes") == b"OK"

    asyncio.run(play())
