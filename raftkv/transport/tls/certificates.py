"""A node's certificate, its key and the CA, as contexts for TLS connections.

Everything is tried before it is used: ``load`` makes a connection from the node to itself, in memory. So a
certificate that peers would reject is found at the start, or isn't loaded when the files change.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raftkv.certificate_names import NODE_URI, Certificate, common_name, is_node
from raftkv.errors import one_line

_STEPS = 8  # of a handshake; it takes three


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """All in PEM format. ``certificate`` may be followed by the intermediate ones."""

    certificate: Path
    key: Path
    ca: Path


class CertificateError(Exception):
    """The files can't be used. The message is one line with the reason."""


@dataclass(frozen=True, slots=True)
class Contexts:
    clients: ssl.SSLContext  # for connections from clients, whose certificates are optional
    peers: ssl.SSLContext  # for connections from nodes
    outgoing: ssl.SSLContext  # for connections to nodes
    begins_s: float  # when the node's certificate becomes valid, in Unix time
    expires_s: float


_ADVICE = {
    "unable to get local issuer certificate": "--tls-ca must contain the CA that signed it",
    "unsuitable certificate purpose": "A node's needs the extended key usages serverAuth and clientAuth",
}


class _ToNode(ssl.SSLObject):
    """A connection that fails unless the other end has a node's certificate."""

    def do_handshake(self) -> None:
        super().do_handshake()
        found = self.getpeercert()
        if not is_node(found):
            name = common_name(found)
            raise ssl.SSLCertVerificationError(
                1, f"the certificate of {name!r} isn't a node's: no {NODE_URI}"
            )


def load(files: TlsFiles, host: str = "") -> Contexts:
    """``host``: the name or address at which other nodes reach this one; "" if it isn't known. Raises
    ``CertificateError``.
    """
    for path in (files.certificate, files.key, files.ca):
        try:
            path.read_bytes()
        except OSError as error:
            raise CertificateError(f"can't read {path}: {error.strerror}") from None
    clients = _context(files, ssl.Purpose.CLIENT_AUTH)
    clients.verify_mode = ssl.CERT_OPTIONAL
    # Only gRPC is served over HTTP/2, and its clients offer nothing else. So HTTP/1.1 is preferred.
    clients.set_alpn_protocols(["http/1.1", "h2"])
    peers = _context(files, ssl.Purpose.CLIENT_AUTH)
    peers.verify_mode = ssl.CERT_REQUIRED
    outgoing = _context(files, ssl.Purpose.SERVER_AUTH)
    outgoing.sslobject_class = _ToNode
    own = _try(files, peers, outgoing, host)
    times = (ssl.cert_time_to_seconds(own[name]) for name in ("notBefore", "notAfter"))
    return Contexts(clients, peers, outgoing, *times)


def _context(files: TlsFiles, purpose: ssl.Purpose) -> ssl.SSLContext:
    def ask_for_password() -> str:  # otherwise OpenSSL would ask at the terminal
        raise CertificateError(f"{files.key} is encrypted: store the key without a password")

    try:
        context = ssl.create_default_context(purpose, cafile=files.ca)
    except ssl.SSLError:
        raise CertificateError(f"{files.ca} has no certificate in PEM format") from None
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        context.load_cert_chain(files.certificate, files.key, ask_for_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(f"{files.key} isn't the key of {files.certificate}") from None
        detail = f"{files.certificate} and {files.key} aren't a certificate and its key in PEM format"
        raise CertificateError(detail) from None
    return context


def _try(files: TlsFiles, peers: ssl.SSLContext, outgoing: ssl.SSLContext, host: str) -> Certificate:
    """Connect the node to itself. Returns its certificate."""
    outgoing.check_hostname = bool(host)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = outgoing.wrap_bio(back, there, server_hostname=host or None)
    server = peers.wrap_bio(there, back, server_side=True)
    try:
        for _ in range(_STEPS):
            for end in (client, server):
                try:
                    end.do_handshake()
                except ssl.SSLWantReadError:
                    continue
    except ssl.SSLError as error:
        reason = reason_of(error)
        advice = f". {_ADVICE[reason]}" if reason in _ADVICE else ""
        raise CertificateError(f"{files.certificate} can't be used: {reason}{advice}") from None
    finally:
        outgoing.check_hostname = True
    found: Any = client.getpeercert()
    return dict(found)


def reason_of(error: BaseException) -> str:
    """Why a TLS connection failed, without OpenSSL's codes."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return getattr(error, "verify_message", "") or str(error.args[-1])
    if isinstance(error, ssl.SSLError) and error.reason:
        _, is_alert, reason = error.reason.rpartition("_ALERT_")
        reason = reason.lower().replace("_", " ")
        return f"the other end rejects our certificate: {reason}" if is_alert else reason
    return one_line(error)
