"""Closes connections whose certificate may no longer be valid. TLS itself only verifies it in the handshake.

Python doesn't tell which CA has verified a connection. So when any CA is removed or expires, all connections
that it may have verified are closed. Clients and peers connect again, and are verified again.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from math import inf
from typing import NamedTuple

from raftkv.base.logs import get_logger

logger = get_logger(__name__)


class Authorities(NamedTuple):
    """The CAs that a context trusts."""

    certificates: frozenset[bytes]
    expiries_s: tuple[float, ...]  # in Unix time


class NodeContext(ssl.SSLContext):
    """A context whose connections ``TlsConnection`` adds to ``connections``."""

    authorities: Authorities
    connections: VerifiedConnections


class _Verified(NamedTuple):
    by: Authorities
    until_s: float


class VerifiedConnections:
    """Those of one node, in both directions, whose other end has shown a certificate."""

    def __init__(self) -> None:
        self._open: dict[asyncio.BaseTransport, _Verified] = {}
        self._due_s = inf  # none expires before
        self._trusted: Authorities | None = None  # None: as at the start

    def add(self, connection: asyncio.BaseTransport, by: Authorities) -> None:
        """After its handshake. Raises ``ssl.SSLError`` if the certificate isn't valid after all."""
        if not (certificate := connection.get_extra_info("peercert")):
            return
        now_s, expires_s = time.time(), ssl.cert_time_to_seconds(certificate["notAfter"])
        if expires_s <= now_s:  # TLS 1.2 has resumed a session
            raise ssl.SSLCertVerificationError(1, "certificate has expired")
        if not self._trusts(by):
            raise ssl.SSLCertVerificationError(1, "a CA was removed during the handshake")
        until_s = min([expires_s, *(each for each in by.expiries_s if each > now_s)])
        self._open[connection] = _Verified(by, until_s)
        self._due_s = min(self._due_s, until_s)

    def discard(self, connection: asyncio.BaseTransport) -> None:
        self._open.pop(connection, None)

    def trust_only(self, authorities: Authorities) -> None:
        self._trusted = authorities
        doubtful = [each for each, verified in self._open.items() if not self._trusts(verified.by)]
        self._close(doubtful, "a CA was removed")

    def close_expired(self, now_s: float) -> None:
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
