"""Creates the files that TLS needs: a certificate authority, and certificates for nodes and clients.

Separate from `tls.py`, because running a node or a client does not need it, and `cryptography` is slow to import.
"""

import datetime
import ipaddress
from collections.abc import Iterable

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from octopii.net.inspection import has_issued, read_revoked
from octopii.net.pem import parse
from octopii.net.tls import AUTHORITY_DAYS, CERTIFICATE_DAYS
from octopii.wire.access import ROLE_PREFIX, ClientRole

_CLOCK_TOLERANCE = datetime.timedelta(minutes=5)  # accept certificates on hosts whose clocks are a little slow


def create_authority(*, name: str, now: datetime.datetime, days: int = AUTHORITY_DAYS) -> tuple[bytes, bytes]:
    """Create an authority; returns (certificate and empty revocation list, key) as PEM. The key is not encrypted."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    certificate = (
        _builder(subject, subject, key.public_key(), now=now, days=days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem, private = certificate.public_bytes(serialization.Encoding.PEM), _private_pem(key)
    return revoke((), authority=pem, authority_key=private, now=now), private


def issue_certificate(
    name: str,
    *,
    authority: bytes,
    authority_key: bytes,
    now: datetime.datetime,
    days: int = CERTIFICATE_DAYS,
    role: ClientRole | None = None,
    own_key: bytes | None = None,
    hosts: Iterable[str] = (),
) -> tuple[bytes, bytes]:
    """Create a certificate for `name` ("node-1", "client-web"); returns (certificate, key) as PEM.

    `role` is what a client may do; a node has none. `own_key` is the key of an earlier certificate to keep. `hosts` are
    names and IP addresses of the node, which HTTP clients check.

    Raises `ValueError` if the authority's certificate, a key or a host is not valid.
    """
    issuer, signer = _load_authority(authority, authority_key)
    key = ec.generate_private_key(ec.SECP256R1()) if own_key is None else _load_key(own_key)
    units = [] if role is None else [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, ROLE_PREFIX + role.label)]
    subject = x509.Name([*units, x509.NameAttribute(NameOID.COMMON_NAME, name)])
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        _builder(subject, issuer.subject, key.public_key(), now=now, days=days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name), *map(_host_name, hosts)]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False)
        .sign(signer, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM), _private_pem(key)


def read_hosts(pem: bytes) -> list[str]:
    """Return the `hosts` of a certificate. Raises `ValueError`."""
    extensions = x509.load_pem_x509_certificate(pem).extensions
    try:
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [str(name.value) for name in names][1:]


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def revoke(certificates: Iterable[bytes], *, authority: bytes, authority_key: bytes, now: datetime.datetime) -> bytes:
    """Return the authority's file with these certificates added to its revocation list. All are PEM.

    The list is valid as long as the authority, so that nothing expires earlier.

    Raises `ValueError` if a file is not valid, or if the authority has not issued a certificate.
    """
    issuer, signer = _load_authority(authority, authority_key)
    serials = read_revoked(authority)
    # A list from a clock that is ahead would lock everyone out, so the date only moves on from the previous one.
    # It has to move, because OpenSSL uses the later of two lists in one file.
    lists = [x509.load_der_x509_crl(block.der) for block in parse(authority) if block.label == "X509 CRL"]
    previous = max((each.last_update_utc for each in lists), default=issuer.not_valid_before_utc)
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(issuer.subject)
        .last_update(min(previous + datetime.timedelta(seconds=1), now - _CLOCK_TOLERANCE))
        .next_update(issuer.not_valid_after_utc)
    )
    for pem in certificates:
        certificate = x509.load_pem_x509_certificate(pem)
        if not has_issued(issuer, certificate):
            raise ValueError("this authority has not issued the certificate")
        serials |= {certificate.serial_number}
    for serial in sorted(serials):
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now).build()
        builder = builder.add_revoked_certificate(entry)
    revocation_list = builder.sign(signer, hashes.SHA256())
    return issuer.public_bytes(serialization.Encoding.PEM) + revocation_list.public_bytes(serialization.Encoding.PEM)


def _load_authority(authority: bytes, authority_key: bytes) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    return x509.load_pem_x509_certificate(authority), _load_key(authority_key)


def _load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem, password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("a key is not an elliptic-curve key")
    return key


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    *,
    now: datetime.datetime,
    days: int,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_TOLERANCE)
        .not_valid_after(now + datetime.timedelta(days=days))
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
