"""Creates a CA and certificates for trials and tests. Needs ``cryptography``.

``DIR/ca.crt`` and ``DIR/ca.key`` are the CA. Each host and each user gets a directory with everything that
its node or its clients need: ``ca.crt``, ``tls.crt`` and ``tls.key``.
"""

from __future__ import annotations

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

LOOPBACK = ("localhost", "127.0.0.1", "::1")
CA_VALIDITY_DAYS = 3650
DEFAULT_VALIDITY_DAYS = 365

# Certificates are valid from this long ago, because clocks differ.
_BACKDATING = timedelta(hours=1)

# X.520 limits a common name to this many characters.
_MAX_COMMON_NAME_CHARS = 64


class CertificatePaths(NamedTuple):
    """The paths of an issued certificate, its key and its CA. The files are in PEM format."""

    ca: Path
    certificate: Path
    key: Path


class CertificateAuthority:
    """The CA in ``directory``, which is created if it doesn't exist.

    Raises ``OSError``, or ``ValueError`` if the files there aren't a CA's.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.path = directory / "ca.crt"
        key_path = directory / "ca.key"
        self.is_reused = self.path.exists() or key_path.exists()
        if self.is_reused:
            key = load_pem_private_key(key_path.read_bytes(), None)
            if not isinstance(key, ec.EllipticCurvePrivateKey):
                raise ValueError(f"{key_path} isn't a key that raftkv cert has created")
            self._key, self._certificate = key, x509.load_pem_x509_certificate(self.path.read_bytes())
            return
        directory.mkdir(parents=True, exist_ok=True)
        self._key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "raftkv trial CA")])
        self._certificate = (
            _make_cert_builder(name, name, self._key, self._key, CA_VALIDITY_DAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_build_key_usage(is_ca=True), critical=True)
            .sign(self._key, hashes.SHA256())
        )
        _write_secret(key_path, _key_to_pem(self._key))
        self.path.write_bytes(self._certificate.public_bytes(Encoding.PEM))

    def issue_node_cert(self, hosts: Sequence[str], days: float = DEFAULT_VALIDITY_DAYS) -> CertificatePaths:
        """Issue a certificate for the node that is reached at ``hosts``, and from its own machine.

        ``hosts`` are names or addresses. The certificate's directory is named after the first host.
        """
        names = [_to_subject_alt_name(host) for host in dict.fromkeys((*hosts, *LOOPBACK))]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._issue_cert(hosts[0], [*names, x509.UniformResourceIdentifier(NODE_URI)], uses, days)

    def issue_user_cert(self, name: str, days: float = DEFAULT_VALIDITY_DAYS) -> CertificatePaths:
        """Issue a certificate for the clients of the user ``name``."""
        return self._issue_cert(name, [], [ExtendedKeyUsageOID.CLIENT_AUTH], days)

    def _issue_cert(
        self, name: str, names: list[x509.GeneralName], uses: list[x509.ObjectIdentifier], days: float
    ) -> CertificatePaths:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_MAX_COMMON_NAME_CHARS])])
        builder = (
            _make_cert_builder(subject, self._certificate.subject, key, self._key, days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_build_key_usage(is_ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        made = builder.sign(self._key, hashes.SHA256())
        home = self.directory / name
        home.mkdir(exist_ok=True)
        issued = CertificatePaths(home / "ca.crt", home / "tls.crt", home / "tls.key")
        issued.ca.write_bytes(self._certificate.public_bytes(Encoding.PEM))
        issued.certificate.write_bytes(made.public_bytes(Encoding.PEM))
        _write_secret(issued.key, _key_to_pem(key))
        return issued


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


def _write_secret(path: Path, data: bytes) -> None:
    """Write a file that only this user may read, from its creation on."""
    path.unlink(missing_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
