"""The state of one HTTP request and its response, as both the REST API and etcd's JSON gateway need it."""

from __future__ import annotations

import asyncio
from collections import deque
from http import HTTPStatus
from typing import Any

from aiohttp import HttpVersion11, web
from multidict import MultiMapping

from raftkv.api.http.audit import AuditRecord
from raftkv.api.http.budget import ByteBudget
from raftkv.api.http.connection import HttpConnection
from raftkv.api.http.memory_reservation import MemoryReservation
from raftkv.api.http.response import AnyResponse, Headers
from raftkv.base.cluster_id import FORWARDED_HEADER
from raftkv.base.packed_headers import (
    PREFER_HEADER,
    SOCKET_OFFER_HEADER,
    pack_headers,
    prefers_packed_headers,
)
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import RaftkvError

# Parts of a stream are joined up to this size. Larger parts aren't copied.
MAX_JOINED_BYTES = 16 << 10


class HttpExchange:
    """One request on a connection, from its headers until its response is sent."""

    # A call on a WebSocket has arrived with its whole ``body``, and its response can't be a stream.
    is_socket_call = False
    body: bytes | None = None

    # ``error`` is set if the response reports an error.
    error: RaftkvError | None = None

    # The request waits by design, like a watch or a long poll, so it never counts as slow.
    is_long_running = False

    def __init__(
        self, http: web.BaseRequest, connection: HttpConnection, budget: ByteBudget, record: AuditRecord
    ) -> None:
        # ``http`` says who sends the request. The fields after it say what is requested.
        self.http = http
        self.method: str = http.method
        self.headers: MultiMapping[str] = http.headers
        self.raw_path = record.path
        self.raw_query = http.rel_url.raw_query_string

        # This path is percent-encoded, too. A named path is replaced with the one that it stands for.
        self.path = record.path
        self.connection = connection
        self.memory = MemoryReservation(budget, is_forwarded=FORWARDED_HEADER in http.headers)

        # The record is only written if there is an audit log.
        self.audit_record = record

        # These headers are added to the response, even to an error.
        self.extra_headers: Headers = {}

        # ``build_large_response`` keeps a large response and its body here until ``send_response``.
        self._large_response: tuple[web.StreamResponse, deque[bytes]] | None = None

    # -- the request ---------------------------------------------------------------------------------------

    @property
    def is_abandoned(self) -> bool:
        """Whether the client has left or the node is stopping, so that the request may no longer wait."""
        return self.connection.is_abandoned

    @property
    def forwarded_for(self) -> str:
        """The addresses for which proxies say that they send the request, separated by commas."""
        return ",".join(self.http.headers.getall("X-Forwarded-For", ()))

    def cancel_if_abandoned(self, task: asyncio.Task[Any]) -> None:
        """Cancel ``task`` when the client leaves, or now if it has left."""
        when_lost = self.connection.tasks_to_cancel
        when_lost.add(task)
        task.add_done_callback(when_lost.discard)
        if self.is_abandoned:
            task.cancel()

    def cancel_for_shutdown(self) -> None:
        """Cancel the request, and answer it now: the node is stopping."""
        self.connection.cancel_for_shutdown()

    def send_100_continue(self) -> None:
        """Tell a client that waits for permission to send its body. Raises ``ConnectionError``."""
        http = self.http
        if http.headers.get("Expect", "").lower() == "100-continue" and http.version >= HttpVersion11:
            self.connection.require_open_transport().write(b"HTTP/1.1 100 Continue\r\n\r\n")

    # -- the response --------------------------------------------------------------------------------------

    def build_large_response(self, headers: Headers, pieces: list[bytes]) -> AnyResponse:
        """Return a response whose body is too large to be joined at once. ``send_response`` writes the pieces."""
        response = web.StreamResponse(headers=headers)
        response.content_length = sum(map(len, pieces))
        self._large_response = response, deque(pieces)
        return response

    async def send_headers(self, response: web.StreamResponse) -> None:
        """Send the headers.

        Raises ``ConnectionError`` if the client is gone, and ``ValueError`` if a header has a control
        character.
        """
        headers = response.headers
        http = self.http
        headers.extend(self.extra_headers)

        # Without this header, a cache may serve a response again without asking, even a 404 (RFC 9111).
        headers.setdefault("Cache-Control", "no-cache")

        # The headers of a 304 aren't packed into one header: a cache copies them to the response that it has
        # stored, and also serves that response to clients that can't unpack them.
        may_pack = PREFER_HEADER in http.headers and response.status != HTTPStatus.NOT_MODIFIED
        if may_pack and prefers_packed_headers(http.headers.getall(PREFER_HEADER)):
            if self.connection.accepts_websockets:
                headers[SOCKET_OFFER_HEADER] = "true"
            packed = pack_headers(headers.items(), http.method)
            headers.clear()
            headers.extend(packed)
        await response.prepare(http)

    async def send_response(self, response: web.StreamResponse) -> None:
        """Send ``response``, or only its end if it has begun. Raises the same errors as ``send_headers``."""
        large, self._large_response = self._large_response, None
        if self.memory.reserved_bytes:
            self.memory.resize_reservation(response.content_length or 0)
        if not response.prepared:
            await self.send_headers(response)
        if large is not None and large[0] is response and self.http.method != "HEAD":
            await self._write_large_body(*large)
        await response.write_eof()

    async def _write_large_body(self, response: web.StreamResponse, pieces: deque[bytes]) -> None:
        """Write a large body. Pieces that wait count towards the byte budget, like any unread response."""
        connection = self.connection
        pace = TimeSlicer()
        connection.queued_bytes = response.content_length or 0
        try:
            while pieces:
                connection.update_unread_bytes()
                await pace.maybe_yield()
                connection.queued_bytes -= len(pieces[0])
                await response.write(pieces.popleft())
        finally:
            pieces.clear()
            connection.queued_bytes = 0
            connection.update_unread_bytes()

    async def write_chunk(
        self,
        stream: web.StreamResponse,
        pieces: list[bytes],
        left_bytes: int = 0,
        *,
        is_continuation: bool = False,
    ) -> None:
        """Send ``pieces`` as one chunk of ``stream``, and return when the client has read nearly all of it.

        ``left_bytes`` is the size of the rest of the chunk, which later calls send with ``has_begun``. Raises
        ``ConnectionError``.

        aiohttp would copy a chunk for each client. But thousands of them may share an event, and a revision
        can have gigabytes. So a large chunk is written to the transport (decision 1).
        """
        size_bytes = sum(map(len, pieces))
        if size_bytes <= MAX_JOINED_BYTES and not (left_bytes or is_continuation):
            await stream.write(b"".join(pieces))
        elif self.http.version >= HttpVersion11:
            head = [] if is_continuation else [b"%x\r\n" % (size_bytes + left_bytes)]
            self.connection.require_open_transport().writelines(
                head + pieces + ([] if left_bytes else [b"\r\n"])
            )
        else:
            # HTTP/1.0 has no chunks: the response ends with the connection.
            self.connection.require_open_transport().writelines(pieces)
        await self.connection.wait_until_writable()


def is_websocket_handshake(http: web.BaseRequest, socket: web.WebSocketResponse) -> bool:
    """Whether a request is a valid handshake for ``socket``."""
    # aiohttp only expects ASCII in the key.
    has_valid_key = http.headers.get("Sec-WebSocket-Key", "").isascii()
    return http.method == "GET" and not http.body_exists and has_valid_key and socket.can_prepare(http).ok
