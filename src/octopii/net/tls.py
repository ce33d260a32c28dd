"""TLS between nodes and clients: mutual authentication, and TLS 1.3 only.

TLS checks that a trusted authority has issued a certificate: any in the CA file, also an intermediate without its root.
`wire/access.py` then says whose it is. The dialled host is not compared with it, so addresses may change.

The CA file may also contain the authority's revocation list (RFC 5280): whoever trusts the authority then knows which
certificates no longer count. All files are read again when they have changed.

`cryptography` is slow to import, so `inspection.py` is loaded only by nodes, and to explain an error.
"""

import math
import os
import ssl
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

import msgspec

from octopii.errors import BadCertificate, ConfigError
from octopii.wire.access import CertificateFields, NameMapping, PeerCertificate

AUTHORITY_DAYS = 3650
"""Default validity of a new authority, in days."""

CERTIFICATE_DAYS = 825
"""Default validity of a new certificate, in days."""

RETRY_SECONDS = 5.0
"""Seconds after which files that could not be used are tried again: a certificate may not have been valid yet. The
delay doubles each time."""

MAX_CHAIN_CERTIFICATES = 16
"""Certificates of a file among which the one for the key is searched. Real chains have up to five."""

CERTIFICATE_CHECK_SECONDS = 5.0
"""Seconds between two checks of the TLS files, and on a node also of the certificates of open connections."""

SECONDS_PER_DAY = 86_400

EXPIRY_WARNING_DAYS = 30
"""Days before the end of a certificate from which its holder warns, unless `EXPIRY_WARNING_SHARE` is shorter."""

EXPIRY_WARNING_SHARE = 0.1
"""Part of a certificate's lifetime in which its holder warns. cert-manager renews when a third is left."""

RENEWAL_ADVICE: Final = (
    "renew it, for example with octopii certs renew, and replace the client's file; no restart is needed"
)


def warning_time(start: float, end: float) -> float:
    """Return from when the renewal of something with this lifetime is overdue. All are seconds since 1970."""
    return end - min(EXPIRY_WARNING_DAYS * SECONDS_PER_DAY, EXPIRY_WARNING_SHARE * (end - start))


