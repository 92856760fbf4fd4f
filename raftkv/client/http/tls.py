"""Client TLS configuration: the trusted CA, and the certificate that the client presents to nodes."""

import os
import ssl
from collections.abc import Callable
from typing import NamedTuple

from raftkv.base.paths import expand_path
from raftkv.base.tls_contexts import MALFORMED_PEM, create_tls_context
from raftkv.client.http.credentials import FileSignature, read_file_signature
from raftkv.errors import BadRequest

CA_VARIABLE = "RAFTKV_CA"
CERT_VARIABLE = "RAFTKV_CERT"
KEY_VARIABLE = "RAFTKV_CERT_KEY"
CA_HINT = ". To trust its CA, set RAFTKV_CA to the CA's file, or use --ca, or ca= in Python"

# OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED.
_CERT_DATE_ERROR_CODES = (9, 10)

FilePath = str | os.PathLike[str]
TlsContextProvider = Callable[[], ssl.SSLContext]
"""A callable that returns the same context object until the certificates are replaced."""


class TlsSettings(NamedTuple):
    """The paths of a client's PEM files, or "" for none.

    Without ``ca``, the system's CAs are trusted. Without ``key``, the private key is in ``cert``.
    """

    ca: str = ""
    cert: str = ""
    key: str = ""

    @property
    def default_scheme(self) -> str:
        """The scheme of an endpoint that is written as ``HOST:PORT``."""
        return "https" if self.ca or self.cert else "http"

    @classmethod
    def from_args_or_env(
        cls, ca: FilePath | None = None, cert: FilePath | None = None, key: FilePath | None = None
    ) -> TlsSettings:
        """Create settings, using environment variables for arguments that are None.

        The key's variable is ignored if ``cert`` is given. Raises ``ValueError`` if ``key`` is given without
        ``cert``, or for an invalid path.
        """
        if key is not None and cert is None:
            raise ValueError("key is the private key of cert: give both")
        getenv = os.environ.get
        ca = getenv(CA_VARIABLE, "") if ca is None else ca
        if cert is None:
            cert = getenv(CERT_VARIABLE, "")
            key = getenv(KEY_VARIABLE, "")
        return cls(*(expand_path(path) if path else "" for path in (ca, cert, key)))


class TlsContextLoader:
    """Caches a TLS context and reloads it when the files change, so certificates can rotate at runtime."""

    def __init__(self, settings: TlsSettings) -> None:
        self._settings = settings
        self._context: ssl.SSLContext | None = None
        self._file_signatures: list[FileSignature] = []

    def get_context(self) -> ssl.SSLContext:
        """Return the context for the current files.

        Raises ``BadRequest`` if no load has ever succeeded, or if the private key is encrypted.
        """
        try:
            signatures = [read_file_signature(path) for path in self._settings if path]
            if self._context is None or signatures != self._file_signatures:
                self._context, self._file_signatures = self._load(), signatures
        except OSError as error:
            # This includes ``ssl.SSLError``. Keep the old context while the files are being replaced.
            if self._context is not None:
                return self._context
            paths = ", ".join(filter(None, self._settings))
            raise BadRequest(f"can't use the TLS files {paths}: {_describe_load_error(error)}") from None
        return self._context

    def _load(self) -> ssl.SSLContext:
        ca, cert, key = self._settings
        try:
            context = create_tls_context(ssl.SSLContext, ca)
        except ssl.SSLError as error:
            if error.reason == "NO_CERTIFICATE_OR_CRL_FOUND":
                raise
            raise OSError(f"the CA's file {MALFORMED_PEM}") from None
        if cert:
            context.load_cert_chain(cert, key or None, _reject_encrypted_key)
        return context


def _describe_load_error(error: OSError) -> str:
    if not isinstance(error, ssl.SSLError):
        return error.strerror or str(error)
    match error.reason:
        case "KEY_VALUES_MISMATCH":
            return "the private key doesn't match the certificate"
        case "NO_CERTIFICATE_OR_CRL_FOUND":
            return "the CA's file has no certificate in PEM format"
        case _:
            # OpenSSL reports no reason when the certificate or key is missing from the file.
            return (
                "the certificate or its private key is missing, or isn't in PEM format. Give the key with "
                "--cert-key, or key= in Python"
            )


def _reject_encrypted_key() -> str:
    """Reject an encrypted key. Without this password callback, OpenSSL would prompt at the terminal."""
    raise BadRequest("the private key is encrypted: store it without a password")


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return a message that explains why a TLS connection failed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        advice = CA_HINT
        if "mismatch" in error.verify_message:
            # The host name is wrong, so trusting another CA wouldn't help.
            advice = ""
        elif error.verify_code in _CERT_DATE_ERROR_CODES:
            advice = ". Check the dates of the certificate and its CAs, and this machine's clock"
        return f"the node's certificate is rejected: {error.verify_message}{advice}"
    return f"no TLS connection: {(error.reason or str(error)).lower().replace('_', ' ')}"
