"""A minimal certificate authority (CA) for trials and tests. Requires the ``cryptography`` package.

The CA is stored in ``DIR/ca.crt`` and ``DIR/ca.key``. Each node and each user gets a subdirectory with the
files that it needs: ``ca.crt``, ``tls.crt`` and ``tls.key``.
"""

import os
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftkv.base.certificate_names import NODE_URI

LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
CA_VALIDITY_DAYS = 3650
DEFAULT_VALIDITY_DAYS = 365

# Certificates are backdated to tolerate clock skew.
_BACKDATING = timedelta(hours=1)

# X.520 limits a common name to this many characters.
_MAX_COMMON_NAME_CHARS = 64


class CertificatePaths(NamedTuple):
    """The paths of an issued certificate, its key and its CA. The files are in PEM format."""

    ca: Path
    certificate: Path
    key: Path


class CertificateAuthority:
    """A CA that is loaded from ``directory``, or created there if it doesn't exist.

    ``path`` is the CA's own certificate, which clients need to verify the nodes.

    The constructor raises ``OSError``, or ``ValueError`` if the existing CA files are invalid.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.path = directory / "ca.crt"
        key_path = directory / "ca.key"
        self.already_existed = self.path.exists() or key_path.exists()
        if self.already_existed:
            key = load_pem_private_key(key_path.read_bytes(), password=None)
            if not isinstance(key, ec.EllipticCurvePrivateKey):
                raise ValueError(f"{key_path} isn't a key that raftkv cert has created")
            self._key = key
            self._certificate = x509.load_pem_x509_certificate(self.path.read_bytes())
            return
        directory.mkdir(parents=True, exist_ok=True)
        self._key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "raftkv trial CA")])
        self._certificate = (
            _make_cert_builder(
                subject=name, issuer=name, key=self._key, ca_key=self._key, days=CA_VALIDITY_DAYS
            )
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_build_key_usage(is_ca=True), critical=True)
            .sign(self._key, hashes.SHA256())
        )
        _write_private_file(key_path, _key_to_pem(self._key))
        self.path.write_bytes(self._certificate.public_bytes(Encoding.PEM))

    def issue_node_cert(self, hosts: Sequence[str], days: float = DEFAULT_VALIDITY_DAYS) -> CertificatePaths:
        """Issue a node certificate that is valid for ``hosts`` and the loopback addresses.

        ``hosts`` are names or addresses. The certificate's directory is named after the first host.
        """
        alt_names = [_to_subject_alt_name(host) for host in dict.fromkeys((*hosts, *LOOPBACK_HOSTS))]
        key_usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        # ``NODE_URI`` distinguishes a node's certificate from a user's.
        return self._issue_cert(
            hosts[0], [*alt_names, x509.UniformResourceIdentifier(NODE_URI)], key_usages, days
        )

    def issue_user_cert(self, name: str, days: float = DEFAULT_VALIDITY_DAYS) -> CertificatePaths:
        """Issue a client certificate for the user ``name``."""
        return self._issue_cert(name, [], [ExtendedKeyUsageOID.CLIENT_AUTH], days)

    def _issue_cert(
        self,
        name: str,
        alt_names: list[x509.GeneralName],
        key_usages: list[x509.ObjectIdentifier],
        days: float,
    ) -> CertificatePaths:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_MAX_COMMON_NAME_CHARS])])
        builder = (
            _make_cert_builder(subject, self._certificate.subject, key, self._key, days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_build_key_usage(is_ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(key_usages), critical=False)
        )
        if alt_names:
            builder = builder.add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        cert_dir = self.directory / name
        cert_dir.mkdir(exist_ok=True)
        paths = CertificatePaths(cert_dir / "ca.crt", cert_dir / "tls.crt", cert_dir / "tls.key")
        paths.ca.write_bytes(self._certificate.public_bytes(Encoding.PEM))
        paths.certificate.write_bytes(certificate.public_bytes(Encoding.PEM))
        _write_private_file(paths.key, _key_to_pem(key))
        return paths


def _make_cert_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    ca_key: ec.EllipticCurvePrivateKey,
    days: float,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATING)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
    )


def _build_key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _to_subject_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_to_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    data: bytes = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return data


def _write_private_file(path: Path, data: bytes) -> None:
    """Write a new file with mode 0600, so that other users can't read it at any time."""
    path.unlink(missing_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
