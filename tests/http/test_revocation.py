"""A certificate that is revoked or has expired ends what its client has begun."""

import contextlib
import http.client
import ssl
import time
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from octopii.cli.http import http_server
from octopii.http import server
from octopii.wire.access import ClientRole
from tests.http.raw_clients import LARGE, put_head
from tests.http.requests import TIMEOUT_SECONDS
from tests.http.secure_nodes import secure_node
from tests.node.certificates import Certificates


@pytest.mark.slow_variants
@pytest.mark.parametrize("fault", ["revoked", "expired"])
def test_requests_in_progress_end_with_their_certificate(tmp_path, monkeypatch, fault: str) -> None:
    """A watch and an upload are disconnected. The watch of another client continues."""
    monkeypatch.setattr(server, "WATCH_SECONDS", 0.02)
    certificates = Certificates(tmp_path / "certificates")
    days = {"client-former": 30, "client-web": 60}
    files = {name: certificates.issue(name, role=ClientRole.WRITE, days=count) for name, count in days.items()}
    with (
        secure_node(certificates) as node,
        http_server(node, "127.0.0.1:0") as running,
        contextlib.ExitStack() as opened,
    ):

        def connect(name: str) -> http.client.HTTPSConnection:
            context = ssl.create_default_context(cafile=certificates.ca)
            context.check_hostname = False
            context.load_cert_chain(*files[name])
            made = http.client.HTTPSConnection(urlsplit(running.url).netloc, timeout=TIMEOUT_SECONDS, context=context)
            return opened.enter_context(contextlib.closing(made))

        def watch(name: str) -> http.client.HTTPResponse:
            connection = connect(name)
            connection.request("GET", "/v1/watch/a")
            response = connection.getresponse()
            assert response.status == 200
            return response

        former, other, upload = watch("client-former"), watch("client-web"), connect("client-former")
        upload.send(put_head("a", LARGE, "Expect: 100-continue"))
        assert upload.sock.recv(100).startswith(b"HTTP/1.1 100 ")
        if fault == "revoked":
            certificates.revoke("client-former")
        else:
            monkeypatch.setattr(
                "octopii.node.certificate.time", SimpleNamespace(time=lambda: time.time() + 45 * 86_400)
            )
        assert upload.sock.recv(100) == b""
        node.kv.put("a", "secret")
        assert any(b"secret" in line for line in other)
        assert not any(b"secret" in line for line in former)
