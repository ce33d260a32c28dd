"""Reads what the `ssl` module does not tell about certificates: usages, lifetimes, issuers and revocations.

`cryptography` is slow to import, so import this module where it is needed.
"""

import datetime
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from octopii.net.pem import parse
from octopii.wire.access import CertificateFields

_Extension = TypeVar("_Extension", bound=x509.ExtensionType)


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
        issuers = [each for each in candidates if each not in path and has_issued(each, path[-1])]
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


def has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Whether the certificate has the issuer's name and signature."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True
