"""What the client needs of an HTTP library, and the ways in which an exchange with a node can fail.

A transport sends a request once: it never repeats it, follows no redirect, and leaves its path as it is. It
gets endpoints without a path. It has no time limits of its own, because ``exchanges`` interrupts it.
"""

from __future__ import annotations

import errno
import re
import socket
import ssl
from collections.abc import AsyncGenerator, Callable, Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol, runtime_checkable
from urllib.parse import quote

from raftkv.client.http.tls import describe_tls_error
from raftkv.client.requests import QueryParams, Request

# A connection isn't reused after this much idle time. Nodes close idle connections only later.
MAX_IDLE_S = 15.0
CLOSED_MESSAGE = "the connection was closed without a response"
TRUNCATED_MESSAGE = "the connection was closed in the middle of the response"
CONNECT_TIMEOUT_MESSAGE = "no connection in time"
RESPONSE_TIMEOUT_MESSAGE = "no response in time"
NOT_HTTP_MESSAGE = "the response is not HTTP"

_CERT_REJECTED_ALERTS = frozenset(
    {
        "TLSV1_ALERT_UNKNOWN_CA",
        # This alert means that the certificate's CA only has the name of a CA that the node trusts.
        "TLSV1_ALERT_DECRYPT_ERROR",
        "SSLV3_ALERT_BAD_CERTIFICATE",
        "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE",
        "SSLV3_ALERT_CERTIFICATE_EXPIRED",
        "SSLV3_ALERT_CERTIFICATE_UNKNOWN",
    }
)

# Only peer ports send this alert.
_CERT_REQUIRED_ALERT = "TLSV13_ALERT_CERTIFICATE_REQUIRED"
_DOT_SEGMENT = re.compile(r"(?<=/)\.\.?(?=/|$)")


class RequestNotSent(Exception):
    """The node was not reached, so it certainly didn't execute the request. The message is the reason."""


class BadEndpoint(RequestNotSent):
    """The endpoint is wrong: nothing listens there, the host name is unknown, or TLS can't be set up."""


class TlsHandshakeFailed(BadEndpoint):
    """A node is there, but TLS can't be set up with it."""


class CertificateRejected(TlsHandshakeFailed):
    """The node doesn't accept this client's certificate."""


class NoResponse(Exception):
    """The node may have executed the request, but sent no complete response. The message is the reason."""


class ConnectionClosed(NoResponse):
    """The connection was closed without a response."""


class IdleConnectionClosed(ConnectionClosed):
    """The connection had been idle, so the node has most likely just closed it, and is fine.

    But the node may also have executed the request, and died.
    """


class NonNodeResponse(NoResponse):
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
        """Reads the rest of the body. Raises ``NoResponse`` if it is cut short."""
        return b"".join([piece async for piece in self.chunks])


class SendProgress:
    """How far a transport has come with a request. It sets both fields before it sends the first byte."""

    is_connected = False
    # Whether the connection has carried a request before.
    is_reused = False


class Transport(Protocol):
    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> StreamingResponse:
        """Sends a request, and returns the response when its head arrives. Raises ``RequestNotSent`` or ``NoResponse``.

        A node may close an idle connection at any time. So only ``repeatable`` requests reuse one.
        """

    async def close(self) -> None:
        """Close all connections."""


def build_request_target(request: Request, more: QueryParams = ()) -> str:
    """Returns the percent-encoded path and query of a request, with ``more`` added to the query.

    The segments "." and ".." are encoded, too, because proxies and libraries would resolve them.
    """
    path = request.path
    if "/." in path:
        path = _DOT_SEGMENT.sub(lambda dots: "%2E" * len(dots[0]), path)
    query = _encode_query(request.query + more)
    if not query:
        return path
    return f"{path}{'&' if '?' in path else '?'}{query}"


# Most queries are the same few, such as the format and the timeout of a get.
@lru_cache(maxsize=64)
def _encode_query(query: QueryParams) -> str:
    return "&".join([f"{name}={quote(value, safe='')}" for name, value in query])


def translate_connect_error(error: BaseException) -> RequestNotSent:
    """Translates a library's error into the reason why no connection could be made."""
    cause = _find_root_cause(error)
    if isinstance(cause, ssl.SSLError):
        if cause.reason == "WRONG_VERSION_NUMBER":
            return TlsHandshakeFailed("this node doesn't use TLS: write http:// instead of https://")
        return TlsHandshakeFailed(describe_tls_error(cause))
    if isinstance(cause, TimeoutError):
        return RequestNotSent(CONNECT_TIMEOUT_MESSAGE)
    if isinstance(cause, socket.gaierror) and cause.errno == socket.EAI_NONAME:
        return BadEndpoint("unknown host name")
    # NB: if a name has several addresses, their errors may be joined into one text.
    refusals = str(cause).count(f"[Errno {errno.ECONNREFUSED}]")
    errors = str(cause).count("[Errno")
    if isinstance(cause, ConnectionRefusedError) or 0 < refusals == errors:
        return BadEndpoint("connection refused")
    return RequestNotSent((getattr(cause, "strerror", None) or str(cause) or type(cause).__name__).lower())


def translate_disconnect_error(error: BaseException) -> RequestNotSent | NoResponse:
    """Translates the error of a connection that has ended before the response began.

    With TLS 1.3, a client learns only then that its certificate is rejected.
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
    """Returns the error of the socket, which a library has wrapped in its own."""
    while error.__cause__ is not None:
        error = error.__cause__
    return error


@runtime_checkable
class VirtualNetworkLoop(Protocol):
    """An event loop without real sockets, such as the simulator's."""

    def client_transport(self) -> Transport: ...
