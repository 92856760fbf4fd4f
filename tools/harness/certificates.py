"""Test certificates, created once per process."""

import atexit
import os
import shutil
import tempfile
from datetime import UTC, datetime, timedelta
from functools import cache
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftkv.base.certificate_names import NODE_URI
from raftkv.cli.admin.certificates import CertificateAuthority, CertificatePaths
from raftkv.transport.tls.certificates import TlsFiles
from raftkv.transport.tls.reloading import CertificateReloader

HOST = "127.0.0.1"
DAY_S = 86_400


@cache
def ca(name: str = "ca") -> CertificateAuthority:
    """Return the CA with this name, creating it on first use."""
    directory = Path(tempfile.mkdtemp(prefix="raftkv-certificates-"))
    atexit.register(_remove_directory, directory, os.getpid())
    return CertificateAuthority(directory / name)


def _remove_directory(directory: Path, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # not in a forked process
        shutil.rmtree(directory, ignore_errors=True)


@cache
def node_files() -> CertificatePaths:
    """Return the paths of a certificate for nodes on this machine."""
    return ca().issue_node_cert([HOST])


@cache
def user_files(name: str = "alice") -> CertificatePaths:
    return ca().issue_user_cert(name)


def certificates(issued: CertificatePaths | None = None) -> CertificateReloader:
    """Return a reloader for ``issued``, which defaults to the shared node certificate."""
    return CertificateReloader(to_tls_files(issued or node_files()), HOST)


def to_tls_files(issued: CertificatePaths) -> TlsFiles:
    return TlsFiles(issued.certificate, issued.key, issued.ca)


class MinimalCertificate:
    """A certificate with only the required extensions, like those that plain ``openssl`` creates.

    The name ``node`` makes it a node certificate, and a name ending in ``ca`` makes it a CA. ``valid_s`` is
    the start and end of the validity period, relative to now. With ``key_of``, it has that certificate's key,
    as a renewed or cross-signed CA does.
    """

    def __init__(
        self,
        name: str,
        issuer: MinimalCertificate | None = None,
        valid_s: tuple[float, float] = (-DAY_S, 90 * DAY_S),
        *,
        key_of: MinimalCertificate | None = None,
    ) -> None:
        self._key: ec.EllipticCurvePrivateKey = (
            key_of._key if key_of else ec.generate_private_key(ec.SECP256R1())
        )
        self._name = x509.Name.from_rfc4514_string(f"CN={name}")
        issuer = issuer or self
        valid_from, expires = (datetime.now(UTC) + timedelta(seconds=offset_s) for offset_s in valid_s)
        extensions: list[x509.ExtensionType] = [
            x509.BasicConstraints(name.endswith("ca"), None),
            x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer._key.public_key()),
        ]
        if name == "node":
            names = [x509.IPAddress(ip_address(HOST)), x509.UniformResourceIdentifier(NODE_URI)]
            extensions.append(x509.SubjectAlternativeName(names))
        builder = x509.CertificateBuilder(
            issuer._name, self._name, self._key.public_key(), x509.random_serial_number(), valid_from, expires
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        self.pem = builder.sign(issuer._key, hashes.SHA256()).public_bytes(Encoding.PEM)
        self.key = self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.expires_at_s = int(expires.timestamp())


def install_certificates(
    directory: Path, chain: list[MinimalCertificate], cas: list[MinimalCertificate]
) -> TlsFiles:
    """Write or overwrite the certificate chain, the key of ``chain[0]`` and the CA bundle."""
    directory.mkdir(exist_ok=True)
    files = TlsFiles(directory / "tls.crt", directory / "tls.key", directory / "ca.crt")
    files.certificate.write_bytes(b"".join(certificate.pem for certificate in chain))
    files.key.write_bytes(chain[0].key)
    files.ca.write_bytes(b"".join(authority.pem for authority in cas))
    return files
