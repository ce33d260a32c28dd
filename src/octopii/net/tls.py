"""TLS between nodes and clients: mutual authentication, TLS 1.3 only, one certificate authority per cluster.

The common name of a certificate identifies its owner: "node-<id>" or "client-<name>". An organizational unit names the
role of a client (`wire/access.py`). Host names are not checked, so addresses may change. `certificates.py` creates the
files.

The CA file may also contain the authority's revocation list (RFC 5280): whoever trusts the authority then knows which
certificates no longer count. All files are read again when they have changed.
"""

import os
import ssl
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from octopii.config import Config
from octopii.errors import ConfigError
from octopii.paths import resolve_path
from octopii.wire.access import ClientRole, role_from_units
from octopii.wire.handshake import is_node_certificate_name

AUTHORITY_DAYS = 3650
"""Default validity of a new authority, in days."""

CERTIFICATE_DAYS = 825
"""Default validity of a new certificate, in days."""


REVOCATION_LIST_MARK = b"-----BEGIN X509 CRL-----"
"""Begins a revocation list in a PEM file."""

EXPIRY_WARNING_DAYS = 30
"""Days before the end of its certificate from which a node warns."""


class PeerCertificate(msgspec.Struct, frozen=True):
    """What a node needs to know of a peer's verified certificate. A node's certificate has the role `ADMIN`.

    `valid_until` is in seconds since 1970.
    """

    name: str
    role: ClientRole
    serial: int
    valid_until: float


def peer_certificate(certificate: Mapping[str, Any] | None) -> PeerCertificate | None:
    """Read a peer's certificate in the form that the `ssl` module gives. Return None if it has no common name."""
    if not certificate:
        return None
    fields = [(key, str(value)) for part in certificate.get("subject", ()) for key, value in part]
    name = next((value for key, value in fields if key == "commonName"), None)
    if name is None:
        return None
    units = (value for key, value in fields if key == "organizationalUnitName")
    return PeerCertificate(
        name,
        ClientRole.ADMIN if is_node_certificate_name(name) else role_from_units(units),
        serial=int(certificate["serialNumber"], 16),
        valid_until=ssl.cert_time_to_seconds(certificate["notAfter"]),
    )


def certificate_name(certificate: Mapping[str, Any] | None) -> str | None:
    """Return the common name in a peer's certificate."""
    found = peer_certificate(certificate)
    return found.name if found is not None else None


# `cryptography` is slow to import, and most processes do not need it.


def read_certificate(pem: bytes) -> PeerCertificate:
    """Read a certificate from a file. Raises `ValueError`."""
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    certificate = x509.load_pem_x509_certificate(pem)
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    units = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    return PeerCertificate(
        str(names[0].value) if names else "",
        role_from_units(str(unit.value) for unit in units),
        serial=certificate.serial_number,
        valid_until=certificate.not_valid_after_utc.timestamp(),
    )


def read_revoked(authority: bytes) -> frozenset[int]:
    """Return the serial numbers in the revocation lists of an authority's file (PEM). Raises `ValueError`."""
    from cryptography import x509

    lists = authority.split(REVOCATION_LIST_MARK)[1:]
    return frozenset(
        revoked.serial_number for part in lists for revoked in x509.load_pem_x509_crl(REVOCATION_LIST_MARK + part)
    )


class TlsFiles(msgspec.Struct, frozen=True):
    """The files of one side, as PEM: the cluster's CA with its revocation list, the own certificate, and its key."""

    ca: str
    certificate: str
    key: str

    def versions(self) -> list[tuple[int, ...] | None]:
        """Return values that change with the content or the permissions of the files."""
        return [_file_version(path) for path in (self.ca, self.certificate, self.key)]


def _file_version(path: str) -> tuple[int, ...] | None:
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ctime_ns, found.st_ino, found.st_size, found.st_mode


