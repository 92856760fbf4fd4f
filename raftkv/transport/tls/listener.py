"""Accepts TLS connections: creates the protocols for an acceptor, and watches over the handshakes.

- A handshake takes up to a few milliseconds of CPU time. If many clients connect at once, their handshakes
  wait in a queue, so that heartbeats and requests don't wait for them. Clients that give up meanwhile are
  skipped. Otherwise, a node that has fallen behind could spend all its time on them, and never catch up.
- Nothing is known of a client before its handshake is complete. So each handshake has a deadline, and their
  number is limited. At the limit, silent clients are dropped, and further clients wait in the kernel.
"""

from __future__ import annotations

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
# At the limit, a client that has sent nothing for this long is dropped.
_MAX_SILENCE_S = 0.25
# Handshakes get this much time in each pass of the event loop.
_HANDSHAKE_BUDGET_S = 0.002
# When the node stops, it waits this long for handshakes.
_DRAIN_TIMEOUT_S = 1.0
_PLAINTEXT_ERROR = {
    "type": "urn:raftkv:error:bad_request",
    "title": "Bad request",
    "status": 400,
    "detail": "this port expects TLS: use https:// instead of http://",
    "code": "bad_request",
    "outcome": "not_applied",
}


class TlsListener:
    """Creates TLS connections, and schedules their handshakes.

    ``protocol`` creates the protocol of each connection whose handshake is complete. ``context`` returns the
    context with the current certificates.
    """

    def __init__(
        self, protocol: Callable[[], asyncio.BaseProtocol], context: Callable[[], ssl.SSLContext]
    ) -> None:
        self._protocol_factory = protocol
        self._get_context = context
        # Each unfinished handshake has a timer for its deadline.
        self._handshakes: dict[TlsConnection, asyncio.TimerHandle] = {}
        # These handshakes have been waiting for their clients since the given times.
        self._idle_since_s: dict[TlsConnection, float] = {}
        # These handshakes can continue, in this order.
        self._ready: dict[TlsConnection, None] = {}
        self._log_throttle = RejectionLogThrottle()

    def __call__(self) -> TlsConnection:
        """Returns the protocol of a new connection."""
        made = TlsConnection(self._get_context(), self)
        loop = asyncio.get_running_loop()
        self._handshakes[made] = loop.call_later(_HANDSHAKE_TIMEOUT_S, self._abort_handshake, made)
        self._idle_since_s[made] = loop.time()
        return made

    def try_ensure_capacity(self) -> bool:
        """Whether another client may connect now."""
        if len(self._handshakes) < MAX_HANDSHAKES:
            return True
        oldest, since_s = next(iter(self._idle_since_s.items()), (None, 0.0))
        if oldest is None or asyncio.get_running_loop().time() - since_s < _MAX_SILENCE_S:
            return False
        self._abort_handshake(oldest)
        return True

    async def drain_handshakes(self) -> None:
        """Wait for the handshakes that have begun, but not for long."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + _DRAIN_TIMEOUT_S
        while self._handshakes and loop.time() < deadline_s:  # noqa: ASYNC110 - nothing else waits for this
            await asyncio.sleep(0.005)

    # -- reports of connections ----------------------------------------------------------------------------

    def on_handshake_data(self, connection: TlsConnection) -> None:
        self._idle_since_s.pop(connection, None)
        if not self._ready:
            asyncio.get_running_loop().call_soon(self._run_ready_handshakes)
        self._ready[connection] = None

    def _run_ready_handshakes(self) -> None:
        loop = asyncio.get_running_loop()
        until_s = perf_counter() + _HANDSHAKE_BUDGET_S
        while self._ready:
            connection = next(iter(self._ready))
            del self._ready[connection]
            connection.continue_handshake()
            if connection in self._handshakes:
                self._idle_since_s[connection] = loop.time()
            if perf_counter() >= until_s:
                break
        if self._ready:
            loop.call_soon(self._run_ready_handshakes)

    def on_handshake_complete(self, connection: TlsConnection) -> asyncio.BaseProtocol:
        self._untrack_handshake(connection)
        return self._protocol_factory()

    def on_connection_lost(self, connection: TlsConnection, *, during_handshake: bool) -> None:
        self._untrack_handshake(connection)
        remote = _get_remote_ip(connection)
        # This isn't a warning, because initial members abort handshakes, too.
        if during_handshake and self._log_throttle.should_log(remote, "aborted"):
            logger.info(
                "A client aborted its TLS handshake: it was cancelled, or doesn't trust our CA", remote=remote
            )

    def on_handshake_failed(self, connection: TlsConnection, error: Exception) -> None:
        self._log_rejection(connection, describe_tls_error(error))

    def on_plaintext_client(self, connection: TlsConnection) -> bytes:
        self._log_rejection(connection, "it doesn't use TLS")
        body = json.dumps(_PLAINTEXT_ERROR).encode() + b"\n"
        head = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\nConnection: close\r\n"
        return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body

    def _log_rejection(self, connection: TlsConnection, reason: str) -> None:
        remote = _get_remote_ip(connection)
        port = (connection.get_extra_info("sockname") or ("", 0))[1]
        if self._log_throttle.should_log(remote, reason):
            logger.warning("Rejected a connection: TLS failed", remote=remote, port=port, reason=reason)

    def _abort_handshake(self, connection: TlsConnection) -> None:
        self._untrack_handshake(connection)
        connection.abort()

    def _untrack_handshake(self, connection: TlsConnection) -> None:
        self._idle_since_s.pop(connection, None)
        timer = self._handshakes.pop(connection, None)
        if timer is not None:
            timer.cancel()


def _get_remote_ip(connection: TlsConnection) -> str:
    return str((connection.get_extra_info("peername") or ("",))[0])