def describe_rest(seconds: float) -> str:
    """Return when something with this much time left expires, as the end of a sentence."""
    if seconds <= 0:
        return "has expired"
    for unit, length in (("days", SECONDS_PER_DAY), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"expires in {seconds / length:.0f} {unit}"
    return "expires within 2 minutes"


class TlsFiles(msgspec.Struct, frozen=True):
    """The files of one side: the trusted authorities and revocation lists, the own certificate chain, and its key."""

    ca: str
    certificate: str
    key: str

    def versions(self) -> list[tuple[int, ...] | None]:
        """Return values that change with the content or the permissions of the files, or the target of a link."""
        return [_file_version(path) for path in (self.ca, self.certificate, self.key)]


def _file_version(path: str) -> tuple[int, ...] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ctime_ns, found.st_ino, found.st_size, found.st_mode


class LoadedContext(ssl.SSLContext):
    """An `SSLContext` that knows what it was made of. The lists are DER; `chain` begins with the own certificate."""

    names: NameMapping
    chain: list[bytes]
    authorities: list[bytes]
    revocation_lists: list[bytes]


def load_context(protocol: int, files: TlsFiles, names: NameMapping) -> LoadedContext:
    """Create a context that requires a certificate of the peer. Raises `ConfigError` for files that cannot be used."""
    from octopii.net.pem import PemFile  # a client without TLS does not need it

    context = LoadedContext(protocol)
    context.names = names
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # our clients resume no sessions, and tickets make each handshake slower
    with _reading(f"the CA file {files.ca}", "tls_ca_file"):
        ca = PemFile(files.ca)
        authorities, lists = ca.certificates(), ca.revocation_lists()
        with ca.path_with([*authorities, *lists]) as path:
            context.load_verify_locations(cafile=path)
    context.authorities, context.revocation_lists = [each.der for each in authorities], [each.der for each in lists]
    if lists:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    with _reading(f"the certificate {files.certificate}", "tls_certificate_file"):
        own = PemFile(files.certificate)
        chain = own.certificates()
    pair = f"the certificate {files.certificate} with the key {files.key}"
    with _reading(f"the key {files.key}", "tls_certificate_file"):
        secret = PemFile(files.key)
        key = secret.key()
        _check_is_private(files.key)
    with _reading(pair, "tls_certificate_file"), secret.path_with([key]) as key_path:
        for first in chain[:MAX_CHAIN_CERTIFICATES]:  # some authorities put the root first
            ordered = [first, *(each for each in chain if each is not first)]
            with own.path_with(ordered) as path:
                if _is_pair(path, key_path):
                    context.load_cert_chain(path, key_path, password="")
                    context.chain = [each.der for each in ordered]
                    return context
        raise ValueError("the key belongs to another certificate; use the two files that were issued together")


def _is_pair(certificate: str, key: str) -> bool:
    """Use a context of its own, because one that has failed keeps the certificate if the key is of another type."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate, key, password="")
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            return False
        raise
    return True


@contextmanager
def _reading(what: str, field: str) -> Iterator[None]:
    try:
        yield
    except ConfigError:
        raise
    except ssl.SSLError as error:
        reason = (error.reason or "corrupt content").replace("_", " ").lower()
        remedy = "issue one with a stronger key or hash" if "too" in reason.split() else "copy it again"
        raise ConfigError(f"{what} cannot be used: {reason}; {remedy}", field=field) from error
    except (OSError, ValueError) as error:
        raise ConfigError(f"{what} cannot be used: {getattr(error, 'strerror', '') or error}", field=field) from error


def _check_is_private(key: str) -> None:
    """Refuse a key that others can read. As for PostgreSQL, the group of a key that belongs to root may read it."""
    found = os.stat(key)
    allowed = 0o740 if found.st_uid == 0 else 0o700
    if stat.S_IMODE(found.st_mode) & ~allowed & 0o777:
        is_secret = os.path.islink(os.path.join(os.path.dirname(key), "..data"))  # Kubernetes mounts it read-only
        remedy = "mount the secret with defaultMode: 0440, and set fsGroup" if is_secret else f"run chmod 600 {key}"
        text = f"others can read the key {key} (mode {stat.S_IMODE(found.st_mode):04o}): {remedy}"
        raise ConfigError(text, field="tls_key_file")


def peer_certificate(connection: ssl.SSLObject | ssl.SSLSocket | None) -> PeerCertificate | None:
    """Return the peer's certificate, with the rights that the connection's context gives it; None if there is none."""
    if connection is None or not (certificate := connection.getpeercert()):
        return None
    assert isinstance(connection.context, LoadedContext)
    return connection.context.names.identify(_fields_from_ssl(certificate))


def _fields_from_ssl(certificate: Mapping[str, Any]) -> CertificateFields:
    subject = [(key, str(value)) for part in certificate.get("subject", ()) for key, value in part]
    alternatives = certificate.get("subjectAltName", ())
    return CertificateFields(
        common_name=next((value for key, value in subject if key == "commonName"), ""),
        units=[value for key, value in subject if key == "organizationalUnitName"],
        dns_names=[value for kind, value in alternatives if kind == "DNS"],
        ip_addresses=[value.strip() for kind, value in alternatives if kind == "IP Address"],
        issuer=next((value for part in certificate["issuer"] for key, value in part if key == "commonName"), ""),
        serial=int(certificate["serialNumber"], 16),
        valid_until=ssl.cert_time_to_seconds(certificate["notAfter"]),
    )


def _read_revoked(context: LoadedContext) -> frozenset[tuple[str, int]]:
    """Skip a list that only OpenSSL can read: it still counts for new connections, and a node warns of it."""
    from octopii.net.inspection import revoked_certificates

    revoked: frozenset[tuple[str, int]] = frozenset()
    for each in context.revocation_lists:
        with suppress(ValueError):
            revoked |= revoked_certificates([each])
    return revoked


class TlsContext:
    """The TLS context of one side, which follows its files. Raises `ConfigError` if they cannot be used at first."""

    def __init__(self, protocol: int, files: TlsFiles, names: NameMapping | None = None) -> None:
        self.files: Final = files
        self._protocol = protocol
        self._names = names or NameMapping()
        self._versions = files.versions()
        self._retry_at = math.inf
        self._retry_delay = RETRY_SECONDS
        self._context = self._load()
        # Read when the files change: before, the handshake has checked it.
        self._revoked: frozenset[tuple[str, int]] = frozenset()
        self.problem: str = ""
        """Why the present files cannot be used. The context is then that of the earlier ones."""

    def _load(self) -> LoadedContext:
        return load_context(self._protocol, self.files, self._names)

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection. Reads the files again if they have changed."""
        versions = self.files.versions()
        if versions != self._versions or time.monotonic() >= self._retry_at:
            self._retry_delay = 2 * self._retry_delay if versions == self._versions else RETRY_SECONDS
            self._versions = versions  # first, because the files may change again while they are read
            try:
                context = self._load()
            except (ConfigError, ValueError) as error:  # for example, the key is not replaced yet
                self.problem = f"{error}; the earlier files remain in use"
                self._retry_at = time.monotonic() + self._retry_delay
            else:
                if self._protocol == ssl.PROTOCOL_TLS_SERVER:  # a client's calls would wait for the import
                    self._revoked = _read_revoked(context)
                self._context, self.problem, self._retry_at = context, "", math.inf
        return self._context

    def overdue_end(self, now: float) -> int:
        """Return the end of the certificate for new connections if its renewal is overdue, and otherwise 0."""
        from octopii.net.pem import read_lifetime

        self.current()
        try:
            start, end = read_lifetime(self._context.chain[0])
        except ValueError:  # no handshake succeeds with such a certificate, and that error says why
            return 0
        return end if warning_time(start, end) <= now else 0

    def identify(self, certificate: Mapping[str, Any]) -> PeerCertificate:
        """Return the rights of a verified certificate, given in the form of the `ssl` module."""
        return self._names.identify(_fields_from_ssl(certificate))

    def fault_of(self, certificate: PeerCertificate, now: float) -> str:
        """Return what has become of the certificate of an open connection; empty if it is still valid.

        For a new connection, the handshake has checked it.
        """
        if certificate.fields.valid_until <= now:
            return f"the certificate of {certificate.name} has expired"
        if (certificate.fields.issuer, certificate.fields.serial) in self._revoked:
            return f"the certificate of {certificate.name} was revoked"
        return ""

    def explain(self, error: BadCertificate) -> BadCertificate:
        """Return a client's error with the cause, if that is its own certificate: TLS does not always tell it."""
        from octopii.net.inspection import find_fault

        fault = find_fault(self._context.chain[0], time.time(), is_node=False)
        return BadCertificate(f"the certificate {self.files.certificate} {fault}") if fault else error
