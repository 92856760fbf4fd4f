"""Closes connections whose certificate may no longer be valid. TLS itself only verifies it in the handshake.

Python doesn't tell which CA has verified a connection. So when any CA is removed or expires, all connections
that it may have verified are closed. Clients and peers connect again, and are verified again.

Accepted connections are closed at once. Outgoing ones belong to an HTTP client, so they fail at their next
read or write instead, which makes the client close them. Links to peers are in use several times a second.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from math import inf
from typing import Any, NamedTuple, cast

from raftkv.base.certificate_names import NODE_URI, Certificate, get_common_name, is_node_certificate
from raftkv.base.logs import get_logger

logger = get_logger(__name__)


class CaBundle(NamedTuple):
    """The CAs that a context trusts."""

    certificates: frozenset[bytes]
    expiries_s: tuple[float, ...]  # in Unix time


class NodeSslContext(ssl.SSLContext):
    """A context whose connections last only as long as ``connections`` trusts them."""

    authorities: CaBundle
    connections: ConnectionTrustTracker


class _VerificationResult(NamedTuple):
    authorities: CaBundle
    expires_s: float


class ConnectionTrustTracker:
    """The connections of one node whose other end has shown a certificate."""

    def __init__(self) -> None:
        self._connections: dict[asyncio.BaseTransport, _VerificationResult] = {}
        # No open connection expires before this time.
        self._next_expiry_s = inf
        # This is the time of the last ``close_expired``.
        self._now_s = -inf
        # This is None until the certificates are first reloaded.
        self._trusted_cas: CaBundle | None = None

    def add(self, connection: asyncio.BaseTransport, by: CaBundle) -> None:
        """Watch an accepted connection after its handshake. Raises ``ssl.SSLError`` like ``verify_certificate``."""
        if certificate := connection.get_extra_info("peercert"):
            self._connections[connection] = verified = self.verify_certificate(certificate, by)
            self._next_expiry_s = min(self._next_expiry_s, verified.expires_s)

    def verify_certificate(self, certificate: Certificate, by: CaBundle) -> _VerificationResult:
        """Raises ``ssl.SSLError`` if a certificate that passed the handshake isn't valid after all."""
        now_s = time.time()
        expires_s = ssl.cert_time_to_seconds(certificate["notAfter"])
        # An expired certificate gets here if TLS 1.2 has resumed a session.
        if expires_s <= now_s:
            raise ssl.SSLCertVerificationError(1, "certificate has expired")
        if not self._is_trusted(by):
            raise ssl.SSLCertVerificationError(1, "a CA was removed during the handshake")
        return _VerificationResult(by, min([expires_s, *(each for each in by.expiries_s if each > now_s)]))

    def check_still_trusted(self, verified: _VerificationResult) -> None:
        """Raises ``ssl.SSLError`` if a connection must be verified again."""
        if not self._is_trusted(verified.authorities):
            raise ssl.SSLCertVerificationError(1, "a CA was removed")
        if verified.expires_s <= self._now_s:
            raise ssl.SSLCertVerificationError(1, "its certificate or a CA has expired")

    def discard(self, connection: asyncio.BaseTransport) -> None:
        self._connections.pop(connection, None)

    def set_trusted_cas(self, authorities: CaBundle) -> None:
        self._trusted_cas = authorities
        doubtful = [
            each for each, verified in self._connections.items() if not self._is_trusted(verified.authorities)
        ]
        self._close_connections(doubtful, "a CA was removed")

    def close_expired(self, now_s: float) -> None:
        self._now_s = now_s
        if now_s < self._next_expiry_s:
            return
        expired = [each for each, verified in self._connections.items() if verified.expires_s <= now_s]
        self._close_connections(expired, "their certificate or a CA has expired")
        self._next_expiry_s = min(
            (verified.expires_s for verified in self._connections.values()), default=inf
        )

    def _is_trusted(self, authorities: CaBundle) -> bool:
        return self._trusted_cas is None or authorities.certificates <= self._trusted_cas.certificates

    def _close_connections(self, connections: list[asyncio.BaseTransport], reason: str) -> None:
        for connection in connections:
            self.discard(connection)
            connection.close()
        if connections:
            logger.info("Closed connections to verify them again", closed=len(connections), reason=reason)


class OutgoingSslObject(ssl.SSLObject):
    """An outgoing connection of a ``NodeSslContext``. It fails unless the other end has a node's certificate,
    and when that certificate is no longer trusted.
    """

    _verification: _VerificationResult | None = None

    def do_handshake(self) -> None:
        super().do_handshake()
        found = cast(Certificate, self.getpeercert())
        if not is_node_certificate(found):
            name = get_common_name(found)
            raise ssl.SSLCertVerificationError(
                1, f"the certificate of {name!r} isn't a node's: no {NODE_URI}"
            )
        context = cast(NodeSslContext, self.context)
        self._verification = context.connections.verify_certificate(found, context.authorities)

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:
        self._check_still_trusted()
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        self._check_still_trusted()
        return super().write(data)

    def _check_still_trusted(self) -> None:
        if self._verification is not None:
            cast(NodeSslContext, self.context).connections.check_still_trusted(self._verification)
