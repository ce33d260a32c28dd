"""What a node makes of its TLS files: forms that it reads, faults that it names, and when it warns."""

import base64
import os
import re
import ssl
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa, x25519
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    pkcs7,
    pkcs12,
)

from octopii import Config, ConfigError
from octopii.net import inspection, pem, tls
from octopii.net.inspection import find_fault
from octopii.net.tls import SECONDS_PER_DAY
from octopii.node.certificate import NodeTls, server_context
from octopii.wire.access import CertificateFields, NameMapping
from tests.node.authorities import CLIENT, MAPPING, NODES, ODD_NAMES, ROOT, SERVER, TEAM, Issued, authority, mount

NODE = Issued(TEAM, NODES)
OTHER = authority("other", ROOT)
PEERS = {"peers": {2: "127.0.0.1:5002"}}


def start(directory: Path, holder: Issued = NODE, settings: dict[str, Any] = MAPPING, **files: Any) -> NodeTls:
    """Load the files as a node does at its start."""
    context = server_context(Config(**mount(directory, holder, **files), **settings))
    assert context is not None
    return context


@pytest.mark.parametrize(
    "files",
    [
        {"ca": TEAM.pem, "chain": NODE.pem},
        {"ca": ROOT.pem},
        {"ca": ROOT.pem + TEAM.pem, "chain": NODE.pem},
        {"ca": ROOT.pem, "chain": NODE.chain + ROOT.pem},
        {"ca": ROOT.pem, "chain": ROOT.pem + TEAM.pem + NODE.pem},
        {"ca": OTHER.pem + TEAM.revocation_list() + TEAM.pem},
        {"chain": NODE.key_pem + NODE.chain, "key": NODE.chain + NODE.key_pem},
        {"ca": TEAM.certificate.public_bytes(Encoding.DER), "chain": NODE.certificate.public_bytes(Encoding.DER)},
    ],
    ids=["intermediate", "root", "both", "with root", "reversed", "bundle", "one file", "der"],
)
def test_chains_in_any_arrangement_work(tmp_path: Path, files: dict[str, bytes]) -> None:
    """The trusted authority may be the root or an intermediate."""
    assert start(tmp_path, **files).warning(time.time()) == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    "generate",
    [
        lambda: rsa.generate_private_key(65537, 2048),
        lambda: ec.generate_private_key(ec.SECP384R1()),
        ed25519.Ed25519PrivateKey.generate,
    ],
    ids=["rsa", "ec", "ed25519"],
)
def test_keys_in_any_format_work(tmp_path: Path, generate: Callable[[], Any]) -> None:
    """PKCS #1, SEC 1 and PKCS #8, as PEM and DER, also if an authority with another type of key comes first."""
    holder = Issued(TEAM, NODES, key=generate())
    is_old = not isinstance(holder.key, ed25519.Ed25519PrivateKey)
    old_form = PrivateFormat.TraditionalOpenSSL if is_old else PrivateFormat.PKCS8
    for encoding in (Encoding.PEM, Encoding.DER):
        for form in (old_form, PrivateFormat.PKCS8):
            key = holder.key.private_bytes(encoding, form, NoEncryption())
            assert start(tmp_path, holder, key=key, chain=TEAM.pem + holder.pem).warning(time.time()) == ""


