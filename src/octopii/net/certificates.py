"""Creates and inspects the files that TLS needs: a certificate authority, and certificates for nodes and clients.

Separate from `tls.py`, because running a client does not need it, and `cryptography` is slow to import.
"""

import datetime
import ipaddress
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from octopii.net.pem import parse
from octopii.net.tls import AUTHORITY_DAYS, CERTIFICATE_DAYS
from octopii.wire.access import ROLE_PREFIX, CertificateFields, ClientRole

_CLOCK_TOLERANCE = datetime.timedelta(minutes=5)  # accept certificates on hosts whose clocks are a little slow

_Extension = TypeVar("_Extension", bound=x509.ExtensionType)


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
    names = x509.load_pem_x509_certificate(pem).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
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
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(issuer.subject)
        .last_update(now - _CLOCK_TOLERANCE)
        .next_update(issuer.not_valid_after_utc)
    )
    serials = read_revoked(authority)
    for pem in certificates:
        certificate = x509.load_pem_x509_certificate(pem)
        if not _has_issued(issuer, certificate):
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


# --- inspecting -------------------------------------------------------------------------------------------------------


def read_fields(der: bytes) -> CertificateFields:
    """Return what a certificate states. Raises `ValueError`."""
    certificate = x509.load_der_x509_certificate(der)
    units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    alternatives = _extension(certificate, x509.SubjectAlternativeName) or x509.SubjectAlternativeName([])
    return CertificateFields(
        common_name=_common_name(certificate.subject),
        units=[str(unit.value) for unit in units],
        dns_names=alternatives.get_values_for_type(x509.DNSName),
        ip_addresses=[str(address) for address in alternatives.get_values_for_type(x509.IPAddress)],
        issuer=_common_name(certificate.issuer),
        serial=certificate.serial_number,
        valid_until=certificate.not_valid_after_utc.timestamp(),
    )


def _common_name(name: x509.Name) -> str:
    return next((str(each.value) for each in name.get_attributes_for_oid(NameOID.COMMON_NAME)), "")


def _extension(certificate: x509.Certificate, kind: type[_Extension]) -> _Extension | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def read_revoked(authority: bytes) -> frozenset[int]:
    """Return the serial numbers in the revocation lists of an authority's file. Raises `ValueError`."""
    lists = [block.der for block in parse(authority) if block.label == "X509 CRL"]
    return frozenset(serial for _, serial in revoked_certificates(lists))


def revoked_certificates(revocation_lists: Iterable[bytes]) -> frozenset[tuple[str, int]]:
    """Return the issuer's common name and the serial number of all in these lists (DER). Raises `ValueError`."""
    lists = [(each, _common_name(each.issuer)) for each in map(x509.load_der_x509_crl, revocation_lists)]
    return frozenset((issuer, revoked.serial_number) for each, issuer in lists for revoked in each)


def format_time(seconds: float) -> str:
    """Return seconds since 1970 as a date and time, for a message."""
    return f"{datetime.datetime.fromtimestamp(seconds, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"


def find_fault(der: bytes, now: float, *, is_node: bool) -> str:
    """Return why nobody accepts this certificate, whatever its issuer, as the end of a sentence; empty if not so."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        usages = _extension(certificate, x509.ExtendedKeyUsage)
    except ValueError:  # OpenSSL is less strict, and it decides
        return ""
    start, end = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    if end <= now:
        return f"has expired at {format_time(end)}; renew it"
    if now < start:
        return f"is not valid before {format_time(start)}, and it is {format_time(now)}; check the clock of this host"
    needed = {"serverAuth": ExtendedKeyUsageOID.SERVER_AUTH} if is_node else {}
    needed["clientAuth"] = ExtendedKeyUsageOID.CLIENT_AUTH
    if missing := [name for name, usage in needed.items() if usages is not None and usage not in usages]:
        labels = ", ".join(name.replace("Auth", " auth") for name in needed)
        return (
            f"lacks the extended key usage {' and '.join(missing)}; issue one with {' and '.join(needed)} "
            f"(in cert-manager, usages: [{labels}])"
        )
    return ""


def read_issuer(der: bytes) -> str:
    """Return the name of a certificate's issuer. Raises `ValueError`."""
    return x509.load_der_x509_certificate(der).issuer.rfc4514_string()


class Validity(NamedTuple):
    """The time in which a certificate or a revocation list is valid, in seconds since 1970."""

    what: str
    start: float
    end: float
    is_in_ca_file: bool


def read_validities(
    chain: Sequence[bytes], authorities: Sequence[bytes], revocation_lists: Sequence[bytes]
) -> list[Validity]:
    """Return the validity of `chain[0]`, and then of all that it depends on. All are DER. Raises `ValueError`.

    Other authorities do not count, such as the previous one during a rotation.
    """
    trusted, path = _load_readable(authorities), [x509.load_der_x509_certificate(chain[0])]
    candidates = [*trusted, *_load_readable(chain[1:])]
    while path[-1].issuer != path[-1].subject:
        issuers = [each for each in candidates if each not in path and _has_issued(each, path[-1])]
        if path[-1] in trusted:  # OpenSSL does not return to the chain
            issuers = [each for each in issuers if each in trusted]
        if not issuers:
            break
        path.append(max(issuers, key=lambda each: (each in trusted, each.not_valid_after_utc)))
    found = [
        Validity(
            f"the authority {each.subject.rfc4514_string()!r}",
            each.not_valid_before_utc.timestamp(),
            each.not_valid_after_utc.timestamp(),
            each in trusted,
        )
        for each in path
    ]
    lists = [
        Validity("the revocation list", each.last_update_utc.timestamp(), each.next_update_utc.timestamp(), True)
        for each in map(x509.load_der_x509_crl, revocation_lists)
        if each.issuer == path[0].issuer and each.next_update_utc is not None
    ]
    return found + sorted(lists, key=lambda each: each.end)[-1:]


def _load_readable(certificates: Iterable[bytes]) -> list[x509.Certificate]:
    """Bundles of public authorities have old certificates that `cryptography` warns of, or refuses."""
    loaded = []
    with warnings.catch_warnings(action="ignore"):
        for der in certificates:
            with suppress(ValueError, x509.InvalidVersion):
                loaded.append(x509.load_der_x509_certificate(der))
    return loaded


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True
