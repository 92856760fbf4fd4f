"""Sends requests with aiohttp."""

from __future__ import annotations

import asyncio
import io
import socket
import ssl
import weakref
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any

import aiohttp
from yarl import URL

from raftkv.client.forks import disconnect, notice_fork, notify_after_fork
from raftkv.client.http.proxies import Proxy, not_connected_by, proxy_for
from raftkv.client.http.transport import (
    CUT_SHORT,
    MAX_IDLE_S,
    NOT_HTTP,
    NoReply,
    Response,
    SendProgress,
    broken,
    target_of,
)
from raftkv.client.requests import Request

# aiohttp must not add these headers. In particular, nodes would store its Content-Type with the value.
_NO_DEFAULTS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")

# aiohttp expects larger bodies as files, so that it can send them in pieces.
_LARGE_BYTES = 1 << 20

# The event loop gets this much time to drain and close a socket that was shut down.
_CLOSING_S, _POLL_S = 0.25, 0.001

# The key says whether the session reuses connections.
_Sessions = dict[bool, aiohttp.ClientSession]

# After a fork, inherited transports are kept alive here, because only the parent process may close them.
_inherited_transports: list[object] = []


class AiohttpTransport:
    """A ``transport.Transport`` for one event loop. If it isn't closed, it closes itself when that loop
    ends, or when it is garbage-collected.
    """

    def __init__(self, *, uses_proxies: bool = True) -> None:
        self._uses_proxies = uses_proxies
        self._sessions: _Sessions = {}
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
        self._responses: weakref.WeakSet[aiohttp.ClientResponse] = weakref.WeakSet()
        self._proxies: dict[str, Proxy | None] = {}
        self._closer: AsyncGenerator[None] | None = None
        notify_after_fork(self)

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> Response:
        session = self._sessions.get(request.repeatable) or await self._open(reuses=request.repeatable)
        if endpoint not in self._proxies:
            self._proxies[endpoint] = proxy_for(endpoint) if self._uses_proxies else None
        body, proxy = request.body, self._proxies[endpoint]
        try:
            response = await session.request(
                request.method,
                URL(f"{_origin_of(endpoint)}{target_of(request)}", encoded=True),
                headers=request.headers if proxy is None or tls else {**request.headers, **proxy.headers},
                proxy=None if proxy is None else proxy.url,
                proxy_headers=proxy.headers if proxy and tls else None,
                data=io.BytesIO(body) if body is not None and len(body) > _LARGE_BYTES else body,
                allow_redirects=False,
                ssl=tls or True,
                trace_request_ctx={"progress": progress},
            )
        except RequestFailed as failed:
            error = failed.error
            if not progress.is_connected:
                raise not_connected_by(proxy, error) from error
            if isinstance(error, aiohttp.ClientResponseError):
                raise NoReply(NOT_HTTP) from error
            raise broken(error) from error
        self._responses.add(response)
        headers = {name.lower(): value for name, value in response.headers.items()}
        # Closing a complete response is harmless: aiohttp has returned its connection to the pool by then.
        return Response(response.status, headers, _pieces(response), response.close)

    async def close(self) -> None:
        # Closing the session wouldn't wake a task that reads a response.
        for response in list(self._responses):
            response.close()
        if self._closer is not None:
            await self._closer.aclose()

    def after_fork(self) -> None:
        disconnect(each.fileno() for each in self._sockets)
        _inherited_transports.append(self)

    async def _open(self, *, reuses: bool) -> aiohttp.ClientSession:
        if not self._sessions:
            self._closer = _close_at_end(self._sessions, self._sockets)
            await anext(self._closer)
            # The finalizer keeps the generator out of garbage cycles. In a cycle, the sessions would warn
            # that they are unclosed before the generator closes them.
            weakref.finalize(self, id, self._closer).atexit = False
        idle: dict[str, Any] = {"keepalive_timeout": MAX_IDLE_S} if reuses else {"force_close": True}
        connector = aiohttp.TCPConnector(
            limit=0, use_dns_cache=False, socket_factory=partial(_new_socket, self._sockets), **idle
        )
        tracing = aiohttp.TraceConfig()
        tracing.on_connection_create_end.append(partial(_note_connection, is_reused=False))
        tracing.on_connection_reuseconn.append(partial(_note_connection, is_reused=True))
        session = self._sessions[reuses] = aiohttp.ClientSession(
            connector=connector,
            # The buffer is small, because a node that forwards a response from another group keeps twice this
            # much while its own client doesn't read.
            read_bufsize=32 << 10,
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=_NO_DEFAULTS,
            auto_decompress=False,
            middlewares=(_send_once,),
            trace_configs=[tracing],
        )
        return session


class RequestFailed(Exception):
    """Wraps an error so that aiohttp doesn't retry. Tracing tools see it, so it names the real error."""

    def __init__(self, error: Exception) -> None:
        super().__init__(f"{type(error).__name__}: {error}")
        self.error = error


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Sends a request, and keeps aiohttp from retrying it.

    aiohttp repeats a PUT or DELETE whose connection breaks, unless it doesn't recognize the error.
    """
    try:
        return await send(request)
    except (aiohttp.ClientError, OSError) as error:
        raise RequestFailed(error) from None


@lru_cache(maxsize=256)
def _origin_of(endpoint: str) -> str:
    """Returns the endpoint with its host name in ASCII."""
    return str(URL(endpoint).origin())


async def _note_connection(_: object, trace: SimpleNamespace, __: object, *, is_reused: bool) -> None:
    progress: SendProgress = trace.trace_request_ctx["progress"]
    progress.is_connected, progress.is_reused = True, is_reused


def _new_socket(known: weakref.WeakSet[socket.socket], address: aiohttp.AddrInfoType) -> socket.socket:
    made = socket.socket(*address[:3])
    known.add(made)
    return made


async def _pieces(response: aiohttp.ClientResponse) -> AsyncGenerator[bytes]:
    """Yields the body as it arrives.

    If the connection breaks, aiohttp drops the unread data. A stream gets that data again when it resumes.
    """
    try:
        while piece := await response.content.readany():
            yield piece
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError, OSError) as error:
        raise NoReply(CUT_SHORT) from error


async def _close_at_end(sessions: _Sessions, sockets: weakref.WeakSet[socket.socket]) -> AsyncGenerator[None]:
    """Closes the sessions when this generator is closed.

    asyncio closes a generator when it is garbage-collected, and after the last task of its event loop.
    """
    try:
        yield
    finally:
        # A child must not shut down the connections of its parent.
        notice_fork()
        while sessions:
            await sessions.popitem()[1].close()
        # A TLS connection that aiohttp has closed earlier waits for the node to confirm that. The event loop
        # may end before it does.
        for each in sockets:
            # The socket may be closed already.
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSING_S):
                while any(each.fileno() >= 0 for each in sockets):  # noqa: ASYNC110 - no event reports that
                    await asyncio.sleep(_POLL_S)
