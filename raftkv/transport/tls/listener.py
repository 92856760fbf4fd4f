"""The protocol factory for a port that listens with TLS. It schedules and limits the handshakes.

- A handshake takes up to a few milliseconds of CPU time. When many clients connect concurrently, their
  handshakes are queued, so that they don't delay heartbeats and requests. Clients that disconnect while
  queued are skipped, because an overloaded node could otherwise spend all its time on them and never catch
  up.
- A client is unidentified until its handshake completes, so each handshake has a timeout, and the number of
  concurrent handshakes is limited. At the limit, idle clients are dropped, and new clients wait in the
  kernel's accept queue.
"""

import asyncio
import json
import ssl
from collections.abc import Callable
from time import perf_counter

from raftkv.base.logs import get_logger
from raftkv.transport.rejection_log import RejectionLogThrottle
from raftkv.transport.tls.certificates import describe_tls_error
from raftkv.transport.tls.connection import TlsConnection

logger = get_logger(__name__)

MAX_HANDSHAKES = 128
_HANDSHAKE_TIMEOUT_S = 10.0
# At ``MAX_HANDSHAKES``, a client that has sent nothing for this long is dropped.
_MAX_IDLE_AT_LIMIT_S = 0.25
# Time budget for handshakes per event loop iteration.
_HANDSHAKE_BUDGET_S = 0.002
# How long a shutdown waits for handshakes in progress.
_DRAIN_TIMEOUT_S = 1.0
_DRAIN_POLL_INTERVAL_S = 0.005
# The body of the HTTP response to a client that connects without TLS.
_PLAINTEXT_ERROR = {
    "type": "urn:raftkv:error:bad_request",
    "title": "Bad request",
    "status": 400,
    "detail": "this port expects TLS: use https:// instead of http://",
    "code": "bad_request",
    "outcome": "not_applied",
}


class TlsProtocolFactory:
    """Creates TLS connections, and schedules their handshakes. Implements ``HandshakeCallbacks``.

    ``protocol_factory`` creates a connection's application protocol once its handshake completes.
    ``get_context`` returns the SSL context with the current certificates.
    """

    def __init__(
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], get_context: Callable[[], ssl.SSLContext]
    ) -> None:
        self._protocol_factory = protocol_factory
        self._get_context = get_context
        # The timeout timer of every unfinished handshake.
        self._handshake_timers: dict[TlsConnection, asyncio.TimerHandle] = {}
        # When each handshake started waiting for data from its client, oldest first.
        self._idle_since_s: dict[TlsConnection, float] = {}
        # The handshakes that have data to process. The dict is used as an ordered set.
        self._ready_handshakes: dict[TlsConnection, None] = {}
        self._log_throttle = RejectionLogThrottle()

    def __call__(self) -> TlsConnection:
        """Create the protocol for a newly accepted socket, and start its handshake timeout."""
        connection = TlsConnection(self._get_context(), self)
        loop = asyncio.get_running_loop()
        self._handshake_timers[connection] = loop.call_later(
            _HANDSHAKE_TIMEOUT_S, self._abort_handshake, connection
        )
        self._idle_since_s[connection] = loop.time()
        return connection

    def try_ensure_capacity(self) -> bool:
        """Return whether another client may connect, dropping an idle handshake if that is necessary."""
        if len(self._handshake_timers) < MAX_HANDSHAKES:
            return True
        if not self._idle_since_s:
            return False
        oldest, idle_since_s = next(iter(self._idle_since_s.items()))
        if asyncio.get_running_loop().time() - idle_since_s < _MAX_IDLE_AT_LIMIT_S:
            return False
        self._abort_handshake(oldest)
        return True

    async def drain_handshakes(self) -> None:
        """Wait up to ``_DRAIN_TIMEOUT_S`` for the handshakes in progress."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + _DRAIN_TIMEOUT_S
        while self._handshake_timers and loop.time() < deadline_s:  # noqa: ASYNC110 - only shutdown polls
            await asyncio.sleep(_DRAIN_POLL_INTERVAL_S)

    # -- HandshakeCallbacks --------------------------------------------------------------------------------

    def on_handshake_data(self, connection: TlsConnection) -> None:
        """Queue the handshake for its next step. The first one in the queue schedules the processing."""
        self._idle_since_s.pop(connection, None)
        if not self._ready_handshakes:
            asyncio.get_running_loop().call_soon(self._run_ready_handshakes)
        self._ready_handshakes[connection] = None

    def _run_ready_handshakes(self) -> None:
        """Advance queued handshakes within the time budget, and defer the rest to the next iteration."""
        loop = asyncio.get_running_loop()
        deadline_s = perf_counter() + _HANDSHAKE_BUDGET_S
        while self._ready_handshakes:
            connection = next(iter(self._ready_handshakes))
            del self._ready_handshakes[connection]
            connection.continue_handshake()
            if connection in self._handshake_timers:
                # We now wait for the client to send more data, or to disconnect after a rejection.
                self._idle_since_s[connection] = loop.time()
            if perf_counter() >= deadline_s:
                break
        if self._ready_handshakes:
            loop.call_soon(self._run_ready_handshakes)

    def on_handshake_complete(self, connection: TlsConnection) -> asyncio.BaseProtocol:
        self._untrack_handshake(connection)
        return self._protocol_factory()

    def on_connection_lost(self, connection: TlsConnection, *, during_handshake: bool) -> None:
        self._untrack_handshake(connection)
        remote = _get_remote_ip(connection)
        # This isn't a warning, because nodes that are bootstrapping a cluster also abort handshakes.
        if during_handshake and self._log_throttle.try_take_log_slot(remote, "aborted"):
            logger.info(
                "A client aborted its TLS handshake: it was cancelled, or doesn't trust our CA", remote=remote
            )

    def on_handshake_failed(self, connection: TlsConnection, error: Exception) -> None:
        self._log_rejection(connection, describe_tls_error(error))

    def on_plaintext_client(self, connection: TlsConnection) -> bytes:
        """Return an HTTP error response that tells the client to use TLS."""
        self._log_rejection(connection, "it doesn't use TLS")
        body = json.dumps(_PLAINTEXT_ERROR).encode() + b"\n"
        head = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nConnection: close\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body

    def _log_rejection(self, connection: TlsConnection, reason: str) -> None:
        remote = _get_remote_ip(connection)
        local_address = connection.get_extra_info("sockname")
        port = local_address[1] if local_address else 0
        if self._log_throttle.try_take_log_slot(remote, reason):
            logger.warning("Rejected a connection: TLS failed", remote=remote, port=port, reason=reason)

    def _abort_handshake(self, connection: TlsConnection) -> None:
        self._untrack_handshake(connection)
        connection.abort()

    def _untrack_handshake(self, connection: TlsConnection) -> None:
        self._idle_since_s.pop(connection, None)
        timer = self._handshake_timers.pop(connection, None)
        if timer is not None:
            timer.cancel()


def _get_remote_ip(connection: TlsConnection) -> str:
    """Return the client's IP address, or "" if it is unknown."""
    remote_address = connection.get_extra_info("peername")
    return str(remote_address[0]) if remote_address else ""
