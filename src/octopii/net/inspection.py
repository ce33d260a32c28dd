"""Reads what the `ssl` module does not tell about certificates: usages, lifetimes, issuers and revocations.

`cryptography` is slow to import, so import this module where it is needed.
"""

import datetime
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from octopii.net.pem import parse
from octopii.wire.access import CertificateFields

_Extension = TypeVar("_Extension", bound=x509.ExtensionType)


@contextmanager
def _as_value_errors() -> Iterator[None]:
    """`cryptography` refuses some files that OpenSSL accepts, and not all of its errors for that are a `ValueError`."""
    try:
        yield
    except (x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(str(error)) from error


@_as_value_errors()
def read_fields(der: bytes) -> CertificateFields:
    """Return what a certificate states. Raises `ValueError`."""
    certificate = x509.load_der_x509_certificate(der)
    units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    alternatives = _extension(certificate, x509.SubjectAlternativeName) or ()
    return CertificateFields(
        common_name=_common_name(certificate.subject),
        units=[str(unit.value) for unit in units],
        dns_names=[name.value for name in alternatives if isinstance(name, x509.DNSName)],
        ip_addresses=[str(name.value) for name in alternatives if isinstance(name, x509.IPAddress)],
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
    lists = [(each, _common_name(each.issuer)) for each in map(_load_revocation_list, revocation_lists)]
    return frozenset((issuer, revoked.serial_number) for each, issuer in lists for revoked in each)


@_as_value_errors()
def _load_revocation_list(der: bytes) -> x509.CertificateRevocationList:
    loaded = x509.load_der_x509_crl(der)
    _ = loaded.issuer  # a name is parsed when it is first used
    return loaded


def format_time(seconds: float) -> str:
    """Return seconds since 1970 as a date and time, for a message."""
    return f"{datetime.datetime.fromtimestamp(seconds, datetime.UTC):%Y-%m-%d %H:%M:%S} UTC"


def describe_future_start(start: float, now: float) -> str:
    """Return that a certificate or a revocation list is not valid yet, and what to do, as the end of a sentence."""
    return (
        f"is not valid before {format_time(start)}, and it is {format_time(now)}; check the clock of this host, "
        "or create it again on a computer whose clock is right"
    )


def find_fault(der: bytes, now: float, *, is_node: bool) -> str:
    """Return why nobody accepts this certificate, whatever its issuer, as the end of a sentence; empty if not so."""
    try:
        return _find_fault(der, now, is_node=is_node)
    except ValueError:  # OpenSSL is less strict, and the caller reports its error
        return ""


@_as_value_errors()
def _find_fault(der: bytes, now: float, *, is_node: bool) -> str:
    certificate = x509.load_der_x509_certificate(der)
    start, end = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    if end <= now:
        return f"has expired at {format_time(end)}; renew it"
    if now < start:
        return describe_future_start(start, now)
    usages = _extension(certificate, x509.ExtendedKeyUsage)
    needed = {"serverAuth": ExtendedKeyUsageOID.SERVER_AUTH} if is_node else {}
    needed["clientAuth"] = ExtendedKeyUsageOID.CLIENT_AUTH
    if missing := [name for name, usage in needed.items() if usages is not None and usage not in usages]:
        labels = ", ".join(name.replace("Auth", " auth") for name in needed)
        return (
            f"lacks the extended key usage {' and '.join(missing)}; issue one with {' and '.join(needed)} "
            f"(in cert-manager, usages: [{labels}])"
        )
    return ""


@_as_value_errors()
def read_issuer(der: bytes) -> str:
    """Return the name of a certificate's issuer. Raises `ValueError`."""
    return x509.load_der_x509_certificate(der).issuer.rfc4514_string()


class Validity(NamedTuple):
    """The time in which a certificate or a revocation list is valid, in seconds since 1970."""

    what: str
    start: float
    end: float
    is_in_ca_file: bool


class Validities(NamedTuple):
    """The lifetimes of a certificate and of what it depends on, as far as they can be read."""

    common_name: str
    found: list[Validity]
    """The first is that of the certificate itself."""
    unread_authority: str
    """The name of the issuer at which the path ends before it has reached the CA file; empty if it gets there."""
    list_error: str
    """Why a revocation list cannot be read; empty if all can."""


@_as_value_errors()
def read_validities(
    chain: Sequence[bytes], authorities: Sequence[bytes], revocation_lists: Sequence[bytes]
) -> Validities:
    """Return the validity of `chain[0]`, and then of all that it depends on. All are DER.

    Other authorities do not count, such as the previous one during a rotation. No extension is read, so an unusual one
    hides no expiry. Raises `ValueError` if `chain[0]` cannot be read.
    """
    own, trusted = x509.load_der_x509_certificate(chain[0]), _load_readable(authorities)
    path = _find_path(own, trusted, _load_readable(chain[1:]))
    found = [
        Validity(
            f"the authority {each.subject.rfc4514_string()!r}",
            each.not_valid_before_utc.timestamp(),
            each.not_valid_after_utc.timestamp(),
            each in trusted,
        )
        for each in path
    ]
    lists, list_error = [], ""
    for der in revocation_lists:
        try:
            each = _load_revocation_list(der)
        except ValueError as error:
            list_error = str(error)
            continue
        if each.issuer == own.issuer and each.next_update_utc is not None:
            start, end = each.last_update_utc.timestamp(), each.next_update_utc.timestamp()
            lists.append(Validity("the revocation list", start, end, True))
    found += sorted(lists, key=lambda each: each.end)[-1:]
    unread_authority = "" if path[-1] in trusted else repr(path[-1].issuer.rfc4514_string())
    return Validities(_common_name(own.subject), found, unread_authority, list_error)


def _find_path(
    own: x509.Certificate, trusted: Sequence[x509.Certificate], intermediates: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return a certificate and the authorities above it. A path that reaches a trusted one is preferred."""
    tried = set[x509.Certificate]()

    def path_from(last: x509.Certificate) -> list[x509.Certificate]:
        tried.add(last)
        if last in trusted and last.issuer == last.subject:
            return [last]
        candidates = trusted if last in trusted else [*trusted, *intermediates]  # no way leads back to the chain
        issuers = [each for each in candidates if each not in tried and has_issued(each, last)]
        issuers.sort(key=lambda each: (each in trusted, each.not_valid_after_utc), reverse=True)
        dead_end: list[x509.Certificate] = []
        for issuer in issuers:
            if issuer not in tried:
                above = path_from(issuer)
                if above[-1] in trusted:
                    return [last, *above]
                dead_end = dead_end or above
        return [last, *dead_end]

    return path_from(own)


def _load_readable(certificates: Iterable[bytes]) -> list[x509.Certificate]:
    """Bundles of public authorities have old certificates that `cryptography` warns of, or refuses."""
    loaded = []
    with warnings.catch_warnings(action="ignore"):
        for der in certificates:
            with suppress(ValueError), _as_value_errors():  # if it is needed, the path ends too early
                certificate = x509.load_der_x509_certificate(der)
                _ = certificate.subject, certificate.issuer  # names are parsed when they are first used
                loaded.append(certificate)
    return loaded


def has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Whether the certificate has the issuer's name and signature.

    Like OpenSSL, and unlike `verify_directly_issued_by`, this ignores in which string types the names are encoded.
    """
    try:
        key: Any = issuer.public_key() if certificate.issuer == issuer.subject else None
        if not hasattr(key, "verify"):  # another name, or a key that cannot sign
            return False
        scheme, digest = certificate.signature_algorithm_parameters, certificate.signature_hash_algorithm
        # ECDSA includes its hash, RSA takes a padding and a hash, DSA only a hash, and EdDSA neither.
        details = [scheme] if isinstance(scheme, ECDSA) else [each for each in (scheme, digest) if each is not None]
        key.verify(certificate.signature, certificate.tbs_certificate_bytes, *details)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True
