"""``HttpSession`` sends one HTTP request to one node, over any transport.

It enforces the timeouts, selects the TLS context, and tracks whether the request was sent. It never resends a
request that may have arrived, because only the caller knows how a retry would affect the outcome.
"""

import re
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import closing, nullcontext
from math import inf

from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.credentials import AUTHORIZATION_HEADER
from raftkv.client.http.endpoints import split_origin_and_prefix
from raftkv.client.http.limits import ClientSemaphores
from raftkv.client.http.tls import TlsContextProvider
from raftkv.client.http.transport import (
    CONNECT_TIMEOUT_MESSAGE,
    RESPONSE_TIMEOUT_MESSAGE,
    CertificateRejected,
    ConnectionClosed,
    IdleConnectionClosed,
    NonNodeResponseError,
    NoResponse,
    RequestNotSent,
    SendProgress,
    StreamingResponse,
    Transport,
)
from raftkv.client.requests import Request
from raftkv.client.runtime.interface import Runtime, expire_now
from raftkv.errors import BadRequest
from raftkv.protocol.cluster_id import CLUSTER_HEADER
from raftkv.protocol.named_paths import is_proxy_safe, to_named_path
from raftkv.protocol.packed_headers import PACKED_HEADER

# How long to use the previous client certificate with a node that has rejected the new one.
_CERT_FALLBACK_S = 1.0

# Either header identifies a response as coming from a raftkv node.
_CLUSTER_HEADER = CLUSTER_HEADER.lower()
_PACKED_HEADER = PACKED_HEADER.lower()

# Recognizes a node by its response body: an error, the node's status, or a health probe's result. This is
# needed because a node omits the headers above while it waits for its cluster, and when it reports that its
# port expects TLS.
_NODE_BODY_PATTERN = re.compile(
    rb'{"type": ?"urn:raftkv:error:'
    rb'|{"node":"[^"]+","role":"bootstrapping"'
    rb'|{"status":"(ok|waiting for members)","node":"'
)
_JSON_TYPES = ("application/json", "application/problem+json")
_MAX_SNIFFED_BYTES = 64 << 10


