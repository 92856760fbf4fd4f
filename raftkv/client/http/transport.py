"""The ``Transport`` interface between the client and an HTTP library, and the transport-level exceptions.

A transport sends a request once: it never retries, follows redirects or normalizes the path. The endpoints
that it receives have no path. It needs no request timeouts, because ``HttpSession`` interrupts it.

A network failure is either ``RequestNotSent`` (certainly not executed) or ``NoResponse`` (possibly executed).
"""

import errno
import re
import socket
import ssl
from collections.abc import AsyncGenerator, Callable, Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol
from urllib.parse import quote

from raftkv.client.http.tls import describe_tls_error
from raftkv.client.requests import QueryParams, Request

# A connection that has been idle for this long isn't reused. The nodes' idle timeout is longer.
MAX_IDLE_S = 15.0
CLOSED_MESSAGE = "the connection was closed without a response"
TRUNCATED_MESSAGE = "the connection was closed in the middle of the response"
CONNECT_TIMEOUT_MESSAGE = "no connection in time"
RESPONSE_TIMEOUT_MESSAGE = "no response in time"
NOT_HTTP_MESSAGE = "the response is not HTTP"

_CERT_REJECTED_ALERTS = frozenset(
    {
        "TLSV1_ALERT_UNKNOWN_CA",
        # The certificate's CA has the same name as a CA that the node trusts, but is a different CA.
        "TLSV1_ALERT_DECRYPT_ERROR",
        "SSLV3_ALERT_BAD_CERTIFICATE",
        "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE",
        "SSLV3_ALERT_CERTIFICATE_EXPIRED",
        "SSLV3_ALERT_CERTIFICATE_UNKNOWN",
    }
)

# Only a node's peer port sends this alert, never its client port.
_CERT_REQUIRED_ALERT = "TLSV13_ALERT_CERTIFICATE_REQUIRED"
_DOT_SEGMENT = re.compile(r"(?<=/)\.\.?(?=/|$)")


class RequestNotSent(Exception):
    """The node was not reached, so it certainly didn't execute the request. The message is the reason."""


class BadEndpoint(RequestNotSent):
    """The endpoint is unusable: for example, nothing listens there, the host is unknown, or TLS fails."""


class TlsHandshakeFailed(BadEndpoint):
    """The node is reachable, but the TLS handshake failed."""


class CertificateRejected(TlsHandshakeFailed):
    """The node doesn't accept this client's certificate."""


class NoResponse(Exception):
    """The node may have executed the request, but sent no complete response. The message is the reason."""


class ConnectionClosed(NoResponse):
    """The connection was closed without a response."""


class IdleConnectionClosed(ConnectionClosed):
    """A reused connection was closed, most likely by a healthy node because the connection was idle.

    However, the node may also have executed the request and then crashed.
    """


class NonNodeResponseError(NoResponse):
    """The response isn't from a node. If it is from a proxy, a node may have executed the request."""

    def __init__(self, status: int) -> None:
        super().__init__(f"the response, with HTTP status {status}, isn't from a raftkv node")
        self.status = status


class StreamingResponse(NamedTuple):
    """A response whose body may still be arriving. The receiver must call ``close``.

    ``headers`` have lower-case names. ``chunks`` yields the body as it arrives, and may raise ``NoResponse``.
    """

    status: int
    headers: Mapping[str, str]
    chunks: AsyncGenerator[bytes]
    close: Callable[[], None]

    async def read(self) -> bytes:
        """Read the rest of the body. Raises ``NoResponse`` if the body is truncated."""
        return b"".join([chunk async for chunk in self.chunks])


class SendProgress:
    """The progress of a request. The transport sets both fields before it sends the first byte."""

    # Whether the request has a connection, and so may have reached the node.
    is_connected = False
    # Whether the connection has carried a request before.
    is_reused = False


class Transport(Protocol):
    """An adapter for an HTTP library."""

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> StreamingResponse:
        """Send a request, and return the response as soon as its headers arrive.

        Only requests that are safe to send twice (``repeatable``) reuse an idle connection, because a node
        may close it at any time. Raises ``RequestNotSent`` or ``NoResponse``.
        """

    async def close(self) -> None:
        """Close all connections."""


def build_request_target(request: Request, extra_query: QueryParams = ()) -> str:
    """Return the request's percent-encoded path and query, with ``extra_query`` appended.

    The segments "." and ".." are encoded, too, because proxies and libraries would resolve them.
    """
    path = request.path
    if "/." in path:
        path = _DOT_SEGMENT.sub(lambda dots: "%2E" * len(dots[0]), path)
    query = _encode_query(request.query + extra_query)
    if not query:
        return path
    return f"{path}{'&' if '?' in path else '?'}{query}"


# Cached because a few queries dominate, such as the format and timeout parameters of a get.
@lru_cache(maxsize=64)
def _encode_query(query: QueryParams) -> str:
    return "&".join([f"{name}={quote(value, safe='')}" for name, value in query])


def translate_connect_error(error: BaseException) -> RequestNotSent:
    """Translate an HTTP library's connect error into a ``RequestNotSent`` that states the reason."""
    cause = _find_root_cause(error)
    if isinstance(cause, ssl.SSLError):
        if cause.reason == "WRONG_VERSION_NUMBER":
            return TlsHandshakeFailed("this node doesn't use TLS: write http:// instead of https://")
        return TlsHandshakeFailed(describe_tls_error(cause))
    if isinstance(cause, TimeoutError):
        return RequestNotSent(CONNECT_TIMEOUT_MESSAGE)
    if isinstance(cause, socket.gaierror) and cause.errno == socket.EAI_NONAME:
        return BadEndpoint("unknown host name")
    # If a host has several addresses, their errors may be joined into one message.
    refused_count = str(cause).count(f"[Errno {errno.ECONNREFUSED}]")
    error_count = str(cause).count("[Errno")
    all_addresses_refused = refused_count > 0 and refused_count == error_count
    if isinstance(cause, ConnectionRefusedError) or all_addresses_refused:
        return BadEndpoint("connection refused")
    return RequestNotSent((getattr(cause, "strerror", None) or str(cause) or type(cause).__name__).lower())


def translate_disconnect_error(error: BaseException) -> RequestNotSent | NoResponse:
    """Translate the error of a connection that closed before the response started.

    With TLS 1.3, a client only learns at this point that its certificate was rejected.
    """
    cause = _find_root_cause(error)
    if isinstance(cause, ssl.SSLError):
        if cause.reason == _CERT_REQUIRED_ALERT:
            return TlsHandshakeFailed("this port is for other nodes: use the one for clients")
        if cause.reason in _CERT_REJECTED_ALERTS:
            return CertificateRejected(
                f"the node rejects this client's certificate: {describe_tls_error(cause)}"
            )
    return ConnectionClosed(CLOSED_MESSAGE)


def _find_root_cause(error: BaseException) -> BaseException:
    """Return the underlying socket error that an HTTP library has wrapped in its own exceptions."""
    while error.__cause__ is not None:
        error = error.__cause__
    return error