class TlsContext:
    """The TLS context of one side, which follows its files. Raises `ConfigError` if they cannot be used at first."""

    def __init__(self, protocol: int, files: TlsFiles, *, verify_mode: ssl.VerifyMode = ssl.CERT_REQUIRED) -> None:
        self.files: Final = files
        self._protocol = protocol
        self._verify_mode = verify_mode
        self._versions = files.versions()
        self._context = self._create()
        self._revoked: frozenset[int] = frozenset()  # read when the files change: before, the handshake has checked it
        self._own: PeerCertificate | None = None
        self.problem: str = ""
        """Why the present files cannot be used. The context is then that of the earlier ones."""

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection. Reads the files again if they have changed."""
        versions = self.files.versions()
        if versions != self._versions:
            self._versions = versions  # first, because the files may change again while they are read
            try:
                context, revoked = self._create(), read_revoked(Path(self.files.ca).read_bytes())
                own = read_certificate(Path(self.files.certificate).read_bytes())
            except (ConfigError, OSError, ValueError) as error:  # for example, the key is not replaced yet
                self.problem = f"{error}; the earlier files remain in use"
            else:
                self._context, self._revoked, self._own, self.problem = context, revoked, own, ""
        return self._context

    @property
    def valid_until(self) -> float:
        """The end of the own certificate, in seconds since 1970."""
        if self._own is None:
            self._own = read_certificate(Path(self.files.certificate).read_bytes())
        return self._own.valid_until

    def fault_of(self, certificate: PeerCertificate, now: float) -> str:
        """Return what has become of the certificate of an open connection; empty if it is still valid.

        For a new connection, the handshake has checked it.
        """
        if certificate.valid_until <= now:
            return f"the certificate of {certificate.name} has expired"
        if certificate.serial in self._revoked:
            return f"the certificate of {certificate.name} was revoked"
        return ""

    def _create(self) -> ssl.SSLContext:
        files = self.files
        context = ssl.SSLContext(self._protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = self._verify_mode
        if self._protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # our clients resume no sessions, and tickets make each handshake slower
        try:
            context.load_verify_locations(cafile=files.ca)
            if REVOCATION_LIST_MARK in Path(files.ca).read_bytes():
                context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        except (OSError, ssl.SSLError) as error:
            raise ConfigError(f"the CA file {files.ca} cannot be used: {error}", field="tls_ca_file") from error
        try:
            _check_is_private(files.key)
            context.load_cert_chain(certfile=files.certificate, keyfile=files.key)
        except (OSError, ssl.SSLError) as error:
            text = f"the certificate {files.certificate} with the key {files.key} cannot be used: {error}"
            raise ConfigError(text, field="tls_certificate_file") from error
        return context


def _check_is_private(key: str) -> None:
    """Refuse a key that others can read. As for PostgreSQL, the group of a key that belongs to root may read it."""
    found = os.stat(key)
    allowed = 0o740 if found.st_uid == 0 else 0o700
    if stat.S_IMODE(found.st_mode) & ~allowed & 0o777:
        text = f"others can read the key {key} (mode {stat.S_IMODE(found.st_mode):04o}): run chmod 600 {key}"
        raise ConfigError(text, field="tls_key_file")


def server_context(config: Config, *, verify_mode: ssl.VerifyMode = ssl.CERT_REQUIRED) -> TlsContext | None:
    """Return the TLS context for accepting connections, or None without TLS; raises `ConfigError` for bad files."""
    return _context(config, ssl.PROTOCOL_TLS_SERVER, verify_mode)


def client_context(config: Config) -> TlsContext | None:
    """Return the TLS context for dialling other nodes, or None without TLS; raises `ConfigError` for bad files."""
    return _context(config, ssl.PROTOCOL_TLS_CLIENT, ssl.CERT_REQUIRED)


def _context(config: Config, protocol: int, verify_mode: ssl.VerifyMode) -> TlsContext | None:
    if not config.uses_tls:
        return None
    paths = config.tls_ca_file, config.tls_certificate_file, config.tls_key_file
    files = TlsFiles(*(resolve_path(path) for path in paths if path is not None))
    return TlsContext(protocol, files, verify_mode=verify_mode)
