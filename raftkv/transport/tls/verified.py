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


class Authorities(NamedTuple):
    """The CAs that a context trusts."""

    certificates: frozenset[bytes]
    expiries_s: tuple[float, ...]  # in Unix time


class NodeContext(ssl.SSLContext):
    """A context whose connections last only as long as ``connections`` trusts them."""

    authorities: Authorities
    connections: VerifiedConnections


class _Verified(NamedTuple):
    by: Authorities
    until_s: float


class VerifiedConnections:
    """The connections of one node whose other end has shown a certificate."""

    def __init__(self) -> None:
        self._open: dict[asyncio.BaseTransport, _Verified] = {}
        # No open connection expires before this time.
        self._due_s = inf
        # This is the time of the last ``close_expired``.
        self._now_s = -inf
        # This is None until the certificates are first reloaded.
        self._trusted: Authorities | None = None

    def add(self, connection: asyncio.BaseTransport, by: Authorities) -> None:
        """Watch an accepted connection after its handshake. Raises ``ssl.SSLError`` like ``verify``."""
        if certificate := connection.get_extra_info("peercert"):
            self._open[connection] = verified = self.verify(certificate, by)
            self._due_s = min(self._due_s, verified.until_s)

    def verify(self, certificate: Certificate, by: Authorities) -> _Verified:
        """Raises ``ssl.SSLError`` if a certificate that passed the handshake isn't valid after all."""
        now_s = time.time()
        expires_s = ssl.cert_time_to_seconds(certificate["notAfter"])
        # An expired certificate gets here if TLS 1.2 has resumed a session.
        if expires_s <= now_s:
            raise ssl.SSLCertVerificationError(1, "certificate has expired")
        if not self._trusts(by):
            raise ssl.SSLCertVerificationError(1, "a CA was removed during the handshake")
        return _Verified(by, min([expires_s, *(each for each in by.expiries_s if each > now_s)]))

    def check(self, verified: _Verified) -> None:
        """Raises ``ssl.SSLError`` if a connection must be verified again."""
        if not self._trusts(verified.by):
            raise ssl.SSLCertVerificationError(1, "a CA was removed")
        if verified.until_s <= self._now_s:
            raise ssl.SSLCertVerificationError(1, "its certificate or a CA has expired")

    def discard(self, connection: asyncio.BaseTransport) -> None:
        self._open.pop(connection, None)

    def trust_only(self, authorities: Authorities) -> None:
        self._trusted = authorities
        doubtful = [each for each, verified in self._open.items() if not self._trusts(verified.by)]
        self._close(doubtful, "a CA was removed")

    def close_expired(self, now_s: float) -> None:
        self._now_s = now_s
        if now_s < self._due_s:
            return
        expired = [each for each, verified in self._open.items() if verified.until_s <= now_s]
        self._close(expired, "their certificate or a CA has expired")
        self._due_s = min((verified.until_s for verified in self._open.values()), default=inf)

    def _trusts(self, authorities: Authorities) -> bool:
        return self._trusted is None or authorities.certificates <= self._trusted.certificates

    def _close(self, connections: list[asyncio.BaseTransport], reason: str) -> None:
        for connection in connections:
            self.discard(connection)
            connection.close()
        if connections:
            logger.info("Closed connections to verify them again", closed=len(connections), reason=reason)


class ToNode(ssl.SSLObject):
    """An outgoing connection of a ``NodeContext``. It fails unless the other end has a node's certificate,
    and when that certificate is no longer trusted.
    """

    _verified: _Verified | None = None

    def do_handshake(self) -> None:
        super().do_handshake()
        found = cast(Certificate, self.getpeercert())
        if not is_node_certificate(found):
            name = get_common_name(found)
            raise ssl.SSLCertVerificationError(
                1, f"the certificate of {name!r} isn't a node's: no {NODE_URI}"
            )
        context = cast(NodeContext, self.context)
        self._verified = context.connections.verify(found, context.authorities)

    def read(self, len: int = 1024, buffer: Any = None) -> bytes:
        self._check()
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        self._check()
        return super().write(data)

    def _check(self) -> None:
        if self._verified is not None:
            cast(NodeContext, self.context).connections.check(self._verified)