class HttpSession:
    """Wraps a ``Transport`` with timeouts, concurrency limits and TLS context selection."""

    def __init__(
        self,
        runtime: Runtime,
        transport: Transport,
        get_tls_context: TlsContextProvider,
        *,
        requires_node_response: bool = False,
        limits: ClientSemaphores | None = None,
    ) -> None:
        """Create a session.

        With ``requires_node_response``, a response from a server that isn't a raftkv node raises
        ``NonNodeResponseError``. ``limits`` caps the concurrent requests: each may have to wait for a
        *permit*, and that wait counts against its connect timeout.
        """
        self._limits = limits
        self._requires_node_response = requires_node_response
        self._runtime = runtime
        self._transport = transport
        self._get_tls_context = get_tls_context
        # The most recent TLS context with which a node responded.
        self._last_accepted_context: ssl.SSLContext | None = None
        # For each origin that rejected the new certificate, the time at which to try it again.
        self._use_old_cert_until: dict[str, float] = {}
        self._is_closed = False

    async def fetch(
        self, request: Request, endpoint: str, timeout_s: float, attempt: RequestAttempt | None = None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Send a request, and return the response's status, headers and body.

        ``attempt`` is given if the request is part of a retrying call. It supplies the connect timeout, and
        is notified of each chunk, so that the call doesn't also try another node (hedge) while data is
        arriving. Raises ``RequestNotSent`` or ``NoResponse``.
        """

        async def read_response(response: StreamingResponse) -> tuple[int, Mapping[str, str], bytes]:
            chunks = []
            try:
                async for chunk in response.chunks:
                    chunks.append(chunk)
                    if attempt is not None:
                        attempt.postpone_hedge()
            finally:
                response.close()
            return response.status, response.headers, b"".join(chunks)

        connect_timeout_s = inf if attempt is None else attempt.connect_timeout_s
        after_permit_wait = None if attempt is None else attempt.after_permit_wait
        return await self._request(
            request,
            endpoint,
            read_response,
            timeout_s,
            connect_timeout_s,
            after_permit_wait=after_permit_wait,
        )

    async def open_stream(
        self, request: Request, endpoint: str, *, headers_timeout_s: float, stall_s: float = inf
    ) -> StreamingResponse:
        """Send a request, and return the response as soon as its headers arrive.

        The headers must arrive within ``headers_timeout_s``, which includes connecting. Each chunk of the
        body must then arrive within ``stall_s``. Raises ``RequestNotSent`` or ``NoResponse``.
        """

        async def add_stall_timeout(response: StreamingResponse) -> StreamingResponse:
            if stall_s == inf:
                return response
            return response._replace(chunks=self._iter_with_stall_timeout(response, stall_s))

        return await self._request(
            request, endpoint, add_stall_timeout, headers_timeout_s, connect_timeout_s=inf
        )

    def reopen(self) -> None:
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        await self._transport.close()

    async def _request[T](
        self,
        request: Request,
        endpoint: str,
        handle_response: Callable[[StreamingResponse], Awaitable[T]],
        timeout_s: float,
        connect_timeout_s: float,
        *,
        after_permit_wait: Callable[[], None] | None = None,
    ) -> T:
        """Send a request and return the result of ``handle_response``, all within ``timeout_s``.

        The connection must be established within ``connect_timeout_s``. If the request has to wait for a
        permit, ``after_permit_wait`` is called before sending, and may raise to prevent that.
        """
        _check_headers_printable(request.headers)
        origin, path_prefix = split_origin_and_prefix(endpoint)
        permit_context = (
            nullcontext() if self._limits is None else self._limits.new_request_permit(request, origin)
        )
        if not is_proxy_safe(request.path):
            # A proxy might rewrite a key or name in this path, so send it as a query parameter instead.
            request = request._replace(path=to_named_path(request.path))
        if path_prefix:
            request = request._replace(path=path_prefix + request.path)
        self._check_open()
        runtime = self._runtime
        progress = SendProgress()
        connect_timer = None

        def expire_if_not_connected() -> None:
            if not progress.is_connected:
                expire_now(overall_timeout)

        try:
            async with runtime.timeout(timeout_s) as overall_timeout:
                if connect_timeout_s < timeout_s:
                    connect_timer = runtime.call_at(
                        runtime.time() + connect_timeout_s, expire_if_not_connected
                    )
                with permit_context as permit:
                    if permit is not None and not permit.is_admitted:
                        await permit.wait()
                        self._check_open()
                        if after_permit_wait is not None:
                            after_permit_wait()
                    if origin.startswith("https:"):
                        response = await self._send_with_cert_fallback(request, origin, progress)
                    else:
                        response = await self._transport.send(request, origin, None, progress)
                    needs_body_check = (
                        self._requires_node_response
                        and _PACKED_HEADER not in response.headers
                        and _CLUSTER_HEADER not in response.headers
                    )
                    if needs_body_check:
                        response = await _ensure_response_is_from_node(response)
                    return await handle_response(response)
        except ConnectionClosed as error:
            if progress.is_reused:
                raise IdleConnectionClosed(str(error)) from error
            raise
        except TimeoutError:
            if progress.is_connected:
                raise NoResponse(RESPONSE_TIMEOUT_MESSAGE) from None
            raise RequestNotSent(CONNECT_TIMEOUT_MESSAGE) from None
        finally:
            if connect_timer is not None:
                connect_timer.cancel()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("this client is closed")

    async def _send_with_cert_fallback(
        self, request: Request, origin: str, progress: SendProgress
    ) -> StreamingResponse:
        """Send a request over TLS, falling back to the previous certificate if the node rejects a new one.

        The node may not trust the new CA yet, or its clock may be behind. There is no fallback if the
        previous context trusts a CA that has since been removed.
        """
        current_context = self._get_tls_context()
        fallback_context = self._last_accepted_context
        if fallback_context is current_context:
            fallback_context = None
        if fallback_context is not None:
            removed_cas = _get_trusted_cas(fallback_context) - _get_trusted_cas(current_context)
            if removed_cas:
                fallback_context = None
            elif self._runtime.time() < self._use_old_cert_until.get(origin, -inf):
                return await self._transport.send(request, origin, fallback_context, progress)

        try:
            response = await self._transport.send(request, origin, current_context, progress)
        except CertificateRejected:
            if fallback_context is None:
                raise
        else:
            self._last_accepted_context = current_context
            return response

        # The node rejected the new certificate, so it never saw the request.
        self._use_old_cert_until[origin] = self._runtime.time() + _CERT_FALLBACK_S
        progress.is_connected = False
        return await self._transport.send(request, origin, fallback_context, progress)

    async def _iter_with_stall_timeout(
        self, response: StreamingResponse, stall_s: float
    ) -> AsyncGenerator[bytes]:
        while True:
            try:
                async with self._runtime.timeout(stall_s):
                    chunk = await anext(response.chunks, None)
            except TimeoutError:
                raise NoResponse(f"the node has sent nothing for {stall_s:g} s") from None
            if chunk is None:
                return
            yield chunk


async def _ensure_response_is_from_node(response: StreamingResponse) -> StreamingResponse:
    """Check by its body that a response without raftkv headers is from a node, and return the response.

    Raises ``NonNodeResponseError`` otherwise. The read is bounded, because another server's body may never
    end.
    """
    body = b""
    with closing(response):
        if response.headers.get("content-type") in _JSON_TYPES:
            async for chunk in response.chunks:
                body += chunk
                if len(body) > _MAX_SNIFFED_BYTES:
                    raise NonNodeResponseError(response.status)
    if _NODE_BODY_PATTERN.match(body) is None:
        raise NonNodeResponseError(response.status)

    async def replay_body() -> AsyncGenerator[bytes]:
        yield body

    return response._replace(chunks=replay_body())


def _check_headers_printable(headers: Mapping[str, str]) -> None:
    """Reject headers with control characters. The HTTP library's own error would reveal credentials."""
    for name, value in headers.items():
        if not value.isprintable():
            value_suffix = "" if name == AUTHORIZATION_HEADER else f": {value!r}"
            raise BadRequest(f"the header {name} must not contain control characters{value_suffix}")


def _get_trusted_cas(context: ssl.SSLContext) -> set[bytes]:
    return set(context.get_ca_certs(binary_form=True))
