"""`octopii certs revoke` on a computer whose clock is wrong."""

import datetime
from unittest import mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from octopii import Config, ConfigError
from octopii.node.certificate import server_context
from tests.cli.processes import invoke


def in_hours(hours):
    return datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=hours)


def certs(directory, *arguments, hours=0):
    """Run the command with a clock that is so many hours ahead."""
    with mock.patch("octopii.cli.certs._now", return_value=in_hours(hours)):
        invoke("certs", *arguments, "--dir", directory).check_returncode()


@pytest.fixture
def directory(tmp_path):
    """Yesterday's certificates of two nodes. `host-N` has the files of node N, apart from the CA file."""
    certs(tmp_path, "init", hours=-24)
    for node_id in (1, 2):
        certs(tmp_path, "issue", f"node-{node_id}", hours=-24)
        files = [tmp_path / f"node-{node_id}.{ending}" for ending in ("pem", "key")]
        (tmp_path / f"host-{node_id}").write_bytes(b"".join(each.read_bytes() for each in files))
        (tmp_path / f"host-{node_id}").chmod(0o600)
    return tmp_path


def start(directory, node_id):
    """Do the handshake with which a node checks its files."""
    own = directory / f"host-{node_id}"
    files = {"tls_ca_file": directory / "ca.pem", "tls_certificate_file": own, "tls_key_file": own}
    server_context(Config(node_id=node_id, peers={3: "127.0.0.1:5003"}, **files))


def assert_only_node_2_is_revoked(directory):
    start(directory, 1)
    with pytest.raises(ConfigError, match="was revoked"):
        start(directory, 2)


@pytest.mark.parametrize("hours", [2, 24 * 365 * 50, -48])
def test_a_revocation_counts_at_once_whatever_the_clock_says(directory, hours):
    """The other certificates stay valid."""
    certs(directory, "revoke", "node-2", hours=hours)
    assert_only_node_2_is_revoked(directory)


def test_a_revocation_counts_if_its_file_is_appended_to_the_previous_one(directory):
    """Of two lists of one authority, OpenSSL uses the one with the later date."""
    path = directory / "ca.pem"
    previous = path.read_bytes()
    certs(directory, "revoke", "node-2")
    path.write_bytes(previous + path.read_bytes())
    assert_only_node_2_is_revoked(directory)


def test_a_list_from_the_future_is_repaired_by_creating_it_again(directory):
    """Release 1.5 wrote such a list if the clock was ahead."""
    certs(directory, "revoke", "node-2")
    path = directory / "ca.pem"
    authority = x509.load_pem_x509_certificate(path.read_bytes())
    key = serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)
    early = x509.CertificateRevocationListBuilder(authority.subject, in_hours(2), in_hours(99))
    signed = early.sign(key, hashes.SHA256())
    path.write_bytes(b"".join(each.public_bytes(serialization.Encoding.PEM) for each in (authority, signed)))
    with pytest.raises(ConfigError, match=r"revocation list .* create it again"):
        start(directory, 1)

    certs(directory, "revoke", "node-2")
    assert_only_node_2_is_revoked(directory)
