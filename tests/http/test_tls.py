"""`HttpServer` has the rules of `octopii serve --http`. Only `tls=False` makes it more open, with a warning."""

import ssl

import pytest

from octopii import BlockingNode, Config, ConfigError
from octopii.cli.http import http_server
from octopii.http import HttpServer
from octopii.wire.access import ClientRole
from tests.http.requests import request
from tests.http.secure_nodes import client_context, secure_node
from tests.node.certificates import Certificates


@pytest.fixture
def certificates(tmp_path):
    """An authority."""
    return Certificates(tmp_path / "certificates")


@pytest.fixture
def new_node(certificates, tmp_path):
    """Creates a node that is "plain", "insecure" or "secure", without starting it."""
    settings = {"plain": {}, "insecure": {"insecure": True}, "secure": certificates.node(1)}
    return lambda kind: BlockingNode(Config(data_dir=tmp_path / "data", **settings[kind]))


def test_server_with_the_nodes_tls_serves_keys_only_to_certificates(certificates):
    """Probes need no certificate."""
    with secure_node(certificates) as node, HttpServer(node.for_asyncio()) as server:

        def statuses(*client):
            tls = client_context(certificates, *client)
            asked = [("GET", "livez"), ("PUT", "v1/kv/a"), ("GET", "v1/kv/a"), ("DELETE", "v1/kv/a")]
            return [request(server.url, path, method=method, tls=tls).status for method, path in asked]

        assert statuses() == [200, 403, 403, 403]
        assert statuses("client-a", ClientRole.READ) == [200, 403, 404, 403]
        assert statuses("client-b", ClientRole.WRITE) == [200] * 4


def test_server_with_tls_turned_off_serves_everyone(certificates):
    """A program may have a proxy in front of it."""
    with secure_node(certificates) as node, HttpServer(node, tls=False) as server:
        assert request(server.url, "v1/kv/a", method="PUT", body=b"1").status == 200


@pytest.mark.parametrize(("kind", "host"), [("secure", "0.0.0.0"), ("secure", "127.0.0.1"), ("plain", "::")])
def test_server_with_tls_turned_off_warns_where_serve_is_stricter(new_node, caplog, kind, host):
    """There, `serve` asks for a certificate or refuses the address."""
    HttpServer(new_node(kind), host, tls=False)
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "has tls=False" in record.getMessage()


@pytest.mark.parametrize(
    ("kind", "host", "tls"),
    [
        ("secure", "0.0.0.0", True),
        ("secure", "0.0.0.0", ssl.create_default_context),
        ("plain", "0.0.0.0", ssl.create_default_context),
        ("plain", "127.0.0.1", False),
        ("plain", "127.0.0.1", True),
        ("insecure", "0.0.0.0", False),
        ("insecure", "0.0.0.0", True),
    ],
)
def test_server_accepts_each_remedy_silently(new_node, caplog, kind, host, tls):
    """The remedies are TLS, a loopback address and `insecure`."""
    HttpServer(new_node(kind), host, tls=tls)
    assert not caplog.records


@pytest.mark.parametrize("options", [{}, {"tls": None}, {"insecure_views": True}, {"role_of_client": lambda _: "read"}])
def test_server_refuses_other_hosts_if_the_node_has_no_tls(new_node, options):
    """Forgotten TLS files must not open the port. The error names each way out."""
    with pytest.raises(ConfigError, match=r"other hosts: set the three TLS files.*loopback.*insecure=True.*tls=False"):
        HttpServer(new_node("plain"), "0.0.0.0", **options)


def test_serve_refuses_other_hosts_if_the_node_has_no_tls(new_node):
    """The error names the option that permits it."""
    with pytest.raises(ConfigError, match="--insecure"):
        http_server(new_node("plain"), "0.0.0.0:0")


@pytest.mark.parametrize("argument", ["role_of_client", "name_of_client"])
def test_server_refuses_own_rules_beside_those_of_the_node(new_node, argument):
    """Ignoring a stricter rule would let clients in."""
    with pytest.raises(ConfigError, match="leave out role_of_client and name_of_client"):
        HttpServer(new_node("secure"), **{argument: lambda _certificate: "read"})


@pytest.mark.parametrize("argument", ["role_of_client", "name_of_client"])
def test_server_accepts_own_rules_on_loopback_if_the_node_has_no_tls(new_node, caplog, argument):
    """A program may pass its rules always, and its TLS context only in production."""
    HttpServer(new_node("plain"), **{argument: lambda _certificate: "read"})
    assert not caplog.records


def test_server_refuses_a_context_in_place_of_a_function(new_node):
    """Ignoring the context would serve plain HTTP to a program that has asked for TLS."""
    with pytest.raises(ConfigError, match="tls=lambda: context"):
        HttpServer(new_node("insecure"), "0.0.0.0", tls=ssl.create_default_context())
