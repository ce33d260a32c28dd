"""Stands in for cert-manager with an issuer of the kind `ca`: writes the secret of each Certificate."""

import base64
import datetime
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.integration.kubernetes.control_plane import ControlPlane

_PURPOSES = {"server auth": ExtendedKeyUsageOID.SERVER_AUTH, "client auth": ExtendedKeyUsageOID.CLIENT_AUTH}
_PEM = serialization.Encoding.PEM


class Issuer:
    """A certificate authority. What it issues has DNS names and an empty subject."""

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string("CN=company-ca")
        identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        builder = self._builder(self._name, self._key, is_ca=True).add_extension(identifier, critical=False)
        self._certificate = builder.sign(self._key, hashes.SHA256())

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, *, is_ca: bool) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        usage = x509.KeyUsage(True, False, False, False, False, is_ca, False, False, False)
        return (
            x509.CertificateBuilder(self._name, subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(now)
            .not_valid_after(now + datetime.timedelta(days=90))
            .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
            .add_extension(usage, critical=True)
        )

    def issue(self, plane: ControlPlane, spec: Any) -> None:
        """Create the secret that the `spec` of a Certificate asks for."""
        key = ec.generate_private_key(ec.SECP256R1())
        purposes = [_PURPOSES[usage] for usage in spec["usages"] if usage in _PURPOSES]
        certificate = (
            self._builder(x509.Name([]), key, is_ca=False)
            .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, spec["dnsNames"])), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        files = {
            "ca.crt": self._certificate.public_bytes(_PEM),
            "tls.crt": certificate.public_bytes(_PEM),
            "tls.key": key.private_bytes(
                _PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
            ),
        }
        data = {name: base64.b64encode(content).decode() for name, content in files.items()}
        plane.create("secrets", spec["secretName"], type="kubernetes.io/tls", data=data)
