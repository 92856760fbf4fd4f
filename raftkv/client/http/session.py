"""One request to one node, over any transport: its time limits, its TLS context, and whether it was sent.

A request that may have arrived is never sent again here. Only the caller knows what that does to the outcome.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import closing, nullcontext
from math import inf
from typing import TypeVar

from raftkv.base.cluster_id import CLUSTER_HEADER
from raftkv.base.named_paths import is_proxy_safe, move_names_to_query
from raftkv.base.packed_headers import PACKED_HEADER
from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.credentials import HEADER as CREDENTIALS
from raftkv.client.http.endpoints import split_endpoint
from raftkv.client.http.limits import ConcurrencyLimits
from raftkv.client.http.tls import TlsContextProvider
from raftkv.client.http.transport import (
    CONNECT_TIMEOUT_MESSAGE,
    RESPONSE_TIMEOUT_MESSAGE,
    CertificateRejected,
    ConnectionClosed,
    IdleConnectionClosed,
    NonNodeResponse,
    NoResponse,
    RequestNotSent,
    SendProgress,
    StreamingResponse,
    Transport,
)
from raftkv.client.requests import Request
from raftkv.client.runtime.interface import Runtime, expire_now
from raftkv.errors import BadRequest

T = TypeVar("T")

# For this long, a node that has rejected a new client certificate gets the former certificate.
_CERT_FALLBACK_S = 1.0

# The responses of a node have one of these headers.
_CLUSTER_HEADER = CLUSTER_HEADER.lower()
_PACKED_HEADER = PACKED_HEADER.lower()

# They are missing while a node waits for its cluster, and when it says that its port expects TLS. Then the
# body is an error, the node's status, or the answer to a probe.
_NODE_BODY_PATTERN = re.compile(
    rb'{"type": ?"urn:raftkv:error:'
    rb'|{"node":"[^"]+","role":"bootstrapping"'
    rb'|{"status":"(ok|waiting for members)","node":"'
)
_JSON_TYPES = ("application/json", "application/problem+json")
_MAX_SNIFFED_BYTES = 64 << 10


class HttpSession:
    def __init__(
        self,
        runtime: Runtime,
        transport: Transport,
        tls: TlsContextProvider,
        *,
        only_nodes: bool = False,
        limits: ConcurrencyLimits | None = None,
    ) -> None:
        """With ``only_nodes``, a response of another server raises ``NonNodeResponse``.

        With ``limits``, a request may have to wait for others, which counts as connecting.
        """
        self._limits = limits
        self._only_nodes = only_nodes
        self._runtime = runtime
        self._transport = transport
        self._get_tls_context = tls
        # This is the last TLS context with which a node has responded.
        self._last_accepted_context: ssl.SSLContext | None = None
        self._rejected_until: dict[str, float] = {}  # by endpoint
        self._is_closed = False

    async def fetch(
        self, request: Request, endpoint: str, timeout_s: float, attempt: RequestAttempt | None = None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Sends a request, and returns the status, the headers and the body of the response.

        ``attempt`` limits the time to connect, and is told of progress. Raises ``RequestNotSent`` or ``NoResponse``.
        """

        async def read(response: StreamingResponse) -> tuple[int, Mapping[str, str], bytes]:
            pieces = []
            try:
                async for piece in response.chunks:
                    pieces.append(piece)
                    if attempt is not None:
                        attempt.postpone_hedge()
            finally:
                response.close()
            return response.status, response.headers, b"".join(pieces)

        connect_s, after_wait = (
            (inf, None) if attempt is None else (attempt.connect_timeout_s, attempt.after_wait)
        )
        return await self._request(request, endpoint, read, timeout_s, connect_s, after_wait=after_wait)

    async def open_stream(
        self, request: Request, endpoint: str, *, head_s: float, connect_s: float = inf, stall_s: float = inf
    ) -> StreamingResponse:
        """Sends a request, and returns the response as soon as its head arrives.

        The head must arrive within ``head_s``, of which connecting may take ``connect_s``. Then each piece of
        the body may take ``stall_s``. Raises ``RequestNotSent`` or ``NoResponse``.
        """

        async def keep(response: StreamingResponse) -> StreamingResponse:
            if stall_s == inf:
                return response
            return response._replace(chunks=self._iter_with_stall_timeout(response, stall_s))

        return await self._request(request, endpoint, keep, head_s, connect_s)

    def reopen(self) -> None:
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        await self._transport.close()

    async def _request(
        self,
        request: Request,
        endpoint: str,
        take: Callable[[StreamingResponse], Awaitable[T]],
        limit_s: float,
        connect_s: float,
        *,
        after_wait: Callable[[], None] | None = None,
    ) -> T:
        """Sends a request, and returns the result of ``take`` for its response, all within ``limit_s``."""
        _check_headers(request.headers)
        endpoint, prefix = split_endpoint(endpoint)
        place = nullcontext() if self._limits is None else self._limits.new_request_permit(request, endpoint)
        if not is_proxy_safe(request.path):
            request = request._replace(path=move_names_to_query(request.path))
        if prefix:
            request = request._replace(path=prefix + request.path)
        self._check_open()
        runtime = self._runtime
        progress = SendProgress()
        timer = None

        def check_connection() -> None:
            if not progress.is_connected:
                expire_now(timeout)

        try:
            async with runtime.timeout(limit_s) as timeout:
                if connect_s < limit_s:
                    timer = runtime.call_at(runtime.time() + connect_s, check_connection)
                with place as entered:
                    if entered is not None and not entered.is_admitted:
                        await entered.wait()
                        self._check_open()
                        if after_wait is not None:
                            after_wait()
                    if endpoint.startswith("https:"):
                        response = await self._send_with_tls(request, endpoint, progress)
                    else:
                        response = await self._transport.send(request, endpoint, None, progress)
                    if (
                        self._only_nodes
                        and _PACKED_HEADER not in response.headers
                        and _CLUSTER_HEADER not in response.headers
                    ):
                        response = await _require_node_response(response)
                    return await take(response)
        except ConnectionClosed as error:
            if progress.is_reused:
                raise IdleConnectionClosed(str(error)) from error
            raise
        except TimeoutError:
            if progress.is_connected:
                raise NoResponse(RESPONSE_TIMEOUT_MESSAGE) from None
            raise RequestNotSent(CONNECT_TIMEOUT_MESSAGE) from None
        finally:
            if timer is not None:
                timer.cancel()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("this client is closed")

    async def _send_with_tls(
        self, request: Request, endpoint: str, progress: SendProgress
    ) -> StreamingResponse:
        """Sends a request over TLS. If the node rejects a new certificate, the former one is tried.

        The node may lack the new CA yet, or its clock may be behind. But the former context isn't used if it
        trusts a CA that was removed since.
        """
        tls = self._get_tls_context()
        former = self._last_accepted_context
        if former is tls or (former is not None and not _get_trusted_cas(former) <= _get_trusted_cas(tls)):
            former = None
        if former is None or self._runtime.time() >= self._rejected_until.get(endpoint, -inf):
            try:
                response = await self._transport.send(request, endpoint, tls, progress)
            except CertificateRejected:
                if former is None:
                    raise
                self._rejected_until[endpoint] = self._runtime.time() + _CERT_FALLBACK_S
                progress.is_connected = False
            else:
                self._last_accepted_context = tls
                return response
        return await self._transport.send(request, endpoint, former, progress)

    async def _iter_with_stall_timeout(
        self, response: StreamingResponse, stall_s: float
    ) -> AsyncGenerator[bytes]:
        while True:
            try:
                async with self._runtime.timeout(stall_s):
                    piece = await anext(response.chunks, None)
            except TimeoutError:
                raise NoResponse(f"the node has sent nothing for {stall_s:g} s") from None
            if piece is None:
                return
            yield piece


async def _require_node_response(response: StreamingResponse) -> StreamingResponse:
    """Returns a response that lacks the headers of a node, if its body shows that it is from one anyway.

    Raises ``NonNodeResponse`` otherwise. The body of another server may be endless.
    """
    body = b""
    with closing(response):
        if response.headers.get("content-type") in _JSON_TYPES:
            async for piece in response.chunks:
                body += piece
                if len(body) > _MAX_SNIFFED_BYTES:
                    raise NonNodeResponse(response.status)
    if _NODE_BODY_PATTERN.match(body) is None:
        raise NonNodeResponse(response.status)

    async def pieces() -> AsyncGenerator[bytes]:
        yield body

    return response._replace(chunks=pieces())


def _check_headers(headers: Mapping[str, str]) -> None:
    """Rejects headers with control characters. The libraries do so, too, but would show credentials."""
    for name, value in headers.items():
        if not value.isprintable():
            shown = "" if name == CREDENTIALS else f": {value!r}"
            raise BadRequest(f"the header {name} must not contain control characters{shown}")


def _get_trusted_cas(context: ssl.SSLContext) -> set[bytes]:
    return set(context.get_ca_certs(binary_form=True))
