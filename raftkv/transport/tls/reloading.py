"""Reloading a node's TLS certificates when their files change (see ``base/secret_files.py``).

New connections use the new certificates. Existing connections stay open as long as they are trusted (see
``trust.py``). Links to peers must outlive a certificate, so they use ``wait_until_renewal_is_due``.
"""

import asyncio
import ssl
import time
from datetime import UTC, datetime
from math import inf
from typing import cast
from urllib.parse import urlsplit

from raftkv.base.certificate_names import Certificate
from raftkv.base.logs import get_logger
from raftkv.base.secret_files import ReloadableSecret
from raftkv.transport.tls.certificates import TlsContexts, TlsFiles, load_tls_contexts
from raftkv.transport.tls.chain import CertificateValidity, get_expiry_s
from raftkv.transport.tls.trust import ConnectionTrustTracker, TrustTrackingSslContext

logger = get_logger(__name__)

# How long to defer a reloaded certificate after it becomes valid, since other machines' clocks may be behind.
_CLOCK_SKEW_S = 5.0
_WARNING_INTERVAL_S = 12 * 3600.0
# Warn this long before a certificate expires, but only in the last fifth of its lifetime.
_EXPIRY_WARNING_S = 14 * 86_400.0
# An expiry that is nearer than this causes no further renewal of a connection.
_MIN_RENEWAL_LEAD_S = 2.0
_RENEWAL_POLL_INTERVAL_S = 0.5


class CertificateReloader(ReloadableSecret[TlsContexts]):
    """Holds the node's current ``TlsContexts``, reloads them, and warns about expiring certificates."""

    def __init__(self, files: TlsFiles, host: str = "", client_url: str = "") -> None:
        """Load the files, or raise ``CertificateError``.

        ``host`` is the name or address at which other nodes reach this node, or "" if it isn't known.
        ``client_url`` is its advertised URL. A certificate that doesn't cover it causes a warning.
        """
        self._files = files
        self._host = host
        self._client_url = client_url
        self._trust_tracker = ConnectionTrustTracker()
        # The Unix time of the last expiry warning about each of the current certificates.
        self._expiry_warned_at_s: dict[CertificateValidity, float] = {}
        super().__init__("certificates", (files.certificate, files.key, files.ca))
        self._warn_if_url_is_not_covered()

    def _load(self) -> TlsContexts:
        client_host = urlsplit(self._client_url).hostname or ""
        return load_tls_contexts(self._files, self._host, self._trust_tracker, client_host=client_host)

    def _should_defer_activation(self, loaded: TlsContexts) -> bool:
        """Defer a certificate that has only just become valid, unless the current one is about to expire."""
        valid_everywhere_at_s = loaded.valid_from_s + _CLOCK_SKEW_S
        must_replace_at_s = get_expiry_s(self.current.chain_validity) - _CLOCK_SKEW_S
        return time.time() < min(valid_everywhere_at_s, must_replace_at_s)

    def _activate(self, loaded: TlsContexts) -> None:
        old = self.current
        for context in (old.client_port, old.grpc_port, old.peer_port, old.outgoing):
            context.is_replaced = True
        self.current = loaded
        self._expiry_warned_at_s.clear()
        logger.info("Loaded the new certificates", expires=_format_timestamp(loaded.expires_at_s))
        self._trust_tracker.set_trusted_cas(loaded.peer_port.ca_bundle)
        self._warn_if_url_is_not_covered()

    def _warn_if_url_is_not_covered(self) -> None:
        if not self.current.covers_client_host:
            logger.warning(
                "The TLS certificate doesn't cover the advertised URL, so clients and other groups that "
                "connect there reject it: add the host to the certificate, or change --advertise",
                url=self._client_url,
            )

    async def reload_if_changed(self) -> None:
        """Warn about expiry, close connections with expired certificates, and reload changed files."""
        now_s = time.time()
        for certificate in (*self.current.chain_validity, *self.current.other_cas):
            self._warn_if_expiring(certificate, now_s)
        self._trust_tracker.close_expired(now_s)
        await super().reload_if_changed()

    def _warn_if_expiring(self, certificate: CertificateValidity, now_s: float) -> None:
        """Log that the node's certificate or a CA expires soon, or has expired."""
        expires_at_s = certificate.expires_at_s
        lifetime_s = expires_at_s - certificate.valid_from_s
        expires_soon = expires_at_s - now_s < min(_EXPIRY_WARNING_S, lifetime_s / 5)
        warned_at_s = self._expiry_warned_at_s.get(certificate, -inf)
        expired_since_warning = warned_at_s < expires_at_s <= now_s
        warned_recently = now_s - warned_at_s < _WARNING_INTERVAL_S
        if not expires_soon or (warned_recently and not expired_since_warning):
            return
        self._expiry_warned_at_s[certificate] = now_s
        expiry = _format_timestamp(expires_at_s)
        fields = {"certificate": certificate.common_name, "file": str(certificate.file)}
        if expires_at_s > now_s:
            logger.warning("The TLS certificate expires soon: replace its files", expires=expiry, **fields)
        elif certificate in self.current.chain_validity:
            logger.error(
                "The TLS certificate has expired, so clients and nodes can't connect: replace its files",
                expired=expiry,
                **fields,
            )
        else:
            logger.warning(
                "A CA has expired, so the certificates that depend on it are rejected: renew or remove it",
                expired=expiry,
                **fields,
            )


async def wait_until_renewal_is_due(connection: ssl.SSLObject | None) -> None:
    """Wait for half of the time until a CA, or the certificate of either end of a connection, expires.

    The caller then replaces the outgoing ``connection``, and waits again. So a certificate that is renewed an
    hour before it expires is in use at least half an hour before, and neither end has to announce the
    renewal. This never returns without TLS (``connection`` is None).
    """
    now_s = time.time()
    expiry_times_s = () if connection is None else _get_expiry_times_s(connection)
    next_expiry_s = min((at_s for at_s in expiry_times_s if at_s > now_s + _MIN_RENEWAL_LEAD_S), default=inf)
    if next_expiry_s == inf:
        await asyncio.Future()
    due_at_s = (now_s + next_expiry_s) / 2
    # Certificates expire by the wall clock, which may jump.
    while time.time() < due_at_s:  # noqa: ASYNC110 - no event exists
        await asyncio.sleep(_RENEWAL_POLL_INTERVAL_S)


def _get_expiry_times_s(connection: ssl.SSLObject) -> tuple[float, ...]:
    """Return the Unix times at which the two ends' certificates and this node's CAs expire."""
    peer_expiry_s = ssl.cert_time_to_seconds(cast(Certificate, connection.getpeercert())["notAfter"])
    return (peer_expiry_s, *cast(TrustTrackingSslContext, connection.context).expiry_times_s)


def _format_timestamp(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).isoformat()
