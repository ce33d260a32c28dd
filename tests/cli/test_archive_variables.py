"""An archive in object storage honours the variables for obstore's HTTP client. All servers are mocks."""

import json
import os

import pytest

from octopii.backup import bucket
from octopii.backup.stores import open_store
from tests.cli.faulty_s3 import URL, faulty_s3


@pytest.fixture
def servers(monkeypatch):
    """An object store, and a proxy that replies by itself. Each cloud has the store's address, and needs no token."""
    for name in [name for name in os.environ if name.startswith(("AZURE_", "GOOGLE_"))]:
        monkeypatch.delenv(name)
    with faulty_s3(monkeypatch) as proxy, faulty_s3(monkeypatch) as store:
        account = dict.fromkeys(("private_key", "private_key_id", "client_email"), "")
        account |= {"gcs_base_url": url_of(store), "disable_oauth": True}
        monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", json.dumps(account))
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", url_of(store))
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", "account")
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "a2V5")
        yield store, proxy


def url_of(server):
    return f"http://127.0.0.1:{server.server_port}"


@pytest.mark.parametrize(("scheme", "cloud"), [("s3", "AWS"), ("az", "AZURE"), ("gs", "GOOGLE")])
def test_an_upload_goes_through_the_proxy_of_its_cloud(servers, monkeypatch, scheme, cloud):
    """The store gets no request."""
    store, proxy = servers
    monkeypatch.setenv(f"{cloud}_ALLOW_HTTP", "true")
    monkeypatch.setenv(f"{cloud}_PROXY_URL", url_of(proxy))
    open_store(f"{scheme}://bucket/shop").write("file", [b"data"], 4)
    assert (store.requests, list(proxy.objects.values())) == ([], [b"data"])


@pytest.mark.parametrize(("scheme", "cloud"), [("az", "AZURE"), ("gs", "GOOGLE")])
def test_an_address_without_tls_gets_an_error_with_the_variable_of_its_cloud(servers, monkeypatch, scheme, cloud):
    """With that variable, the upload arrives."""
    store, _ = servers
    with pytest.raises(OSError, match=f"{cloud}_ALLOW_HTTP=true") as raised:
        open_store(f"{scheme}://bucket/shop").write("file", [b"data"], 4)
    assert "AWS" not in str(raised.value)
    monkeypatch.setenv(f"{cloud}_ALLOW_HTTP", "true")
    open_store(f"{scheme}://bucket/shop").write("file", [b"data"], 4)
    assert list(store.objects.values()) == [b"data"]


@pytest.mark.parametrize("size", [4, bucket.PART_BYTES + 1], ids=["whole", "in parts"])
def test_an_upload_has_the_checksum_that_object_lock_needs_with_the_variable_of_the_manual(servers, monkeypatch, size):
    """Without the variable, such a bucket refuses it."""
    store, _ = servers
    store.needs_checksum = True
    with pytest.raises(OSError, match="Status400"):
        open_store(URL).write("file", [bytes(size)], size)
    monkeypatch.setenv("AWS_CHECKSUM_ALGORITHM", "sha256")
    open_store(URL).write("file", [bytes(size)], size)
    assert store.objects == {"shop/file": bytes(size)}


@pytest.mark.parametrize(
    "variables",
    [
        {"AZURE_PROXY_URL": "{proxy}"},
        {"AWS_PROXY_URL": ""},
        {"AWS_PROXY_URL": "{proxy}", "AWS_PROXY_EXCLUDES": "127.0.0.1"},
        {"AWS_TIMEOUT": "1ms", "AWS_READ_TIMEOUT": "1ms", "AWS_ALLOW_HTTP": "false"},
    ],
    ids=["other cloud", "empty", "excluded", "set by Octopii"],
)
def test_an_upload_reaches_the_store_despite_variables_that_do_not_apply(servers, monkeypatch, variables):
    """It did so in release 1.5 too."""
    store, proxy = servers
    store.upload_seconds = 0.02
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(proxy=url_of(proxy)))
    open_store(URL).write("file", [b"data"], 4)
    assert store.objects == {"shop/file": b"data"}


@pytest.mark.parametrize(
    ("name", "value"),
    [("AWS_CONNECT_TIMEOUT", "5"), ("AWS_PROXY_URL", "http://ada:hunter2@127.0.0.1:port"), ("AWS_USER_AGENT", "a\n")],
)
def test_invalid_variable_is_ignored_with_a_warning(servers, monkeypatch, caplog, name, value):
    """A node of 1.5 starts with it. The warning has no password."""
    monkeypatch.setenv(name, value)
    open_store(URL).write("file", [b"data"], 4)
    assert name in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize("step", [1, -1], ids=["proxy first", "certificate first"])
def test_damaged_certificate_of_a_proxy_is_ignored_with_a_warning(servers, monkeypatch, caplog, step):
    """The proxy is still used, whatever the order of the variables."""
    store, proxy = servers
    certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    for name, value in [("AWS_PROXY_URL", url_of(proxy)), ("AWS_PROXY_CA_CERTIFICATE", certificate)][::step]:
        monkeypatch.setenv(name, value)
    open_store(URL).write("file", [b"data"], 4)
    assert "AWS_PROXY_CA_CERTIFICATE" in caplog.text
    assert (store.requests, list(proxy.objects.values())) == ([], [b"data"])
