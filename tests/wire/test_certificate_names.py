"""Whose a certificate is, and what the handshake then admits."""

from typing import Any

import pytest

from octopii import ConfigError
from octopii.wire.access import CertificateFields, ClientRole, NameMapping, PeerCertificate, is_node_principal
from octopii.wire.handshake import ConnectionKind, Hello, LocalIdentity, check_hello

CLIENTS = {"*.apps": "write", "report.apps": "read", "ops.corp": "admin", "Jo Doe": "read", "*": "read"}
MAPPING = NameMapping(["*.db.svc", "db-*.corp", "db.example.com"], CLIENTS)


def issued(*names: str, mapping: NameMapping = MAPPING, **fields: Any) -> PeerCertificate:
    """Return a certificate with these DNS names."""
    return mapping.identify(CertificateFields(dns_names=names, **fields))


@pytest.mark.parametrize(
    ("certificate", "expected"),
    [
        (issued("*.db.svc"), "node"),
        (issued("db.svc", "A.DB.svc."), "node"),
        (issued("db-12.corp"), "node"),
        (issued(common_name="db-1.corp"), "node"),
        (issued("web.apps"), "write"),
        (issued("report.apps"), "read"),
        (issued("report.apps", "web.apps"), "read"),
        (issued("web.apps", "ops.corp"), "admin"),
        (issued(common_name="Jo Doe"), "read"),
        (issued("db.svc"), None),
        (issued("a.b.db.svc"), None),
        (issued("a.db.svc.other"), None),
        (issued("a.dbxsvc"), None),
        (issued("*.corp"), None),
        (issued("*.example.com"), None),
        (issued("mail.corp", common_name="ops.corp"), None),
        (issued("mail.corp", common_name="client-a", units=["octopii:admin"]), None),
        (issued(common_name="node-1"), None),
        (issued("node"), None),
        (issued(), None),
    ],
)
def test_with_a_mapping_only_its_names_have_rights(certificate: PeerCertificate, expected: str | None) -> None:
    """An exact entry wins over a pattern. A wildcard certificate does not get the rights of the names below it."""
    assert ("node" if certificate.is_node else certificate.role and certificate.role.label) == expected
    assert is_node_principal(certificate.name) == (expected == "node")
    node, client = LocalIdentity(node_id=1, member_storage_ids={1: b""}, uses_tls=True), LocalIdentity(uses_tls=True)
    as_node, as_client = Hello(kind=ConnectionKind.NODE, node_id=2), Hello(kind=ConnectionKind.CLIENT)
    assert (check_hello(as_node, node, certificate=certificate) is None) == (expected == "node")
    assert (check_hello(as_node, client, certificate=certificate) is None) == (expected == "node")
    assert (check_hello(as_client, node, certificate=certificate) is None) == (expected is not None)


def test_without_a_mapping_dns_names_give_no_rights() -> None:
    """Only the common name counts, as in 1.0."""
    assert issued("node-1", mapping=NameMapping()).role is None
    assert issued("x", common_name="client-a", units=["octopii:write"], mapping=NameMapping()).role is ClientRole.WRITE


def test_the_principal_does_not_depend_on_the_order_of_names() -> None:
    """Sessions and idempotency keys outlast a renewal."""
    assert issued("b.apps", "a.apps").name == issued("a.apps", "b.apps").name == "a.apps"


@pytest.mark.parametrize(
    ("certificate", "member", "is_entitled"),
    [
        (issued("*.db.svc"), "db-7.db.svc:5001", True),
        (issued("db-0.db.svc", "db-1.db.svc"), "DB-1.db.svc.:5001", True),
        (issued("db-0.db.svc", "db-1.db.svc"), "db-2.db.svc:5001", False),
        (issued("*.db.svc"), "db.svc:5001", False),
        (issued("*.db.svc"), "a.b.db.svc:5001", False),
        (issued("*.db.svc"), "", False),
        (issued("*.db.svc", ip_addresses=["0:0:0:0:0:0:0:1"]), "[::1]:5001", True),
        (issued("*.db.svc", "*.0.0.1"), "10.0.0.1:5001", False),
        (issued("web.apps"), "web.apps:5001", False),
        (issued("node-1", "a.corp", common_name="node-1", mapping=NameMapping()), "a.corp:5001", True),
        (issued("node-1", "a.corp", common_name="node-1", mapping=NameMapping()), "b.corp:5001", False),
        (issued("a.corp", common_name="client-a", mapping=NameMapping()), "a.corp:5001", False),
    ],
)
def test_a_certificate_entitles_to_member_names(certificate: PeerCertificate, member: str, is_entitled: bool) -> None:
    """The id plays no part, and the member need not be known yet."""
    local = LocalIdentity(node_id=2, uses_tls=True, has_member_names=True)
    hello = Hello(kind=ConnectionKind.NODE, node_id=77, address=member)
    assert certificate.is_entitled_to(member) == is_entitled
    assert (check_hello(hello, local, certificate=certificate) is None) == is_entitled


def test_a_refusal_has_names_and_remedy_for_a_certificate_with_many_names() -> None:
    """The names are quoted, so that they cannot forge a log line."""
    certificate = issued("a\n.b.c", *(f"mail-{number}.example.org" for number in range(1000)))
    refusal = check_hello(Hello(kind=ConnectionKind.CLIENT), LocalIdentity(uses_tls=True), certificate=certificate)
    assert refusal is not None
    assert "'a\\n.b.c', 'mail-0.example.org', 'mail-1.example.org' and 998 more" in refusal.text
    assert "--tls-clients" in refusal.text


@pytest.mark.parametrize(
    ("nodes", "clients", "text"),
    [
        ((), {"a": "read"}, "needs tls_node_names"),
        ([""], {}, "has no name"),
        ([1], {}, "list of names"),
        ("db.svc:5001", {}, "without a port"),
        ("https://db.svc", {}, "no name of a certificate"),
        ("*.db", {"": "read"}, "no name of a certificate"),
        ("*.db", {"a": "root"}, "read, write or admin, not 'root'"),
        ("*.db", {"backup.db": "read"}, "also matches tls_node_names"),
        ("*.db", {"node-1": "read"}, "reserved for nodes"),
        ("*.db", {"a": "read", "A": "admin"}, "two roles"),
    ],
)
def test_a_wrong_mapping_is_refused(nodes: Any, clients: dict[str, str], text: str) -> None:
    """None is ignored, and none gives other rights than it seems to."""
    with pytest.raises(ConfigError, match=text):
        NameMapping(nodes, clients)


def test_names_may_be_one_text() -> None:
    """An environment variable has commas, and perhaps spaces."""
    assert issued("b.svc", mapping=NameMapping(" a.svc , b.svc,")).is_node
