"""HTTP connections to the nodes of other groups, with aiohttp's client.

Rules:

- A failure says whether the request may have reached the node: ``NotSent`` or ``NoReply``.
- A request that isn't repeatable is sent once, on a new connection: the node may close an idle one at any
  time. aiohttp's own retry is turned off.
- Open connections are limited, idle ones included, since a node must keep file descriptors for its log.
"""

from __future__ import annotations

import asyncio
import errno
import ssl
import weakref
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from io import BytesIO
from math import inf
from typing import NamedTuple

import aiohttp
from yarl import URL

from raftkv.database.sharding.sharding import Forwarded
from raftkv.errors import BadRequest, Overloaded

_KEEP_S = 15.0  # aiohttp closes an idle connection after once or twice this time. Nodes do so later
_STALL_S = 60.0  # without a byte of a body; watches report their progress every 15 s
_LATE_S = 0.01  # after the time to connect, so that a request that was never sent is reported as such
_NO_DEFAULTS = ("Accept", "Accept-Encoding", "Content-Type", "User-Agent")


class NotSent(Exception):
    """The node was not reached, so it certainly didn't execute the request. The message is the reason."""


class NoReply(Exception):
    """The node may have executed the request, but sent no complete response. The message is the reason."""


class _Closed(NoReply):
    """The connection was closed without a response."""


class _Lent(NamedTuple):
    """The connection of a response that isn't closed yet."""

    url: str
    is_kept: bool
    dropped: weakref.finalize[..., Response]


class Response:
    """A response whose headers have arrived. Close it. ``headers`` have lower-case names."""

    def __init__(self, response: aiohttp.ClientResponse, close: Callable[[], None]) -> None:
        self.status = response.status
        self.headers = {name.lower(): value for name, value in response.headers.items()}
        self._response = response
        self._close = close

    async def pieces(self) -> AsyncIterator[bytes]:
        """The body as it arrives. Raises ``NoReply``."""
        while True:
            try:
                async with asyncio.timeout(_STALL_S):
                    piece = await self._response.content.readany()
            except TimeoutError:
                raise NoReply(f"the node has sent nothing for {_STALL_S:g} s") from None
            except (aiohttp.ClientError, OSError):
                raise NoReply("the connection was closed in the middle of the response") from None
            if not piece:
                return
            yield piece

    async def read(self) -> bytes:
        """The body. Raises ``NoReply``."""
        return b"".join([piece async for piece in self.pieces()])

    def close(self) -> None:
        self._close()