SAVED: dict[str, Callable[[bytes], bytes]] = {
    "windows": lambda data: data.replace(b"\n", b"\r\n"),
    "byte order marks": lambda data: data.replace(b"-----BEGIN", b"\xef\xbb\xbf-----BEGIN"),
    "utf-16": lambda data: data.decode().encode("utf-16"),
    "utf-16 without a mark": lambda data: data.decode().encode("utf-16-be"),
    "utf-32": lambda data: data.decode().encode("utf-32"),
    "utf-16 in base64": lambda data: base64.b64encode(data.decode().encode("utf-16")),
    "indented": lambda data: textwrap.indent(data.decode(), "    ").encode(),
    "joined": lambda data: data.replace(b"-----\n-----", b"-" * 10).strip(),
    "one line": lambda data: data.replace(b"\n", b" "),
    "escaped": lambda data: data.replace(b"\n", b"\\n"),
    "commented": lambda data: data.replace(b"-----BEGIN", b"Bag Attributes\n  name: M\xfcller\n-----BEGIN"),
    "base64": base64.b64encode,
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("form", SAVED)
def test_files_work_as_people_save_them(tmp_path: Path, form: str) -> None:
    """No certificate of a file is skipped."""
    save = SAVED[form]
    context = start(tmp_path, ca=save(OTHER.pem + ROOT.pem), chain=save(NODE.chain), key=save(NODE.key_pem))
    assert context.current().cert_store_stats()["x509"] == 2


def test_a_copy_on_disk_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only Linux has files in memory."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    (tmp_path / "key").write_bytes(SAVED["indented"](NODE.key_pem))
    file = pem.PemFile(str(tmp_path / "key"))
    with file.path_with([file.key()]) as path:
        assert Path(path).read_bytes() == NODE.key_pem
        assert Path(path).parent.stat().st_mode & 0o077 == 0
    assert not Path(path).exists()


def test_a_client_takes_its_key_from_a_pipe(tmp_path: Path) -> None:
    """A shell's `<(command)` keeps the key off the disk."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as pipe:
            pipe.write(NODE.key_pem)
        ca, certificate, _ = mount(tmp_path, NODE).values()
        context = tls.TlsContext(ssl.PROTOCOL_TLS_CLIENT, tls.TlsFiles(ca, certificate, f"/dev/fd/{reading}"))
        context.current()
        assert not context.problem


def _with_password(form: PrivateFormat) -> bytes:
    return NODE.key.private_bytes(Encoding.PEM, form, BestAvailableEncryption(b"secret"))


FAULTS: dict[str, dict[str, Any]] = {
    r"lacks the extended key usage clientAuth; issue one with .*client auth": {
        "holder": Issued(TEAM, NODES, usages=[SERVER])
    },
    r"lacks the extended key usage serverAuth": {"holder": Issued(TEAM, NODES, usages=[CLIENT])},
    r"tls.crt has expired at .*; renew it": {"holder": Issued(TEAM, NODES, days=(-9, -1))},
    r"is not valid before .*check the clock": {"holder": Issued(TEAM, NODES, days=(1, 9))},
    r"is from 'CN=other', and no chain leads .*ca.crt": {"holder": Issued(OTHER, NODES)},
    r"is from 'CN=team', .*append the intermediates": {"ca": ROOT.pem, "chain": NODE.pem},
    r"'CN=old' in .*tls.crt has expired": {"holder": Issued(authority("old", ROOT, (-9, -1)), NODES), "ca": ROOT.pem},
    r"the revocation list in .*ca.crt has expired": {"ca": TEAM.pem + TEAM.revocation_list(days=(-9, -1))},
    r"the revocation list in .*ca.crt is not valid before .*check the clock": {
        "ca": TEAM.pem + TEAM.revocation_list(days=(1, 9))
    },
    r"'CN=new' in .*tls.crt is not valid before": {
        "holder": Issued(authority("new", ROOT, (1, 9)), NODES),
        "ca": ROOT.pem,
    },
    r"has revocation lists, but none of 'CN=team'": {"ca": ROOT.pem + ROOT.revocation_list()},
    r"was revoked in": {"ca": TEAM.pem + TEAM.revocation_list(NODE)},
    r"for 'mail.shop' is not that of a node: tls_node_names does not": {"holder": Issued(TEAM, "mail.shop")},
    r"for '\*.octopii.shop.svc' is not that of a node.*--tls-node-names": {"settings": PEERS},
    r"named 'node-2'; node 1 needs 'node-1'": {"holder": Issued(TEAM, subject="CN=node-2"), "settings": PEERS},
    r"not for the member '127.0.0.1:5001'": {"settings": {**MAPPING, "members": ["127.0.0.1:5001"]}},
    r"is for 'node-1', not for the member": {
        "holder": Issued(TEAM, subject="CN=node-1"),
        "settings": {"members": ["127.0.0.1:5001"]},
    },
    r"the key belongs to another certificate": {"key": Issued(TEAM, NODES).key_pem},
    r"tls.crt cannot be used: it has no certificate, only: PRIVATE KEY": {"chain": NODE.key_pem},
    r"tls.key cannot be used: it has no private key, only: CERTIFICATE": {"key": NODE.pem},
    r"the key has a password": {"key": _with_password(PrivateFormat.PKCS8)},
    r"has a password; remove it": {"key": _with_password(PrivateFormat.TraditionalOpenSSL)},
    r"ca.crt cannot be used: it is empty": {"ca": b""},
    r"a BEGIN line has no END line": {"chain": NODE.chain[:-40]},
    r"is not Base64": {"chain": NODE.pem.replace(b"\nM", b"\n?", 1)},
    r"ca.crt cannot be used: .*copy it again": {"ca": pem.Block("CERTIFICATE", b"nothing").encode()},
    r"neither PEM": {"ca": b"<html>Not found</html>"},
    r"openssl pkcs7 -print": {"ca": pkcs7.serialize_certificates([TEAM.certificate], Encoding.PEM)},
    r"openssl pkcs7 -inform der": {"ca": pkcs7.serialize_certificates([TEAM.certificate], Encoding.DER)},
    r"openssl pkcs12": {
        "chain": pkcs12.serialize_key_and_certificates(None, NODE.key, NODE.certificate, None, NoEncryption())
    },
}


@pytest.mark.parametrize("text", FAULTS)
def test_a_node_that_could_not_talk_to_itself_does_not_start(tmp_path: Path, text: str) -> None:
    """The error names file, cause and remedy."""
    with pytest.raises(ConfigError, match=text):
        start(tmp_path, **FAULTS[text])


@pytest.mark.slow
def test_the_limits_of_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a huge file nor a long chain takes long."""
    with pytest.raises(ConfigError, match="belongs to another certificate"):
        start(tmp_path, chain=ROOT.pem * tls.MAX_CHAIN_CERTIFICATES + NODE.pem)
    monkeypatch.setattr(pem, "MAX_FILE_BYTES", len(TEAM.pem) - 1)
    with pytest.raises(ConfigError, match="it has more than"):
        start(tmp_path)


def test_a_secret_that_all_can_read_names_the_setting_of_kubernetes(tmp_path: Path) -> None:
    """Its volume is read-only, so chmod would not help."""
    files = mount(tmp_path, NODE)
    Path(files["tls_key_file"]).chmod(0o644)
    with pytest.raises(ConfigError, match="defaultMode: 0440"):
        server_context(Config(**files, **MAPPING))


def test_a_single_node_of_1_0_only_warns(tmp_path: Path) -> None:
    """It has served its clients without clientAuth, because it dials nobody. With a peer it could not."""
    holder = Issued(TEAM, subject="CN=node-1", usages=[SERVER])
    assert "clientAuth" in start(tmp_path, holder, {}).warning(time.time())
    with pytest.raises(ConfigError, match="clientAuth"):
        start(tmp_path, holder, PEERS)


@pytest.mark.slow
def test_a_single_node_starts_with_the_certificate_of_a_web_server(tmp_path: Path) -> None:
    """In 1.0, it has served HTTP and its own process with it. A node that has a fitting one keeps that."""
    web = Issued(TEAM, "db.example.com")
    assert "is not that of a node" in start(tmp_path / "web", web, {}).warning(time.time())
    running = start(tmp_path / "node", Issued(TEAM, subject="CN=node-1"), {})
    before = running.current()
    mount(tmp_path / "node", web)
    assert (running.current() is before, "is not that of a node" in running.problem) == (True, True)


@pytest.mark.parametrize(
    ("lifetime", "quiet", "warns", "text"),
    [(1 / 24, 1 / 100, 1 / 480, "3 minutes"), (7, 2, 0.5, "12 hours"), (90, 15, 8, "8 days"), (825, 31, 29, "29 days")],
)
def test_the_warning_comes_when_a_renewal_is_overdue(
    tmp_path: Path, lifetime: float, quiet: float, warns: float, text: str
) -> None:
    """That is in the last tenth of the lifetime, and for at most 30 days."""
    holder = Issued(TEAM, NODES, days=(0, lifetime))
    context, end = start(tmp_path, holder), holder.certificate.not_valid_after_utc.timestamp()
    assert context.warning(end - quiet * SECONDS_PER_DAY) == ""
    assert f"tls.crt of node 1 expires in {text}" in context.warning(end - warns * SECONDS_PER_DAY)
    assert "has expired" in context.warning(end)


@pytest.mark.slow
def test_a_node_warns_of_all_that_its_certificate_needs(tmp_path: Path) -> None:
    """An authority that it does not need, or whose successor it trusts, causes no warning."""
    ending, now = authority("ending", ROOT, (-900, 1)), time.time()
    holder = Issued(ending, NODES)
    assert "'CN=ending' in" in start(tmp_path, holder, ca=ROOT.pem).warning(now)
    assert "ca.crt of node 1 expires in 24 hours" in start(tmp_path, holder, ca=ending.pem).warning(now)
    assert "revocation list" in start(tmp_path, ca=TEAM.pem + TEAM.revocation_list(days=(-30, 1))).warning(now)
    assert start(tmp_path, ca=ending.pem + TEAM.pem).warning(now) == ""
    renewed = Issued(ROOT, subject="CN=ending", key=ending.key, is_authority=True)
    assert start(tmp_path, holder, ca=renewed.pem).warning(now) == ""


@pytest.mark.parametrize("names", ["absent", *ODD_NAMES])
def test_the_warning_does_not_depend_on_alternative_names(tmp_path: Path, names: str) -> None:
    """Neither does the error for a certificate that has expired."""
    holder = Issued(TEAM, subject="CN=node-1", days=(-80, 1), extensions=ODD_NAMES.get(names, ()))
    warning = start(tmp_path, holder, PEERS).warning(time.time())
    assert warning.endswith("expires in 24 hours: run octopii certs renew node-1, and replace it")
    expired = Issued(TEAM, subject="CN=node-1", days=(-80, -1), extensions=ODD_NAMES.get(names, ()))
    assert "has expired" in find_fault(expired.certificate.public_bytes(Encoding.DER), time.time(), is_node=False)


def test_a_node_warns_if_it_cannot_read_when_something_expires(tmp_path: Path) -> None:
    """It starts, because OpenSSL accepts the files. An expiry that it does know of comes first."""
    now, odd_team = time.time(), ROOT.with_odd_version(TEAM.pem)
    own = start(tmp_path, chain=TEAM.with_odd_version(NODE.pem)).warning(now)
    assert re.search(r"cannot read the certificate \S+tls.crt \(.*version.*\), so it cannot warn", own)
    for files, text in (
        (
            {"ca": TEAM.pem + TEAM.with_odd_version(TEAM.revocation_list())},
            r"cannot read a revocation list in \S+ca.crt",
        ),
        ({"ca": odd_team, "chain": NODE.pem}, "cannot read the authority 'CN=team'"),
        ({"ca": ROOT.with_odd_version(ROOT.pem)}, "cannot read the authority 'CN=root'"),
    ):
        context = start(tmp_path, **files)
        assert re.search(text, context.warning(now))
        assert "tls.crt of node 1 expires in 24 hours" in context.warning(now + 89 * SECONDS_PER_DAY)


def test_an_authority_that_is_not_needed_may_be_unreadable(tmp_path: Path) -> None:
    """Bundles of public authorities have such certificates."""
    assert start(tmp_path, ca=ROOT.with_odd_version(OTHER.pem) + TEAM.pem).warning(time.time()) == ""


def test_a_node_follows_the_signature_of_an_intermediate_that_leads_to_its_ca_file(tmp_path: Path) -> None:
    """Another root has signed the same intermediate for longer, and the node does not know that root."""
    root = authority("root", days=(-900, 1))
    team = authority("team", root, days=(-900, 800))
    crossed = Issued(OTHER, subject="CN=team", key=team.key, days=(-900, 900), is_authority=True)
    holder = Issued(team, NODES)
    context = start(tmp_path, holder, ca=root.pem, chain=holder.chain + crossed.pem)
    assert "ca.crt of node 1 expires in 24 hours" in context.warning(time.time())


def test_a_node_follows_an_authority_whose_name_is_encoded_in_two_ways(tmp_path: Path) -> None:
    """OpenSSL takes a PrintableString and a UTF8String with the same text for the same name."""
    root = authority("root", days=(-900, 1))
    [(label, der)] = pem.parse(root.pem)
    printable = pem.Block(label, der.replace(b"\x0c\x04root", b"\x13\x04root")).encode()
    assert printable != root.pem
    context = start(tmp_path, Issued(root, NODES), ca=printable)
    assert "ca.crt of node 1 expires in 24 hours" in context.warning(time.time())


def test_a_node_tells_authorities_of_one_name_apart_by_their_keys(tmp_path: Path) -> None:
    """During a rotation there are two. The one that has signed nothing of the node's chain does not count."""
    old, new, now = authority("root"), authority("root"), time.time()
    team = authority("team", old, days=(-900, 1))
    crossed = Issued(new, subject="CN=team", key=team.key, days=(-900, 800), is_authority=True)
    holder = Issued(team, NODES)
    assert "expires in 24 hours" in start(tmp_path, holder, ca=old.pem, chain=holder.chain + crossed.pem).warning(now)
    assert start(tmp_path, ca=TEAM.pem + authority("root", days=(-900, 1)).pem).warning(now) == ""


def test_a_certificate_whose_key_cannot_sign_is_no_authority(tmp_path: Path) -> None:
    """It may still have the name of one."""
    namesake = Issued(OTHER, subject="CN=root", key=x25519.X25519PrivateKey.generate())
    assert start(tmp_path, ca=ROOT.pem + namesake.pem).warning(time.time()) == ""


def test_the_search_for_an_authority_tries_each_certificate_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renewals of a root with the same key have all signed each other, and here none is in the CA file."""
    renewals = [Issued(None, subject="CN=root", key=ROOT.key, is_authority=True) for _ in range(6)]
    checks, has_issued = [], inspection.has_issued
    monkeypatch.setattr(inspection, "has_issued", lambda *pair: checks.append(pair) or has_issued(*pair))
    chain = [each.certificate.public_bytes(Encoding.DER) for each in (NODE, TEAM, *renewals)]
    assert inspection.read_validities(chain, [], []).unread_authority == "'CN=root'"
    assert len(checks) <= len(chain) ** 2


def test_a_node_follows_an_authority_that_has_changed_its_key(tmp_path: Path) -> None:
    """The certificate for the new key has the same subject and issuer, but the root above it counts too."""

    def key_ids(own: bytes, issuer: bytes) -> list[x509.ExtensionType]:
        return [x509.SubjectKeyIdentifier(own), x509.AuthorityKeyIdentifier(issuer, None, None)]

    old = Issued(None, subject="CN=root", days=(-900, 1), is_authority=True, extensions=key_ids(b"old", b"old"))
    new = Issued(old, subject="CN=root", is_authority=True, extensions=key_ids(b"new", b"old"))
    holder = Issued(new, NODES, extensions=key_ids(b"node", b"new"))
    assert "ca.crt of node 1 expires in 24 hours" in start(tmp_path, holder, ca=old.pem).warning(time.time())


def test_a_revocation_list_that_only_openssl_reads_is_used(tmp_path: Path) -> None:
    """A running node takes the new files as it would at its start, and the other lists still end connections."""
    context, client = start(tmp_path), Issued(OTHER, "app.shop")
    first, odd = context.current(), TEAM.with_odd_version(TEAM.revocation_list())
    mount(tmp_path, NODE, ca=TEAM.pem + OTHER.pem + odd + OTHER.revocation_list(client))
    assert context.current() is not first
    assert "cannot read a revocation list" in context.warning(time.time())
    fields = CertificateFields(issuer="other", serial=client.certificate.serial_number, valid_until=2)
    assert "was revoked" in context.fault_of(NameMapping().identify(fields), 1)


@pytest.mark.slow
def test_a_node_does_not_switch_to_a_certificate_that_fails(tmp_path: Path) -> None:
    """It warns, and switches to the next good one."""
    context = start(tmp_path)
    first = context.current()
    for bad, text in ((Issued(TEAM, NODES, usages=[SERVER]), "clientAuth"), (Issued(TEAM, "a.b"), "tls_node_names")):
        mount(tmp_path, bad)
        assert context.current() is first
        assert text in context.warning(time.time())
    mount(tmp_path, Issued(TEAM, NODES))
    assert context.current() is not first
    assert context.warning(time.time()) == ""


def test_files_that_failed_are_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the authority's clock is ahead, a certificate becomes valid without a change of its file."""
    monkeypatch.setattr(tls, "RETRY_SECONDS", 0)
    context = start(tmp_path)
    first = context.current()
    mount(tmp_path, Issued(TEAM, NODES))
    with monkeypatch.context() as early:
        early.setattr(NodeTls, "_check_handshake", lambda *_: "is not valid yet")
        assert context.current() is first
    assert context.current() is not first


def test_a_revocation_list_counts_even_if_it_has_the_node(tmp_path: Path) -> None:
    """It ends no certificate of another authority that has the same serial number."""
    context = start(tmp_path)
    mount(tmp_path, NODE, ca=TEAM.pem + TEAM.revocation_list(NODE))
    context.current()
    assert "was revoked" in context.warning(time.time())
    for issuer, is_revoked in (("team", True), ("other", False)):
        fields = CertificateFields(issuer=issuer, serial=NODE.certificate.serial_number, valid_until=2)
        assert bool(context.fault_of(NameMapping().identify(fields), 1)) == is_revoked
