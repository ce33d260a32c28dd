"""Certificates as cert-manager and the authorities of companies issue them, and secrets as Kubernetes mounts them."""

import datetime
import ipaddress
import itertools
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID

from octopii.net.pem import Block, parse

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH

NODES = "*.octopii.shop.svc"
MAPPING: dict[str, Any] = {"tls_node_names": [NODES], "tls_clients": {"app.shop": "write", "ops.shop": "admin"}}

ODD_NAMES = {
    what: [x509.UnrecognizedExtension(ExtensionOID.SUBJECT_ALTERNATIVE_NAME, bytes.fromhex(der))]
    for what, der in {"no name": "3000", "EDI party": "3007a505a1030c0161"}.items()
}
"""Alternative names that OpenSSL accepts, and that `cryptography` may refuse."""

_ECDSA_WITH_SHA256 = bytes.fromhex("300a06082a8648ce3d040302")

_versions = itertools.count()


def in_days(days: float) -> datetime.datetime:
    """Return a time that is counted from now."""
    return datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)


class Issued:
    """A certificate with its key. `days` are its start and its end, from now; without an issuer it is a root."""

    def __init__(
        self,
        issuer: "Issued | None",
        *names: str,
        subject: str = "",
        days: tuple[float, float] = (-0.01, 90),
        usages: Sequence[x509.ObjectIdentifier] = (SERVER, CLIENT),
        key: Any = None,
        serial: int = 0,
        is_authority: bool = False,
        extensions: Sequence[x509.ExtensionType] = (),
    ) -> None:
        self.issuer, self.key = issuer, key or ec.generate_private_key(ec.SECP256R1())
        name, serial = x509.Name.from_rfc4514_string(subject), serial or x509.random_serial_number()
        signer = issuer.certificate.subject if issuer else name
        builder = x509.CertificateBuilder(signer, name, self.key.public_key(), serial, *map(in_days, days))
        builder = builder.add_extension(x509.BasicConstraints(is_authority, None), critical=True)
        if names:
            found = [x509.IPAddress(ipaddress.ip_address(n)) if n[-1].isdigit() else x509.DNSName(n) for n in names]
            builder = builder.add_extension(x509.SubjectAlternativeName(found), critical=not subject)
        if usages and not is_authority:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        self.certificate = builder.sign((issuer or self).key, hashes.SHA256())
        self.pem = self.certificate.public_bytes(Encoding.PEM)

    @property
    def chain(self) -> bytes:
        """This certificate and its intermediates."""
        return self.pem + (self.issuer.chain if self.issuer and self.issuer.issuer else b"")

    @property
    def key_pem(self) -> bytes:
        """The key in PKCS #8."""
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def revocation_list(self, *revoked: "Issued", days: tuple[float, float] = (-0.01, 7)) -> bytes:
        """Return a revocation list of this authority."""
        builder = x509.CertificateRevocationListBuilder(self.certificate.subject, *map(in_days, days))
        for each in revoked:
            entry = x509.RevokedCertificateBuilder(each.certificate.serial_number, in_days(-0.01))
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(Encoding.PEM)

    def with_odd_version(self, pem: bytes) -> bytes:
        """Sign a certificate or a revocation list again, with a version that only OpenSSL accepts."""
        [(label, der)] = parse(pem)
        if label == "CERTIFICATE":
            content = x509.load_der_x509_certificate(der).tbs_certificate_bytes.replace(b"\2\1\2", b"\2\1\1", 1)
        else:
            content = x509.load_der_x509_crl(der).tbs_certlist_bytes.replace(b"\2\1\1", b"\2\1\0", 1)
        signature = b"\0" + self.key.sign(content, ec.ECDSA(hashes.SHA256()))
        body = content + _ECDSA_WITH_SHA256 + bytes([3, len(signature)]) + signature
        length = len(body).to_bytes(1 if len(body) < 256 else 2)
        return Block(label, bytes([0x30, 0x80 + len(length)]) + length + body).encode()


def authority(name: str, issuer: Issued | None = None, days: tuple[float, float] = (-900, 900)) -> Issued:
    """Return a root, or an intermediate."""
    return Issued(issuer, subject=f"CN={name}", days=days, is_authority=True)


ROOT = authority("root")
TEAM = authority("team", ROOT)


def mount(
    directory: Path, holder: Issued, *, ca: bytes = TEAM.pem, chain: bytes | None = None, key: bytes | None = None
) -> dict[str, Any]:
    """Write or replace a secret in one step, as the kubelet does. Return the three settings for its files."""
    version, link = directory / f"..{next(_versions)}", directory / "..data"
    version.mkdir(parents=True)
    earlier = link.resolve() if link.exists() else None
    files = {
        "ca.crt": ca,
        "tls.crt": holder.chain if chain is None else chain,
        "tls.key": holder.key_pem if key is None else key,
    }
    for name, content in files.items():
        (version / name).write_bytes(content)
        (version / name).chmod(0o600)
        if earlier is None:
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..new").symlink_to(version.name)
    (directory / "..new").replace(link)
    if earlier is not None:
        shutil.rmtree(earlier)
    settings = "tls_ca_file", "tls_certificate_file", "tls_key_file"
    return {setting: str(directory / name) for setting, name in zip(settings, files, strict=True)}
