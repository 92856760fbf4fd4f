"""One request to one node, over any transport: its time limits, its TLS context, and whether it was sent."""

from __future__ import annotations

import ssl
from collections.abc import AsyncGenerator, Mapping
from contextlib import closing
from math import inf

from raftkv.client.http.attempts import Attempt
from raftkv.client.http.credentials import HEADER as CREDENTIALS
from raftkv.client.http.endpoints import split_endpoint
from raftkv.client.http.tls import CurrentContext
from raftkv.client.http.transport import (
    CLOSED,
    CertificateRejected,
    Closed,
    NoReply,
    NotSent,
    Progress,
    Response,
    Transport,
)
from raftkv.client.requests import Request
from raftkv.client.runtime.interface import Runtime, cut_short
from raftkv.errors import BadRequest

_NO_REPLY_IN_TIME = "no response in time"
_REJECTED_S = 1.0  # for so long, a node that has rejected a new certificate gets the former one


class Exchanges:
    def __init__(self, runtime: Runtime, transport: Transport, tls: CurrentContext) -> None:
        self._runtime = runtime
        self._transport = transport
        self._current_context = tls
        self._accepted: ssl.SSLContext | None = None  # the last one with which a node has responded
        self._rejected_until: dict[str, float] = {}  # by endpoint
        self._is_closed = False

    async def exchange(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None = None
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Status, headers and body of the response. ``attempt``: limits the time to connect, and is told of
        progress. Raises ``NotSent`` or ``NoReply``.
        """
        deadline, pieces = self._runtime.time() + timeout_s, []
        connect_s = inf if attempt is None else attempt.connect_s
        with closing(await self.open(request, endpoint, head_s=timeout_s, connect_s=connect_s)) as response:
            try:
                async with self._runtime.timeout(deadline - self._runtime.time()):
                    async for piece in response.pieces:
                        pieces.append(piece)
                        if attempt is not None:
                            attempt.note_progress()
            except TimeoutError:
                raise NoReply(_NO_REPLY_IN_TIME) from None
            return response.status, response.headers, b"".join(pieces)

    async def open(
        self, request: Request, endpoint: str, *, head_s: float, connect_s: float = inf, stall_s: float = inf
    ) -> Response:
        """The response, as soon as its head arrives, within ``head_s``. Of that, connecting may take
        ``connect_s``. Then each piece of the body may take ``stall_s``. Raises ``NotSent`` or ``NoReply``.
        """
        _check_headers(request.headers)
        endpoint, prefix = split_endpoint(endpoint)
        if prefix:
            request = request._replace(path=prefix + request.path)
        runtime, was_sent = self._runtime, False
        deadline = runtime.time() + head_s
        while True:
            if self._is_closed:
                raise RuntimeError("this client is closed")
            progress = Progress()
            try:
                response = await self._send(request, endpoint, progress, deadline - runtime.time(), connect_s)
            except Closed:
                if not progress.is_reused:
                    raise
                was_sent = True  # most likely, the node had just closed the idle connection
            except NotSent as error:
                if was_sent and request.method not in ("GET", "HEAD"):  # it may have applied it, and died
                    raise Closed(CLOSED) from error
                raise
            else:
                if stall_s == inf:
                    return response
                return response._replace(pieces=self._unless_stalled(response, stall_s))

    def reopen(self) -> None:
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        await self._transport.close()

    async def _send(
        self, request: Request, endpoint: str, progress: Progress, head_s: float, connect_s: float
    ) -> Response:
        runtime, timer = self._runtime, None

        def check_connection() -> None:
            if not progress.is_connected:
                cut_short(timeout)

        try:
            async with runtime.timeout(head_s) as timeout:
                if connect_s < head_s:
                    timer = runtime.call_at(runtime.time() + connect_s, check_connection)
                if endpoint.startswith("https:"):
                    return await self._send_with_tls(request, endpoint, progress)
                return await self._transport.send(request, endpoint, None, progress)
        except TimeoutError:
            if progress.is_connected:
                raise NoReply(_NO_REPLY_IN_TIME) from None
            raise NotSent("no connection in time") from None
        finally:
            if timer is not None:
                timer.cancel()

    async def _send_with_tls(self, request: Request, endpoint: str, progress: Progress) -> Response:
        """If the node rejects a new certificate, the former one is tried: the node may lack the new CA yet,
        or its clock may be behind. But a CA that was removed must not be trusted again.
        """
        tls, former = self._current_context(), self._accepted
        if former is tls or (former is not None and not _cas_of(former) <= _cas_of(tls)):
            former = None
        if former is None or self._runtime.time() >= self._rejected_until.get(endpoint, -inf):
            try:
                response = await self._transport.send(request, endpoint, tls, progress)
            except CertificateRejected:
                if former is None:
                    raise
                self._rejected_until[endpoint] = self._runtime.time() + _REJECTED_S
                progress.is_connected = False
            else:
                self._accepted = tls
                return response
        return await self._transport.send(request, endpoint, former, progress)

    async def _unless_stalled(self, response: Response, stall_s: float) -> AsyncGenerator[bytes]:
        while True:
            try:
                async with self._runtime.timeout(stall_s):
                    piece = await anext(response.pieces, None)
            except TimeoutError:
                raise NoReply(f"the node has sent nothing for {stall_s:g} s") from None
            if piece is None:
                return
            yield piece


def _check_headers(headers: Mapping[str, str]) -> None:
    """The libraries check this, too, but their errors would show credentials."""
    for name, value in headers.items():
        if not value.isprintable():
            shown = "" if name == CREDENTIALS else f": {value!r}"
            raise BadRequest(f"the header {name} must not contain control characters{shown}")


def _cas_of(context: ssl.SSLContext) -> set[bytes]:
    return set(context.get_ca_certs(binary_form=True))