class Connections:
    """At most ``limit`` connections. ``tls``: returns the current context; None: trust the system's CAs.

    aiohttp's own limit doesn't count idle connections. So each connection needs a permit, and one that is
    kept alive keeps its permit while it is idle. At most a quarter of them are kept alive.
    """

    def __init__(self, tls: Callable[[], ssl.SSLContext] | None, limit: int) -> None:
        self._tls = tls
        self._permits = asyncio.Semaphore(limit)
        self._keepable = limit // 4  # how many more may be kept alive
        self._idle: defaultdict[str, deque[float]] = defaultdict(deque)  # since when, by URL
        self._open: dict[aiohttp.ClientResponse, _Lent] = {}
        self._is_closed = False
        self._sessions: dict[bool, aiohttp.ClientSession] = {}  # by whether their connections are kept

    async def open(self, url: str, request: Forwarded, timeout_s: float) -> Response:
        """Send ``request`` to the node at ``url``, and wait up to ``timeout_s`` for the response's headers.

        Raises ``NotSent``, ``NoReply``, ``Overloaded`` if no connection is free in time, and ``BadRequest``
        for a header that can't be sent.
        """
        for name, value in request.headers.items():
            if not value.isprintable():
                raise BadRequest(f"the header {name} must not contain control characters")
        deadline = _now() + timeout_s
        is_kept = await self._acquire(url, deadline, may_keep=request.is_repeatable)
        try:
            found = await (self._send_on_kept if is_kept else self._send)(url, request, deadline)
        except BaseException:
            self._release(url, is_kept=is_kept)
            raise
        response = Response(found, partial(self._close, found))
        # A request that is cancelled just as it gets its response can't close it, and must not leak a permit.
        dropped = weakref.finalize(
            response, asyncio.get_running_loop().call_soon_threadsafe, self._close, found
        )
        dropped.atexit = False
        self._open[found] = _Lent(url, is_kept, dropped)
        return response

    def _close(self, response: aiohttp.ClientResponse) -> None:
        if (lent := self._open.pop(response, None)) is not None:
            lent.dropped.detach()
            response.close()  # if its body has arrived completely, its connection stays in aiohttp's pool
            self._release(lent.url, is_kept=lent.is_kept)

    async def close(self) -> None:
        self._is_closed = True
        for response in list(self._open):
            self._close(response)
        for session in self._sessions.values():
            await session.close()

    async def _acquire(self, url: str, deadline: float, *, may_keep: bool) -> bool:
        """Wait for a permit. Returns whether it is for a connection that is kept alive."""
        closed_s = _now() - 2 * _KEEP_S
        for idle in self._idle.values():
            while idle and idle[0] < closed_s:
                idle.popleft()
                self._keepable += 1
                self._permits.release()
        if may_keep and self._idle[url]:
            self._idle[url].popleft()
            return True
        try:
            async with asyncio.timeout_at(deadline):
                await self._permits.acquire()
        except TimeoutError:
            raise Overloaded(
                "this node has as many connections to other groups as its limit of open files allows: ask a "
                "node of the key's own group, or raise the limit (ulimit -n)",
                retry_after_ms=1000,
            ) from None
        is_kept = may_keep and self._keepable > 0
        self._keepable -= is_kept
        return is_kept

    def _release(self, url: str, *, is_kept: bool) -> None:
        if is_kept:
            self._idle[url].append(_now())
        else:
            self._permits.release()

    async def _send_on_kept(self, url: str, request: Forwarded, deadline: float) -> aiohttp.ClientResponse:
        """If the connection is closed, which may only mean that it was idle, try a new one."""
        try:
            return await self._send(url, request, deadline, is_kept=True)
        except _Closed as closed:
            try:
                return await self._send(url, request, deadline)
            except NotSent:
                if request.method in ("GET", "HEAD"):
                    raise
                raise closed from None  # the node may have applied it, and died

    async def _send(
        self, url: str, request: Forwarded, deadline: float, *, is_kept: bool = False
    ) -> aiohttp.ClientResponse:
        connect_s = max(deadline - _now(), _LATE_S)
        try:
            async with asyncio.timeout(connect_s + _LATE_S):
                return await self._session(is_kept=is_kept).request(
                    request.method,
                    URL(url.rstrip("/") + request.path, encoded=True),
                    headers=request.headers,
                    data=BytesIO(request.body) if request.body else None,
                    ssl=True if self._tls is None else self._tls(),
                    allow_redirects=False,
                    timeout=aiohttp.ClientTimeout(connect=connect_s, ceil_threshold=inf),
                )
        except aiohttp.ConnectionTimeoutError:
            raise NotSent("no connection in time") from None
        except aiohttp.ClientConnectorError as error:
            raise NotSent(_why_not_connected(error)) from None
        except aiohttp.InvalidURL:
            raise NotSent("its URL is invalid") from None
        except TimeoutError:
            raise NoReply("no response in time") from None
        except aiohttp.ClientError as error:
            raise NoReply(f"the response is invalid ({type(error).__name__})") from None

    def _session(self, *, is_kept: bool) -> aiohttp.ClientSession:
        if self._is_closed:
            raise NotSent("this node is stopping")
        if is_kept not in self._sessions:
            connector = partial(aiohttp.TCPConnector, limit=0, use_dns_cache=False)
            self._sessions[is_kept] = aiohttp.ClientSession(
                connector=connector(keepalive_timeout=_KEEP_S) if is_kept else connector(force_close=True),
                middlewares=(_without_retry,),
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=_NO_DEFAULTS,
                auto_decompress=False,
            )
        return self._sessions[is_kept]


async def _without_retry(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """aiohttp repeats a PUT or DELETE whose connection breaks, unless it sees an error that isn't its own."""
    try:
        return await send(request)
    except (aiohttp.ClientConnectorError, TimeoutError):
        raise
    except (aiohttp.ClientConnectionError, OSError):
        raise _Closed("the connection was closed without a response") from None


def _why_not_connected(error: aiohttp.ClientConnectorError) -> str:
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"the node's certificate is rejected: {error.certificate_error}"
    if error.errno == errno.ECONNREFUSED:
        return "connection refused"
    return error.strerror or type(error.os_error).__name__


def _now() -> float:
    return asyncio.get_running_loop().time()
