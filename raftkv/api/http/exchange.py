"""``HttpExchange``: the state of one HTTP request and its response.

Both the REST API and etcd's JSON gateway use it.
"""

import asyncio
from collections import deque
from http import HTTPStatus
from typing import Any, NamedTuple

from aiohttp import HttpVersion11, web
from multidict import MultiMapping

from raftkv.api.audit import AuditRecord
from raftkv.api.http.budget import RequestMemoryBudget
from raftkv.api.http.connection import HttpConnection
from raftkv.api.http.memory_reservation import RequestMemoryTracker
from raftkv.api.http.response import AnyResponse, Headers
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import RaftkvError
from raftkv.protocol.named_paths import strip_name_params
from raftkv.protocol.packed_headers import (
    PREFER_HEADER,
    SOCKET_OFFER_HEADER,
    pack_headers,
    prefers_packed_headers,
)

# Stream chunks up to this size are joined into one buffer. Larger chunks are written without copying.
MAX_JOINED_BYTES = 16 << 10


class _LargeResponse(NamedTuple):
    response: web.StreamResponse
    body_buffers: deque[bytes]


class HttpExchange:
    """One request on a connection, from the arrival of its headers until its response is sent."""

    # A request that is sent as a WebSocket message has its complete ``body``, and can't stream its response.
    is_websocket_message = False
    body: bytes | None = None

    # The error that the response reports, if any.
    error: RaftkvError | None = None

    # Whether the request waits by design, like a watch or a long poll. If so, it is never recorded as slow.
    is_long_running = False

    # Whether the request has a ``wait`` parameter. If so, the metrics keep its duration apart.
    is_long_poll = False

    def __init__(
        self,
        aiohttp_request: web.BaseRequest,
        connection: HttpConnection,
        memory_budget: RequestMemoryBudget,
        audit_record: AuditRecord,
    ) -> None:
        # For a WebSocket message, ``aiohttp_request`` is the handshake. So use it to identify the client, but
        # read the method, headers, path and query from the fields below.
        self.aiohttp_request = aiohttp_request
        self.method: str = aiohttp_request.method
        self.headers: MultiMapping[str] = aiohttp_request.headers
        self.raw_path = audit_record.path
        self.raw_query = aiohttp_request.rel_url.raw_query_string

        # The percent-encoded path for routing. It equals ``raw_path``, except that the dispatcher rewrites
        # the proxy-safe form ``/v1/named/kv/-?name=KEY`` to ``/v1/kv/KEY``.
        self.path = audit_record.path
        self.connection = connection
        self.memory_tracker = RequestMemoryTracker(memory_budget, is_forwarded=connection.is_relayed)
        connection.memory_tracker = self.memory_tracker

        # Always collected, but only logged if the audit log is enabled.
        self.audit_record = audit_record

        # Headers to add to the response, even to an error response.
        self.extra_headers: Headers = {}

        # Held from ``build_large_response`` until ``send_response``.
        self._large_response: _LargeResponse | None = None

    # -- the request ---------------------------------------------------------------------------------------

    @property
    def query(self) -> str:
        """The query that belongs to ``path``. It lacks the names that have been moved into that path."""
        return self.raw_query if self.path == self.raw_path else strip_name_params(self.raw_query)

    @property
    def is_abandoned(self) -> bool:
        """Whether the request must stop waiting, because the client has gone or the node is stopping."""
        return self.connection.is_abandoned

    @property
    def forwarded_for(self) -> str:
        """The comma-separated addresses in all ``X-Forwarded-For`` headers, unverified."""
        return ",".join(self.aiohttp_request.headers.getall("X-Forwarded-For", ()))

    def cancel_task_on_disconnect(self, task: asyncio.Task[Any]) -> None:
        """Cancel ``task`` when the client disconnects, or immediately if the request is abandoned."""
        tasks_to_cancel = self.connection.tasks_to_cancel_on_disconnect
        tasks_to_cancel.add(task)
        task.add_done_callback(tasks_to_cancel.discard)
        if self.is_abandoned:
            task.cancel()

    def cancel_for_shutdown(self) -> None:
        """Cancel the request so that it gets an immediate response, because the node is stopping."""
        self.connection.cancel_for_shutdown()

    def send_100_continue_if_expected(self) -> None:
        """Send ``100 Continue`` if the client is waiting for it. Raises ``ConnectionError``."""
        request = self.aiohttp_request
        if request.headers.get("Expect", "").lower() == "100-continue" and request.version >= HttpVersion11:
            self.connection.require_open_transport().write(b"HTTP/1.1 100 Continue\r\n\r\n")

    # -- the response --------------------------------------------------------------------------------------

    def build_large_response(self, headers: Headers, buffers: list[bytes]) -> AnyResponse:
        """Return a response whose body ``send_response`` writes buffer by buffer, to avoid copying it."""
        response = web.StreamResponse(headers=headers)
        response.content_length = sum(map(len, buffers))
        self._large_response = _LargeResponse(response, deque(buffers))
        return response

    async def send_headers(self, response: web.StreamResponse) -> None:
        """Send the headers. If the client prefers, combine all ``Raftkv-`` headers into ``Raftkv-Packed``.

        Raises ``ConnectionError`` if the client is gone, and ``ValueError`` if a header has a control
        character.
        """
        headers = response.headers
        request = self.aiohttp_request
        headers.extend(self.extra_headers)

        # Without this header, a cache may reuse a response, even a 404, without revalidating it (RFC 9111).
        headers.setdefault("Cache-Control", "no-cache")

        # Don't pack the headers of a 304 into ``Raftkv-Packed``. A cache would copy that header to its stored
        # response, which it also serves to clients that can't unpack it.
        may_pack = PREFER_HEADER in request.headers and response.status != HTTPStatus.NOT_MODIFIED
        if may_pack and prefers_packed_headers(request.headers.getall(PREFER_HEADER)):
            if self.connection.accepts_websockets:
                # Tell the client that it may send its requests over a WebSocket.
                headers[SOCKET_OFFER_HEADER] = "true"
            packed = pack_headers(headers.items(), request.method)
            headers.clear()
            headers.extend(packed)
        await response.prepare(request)

    async def send_response(self, response: web.StreamResponse) -> None:
        """Send ``response``, or finish it if it has already started.

        Raises the same errors as ``send_headers``.
        """
        large_response, self._large_response = self._large_response, None
        if self.memory_tracker.reserved_bytes:
            # The reservation was an estimate. From now on, only the response body needs memory.
            self.memory_tracker.resize_reservation(response.content_length or 0)
        if not response.prepared:
            await self.send_headers(response)
        # Another response, such as an error, may have replaced the large one.
        if (
            large_response is not None
            and large_response.response is response
            and self.aiohttp_request.method != "HEAD"
        ):
            await self._write_large_body(response, large_response.body_buffers)
        await response.write_eof()

    async def _write_large_body(self, response: web.StreamResponse, buffers: deque[bytes]) -> None:
        """Write ``buffers``, and charge those that are still unsent to the node's memory budget."""
        connection = self.connection
        slicer = TimeSlicer()
        connection.unsent_body_bytes = response.content_length or 0
        try:
            while buffers:
                connection.update_unread_bytes()
                await slicer.maybe_yield()
                connection.unsent_body_bytes -= len(buffers[0])
                await response.write(buffers.popleft())
        finally:
            buffers.clear()
            connection.unsent_body_bytes = 0
            connection.update_unread_bytes()

    async def write_chunk(
        self,
        stream: web.StreamResponse,
        buffers: list[bytes],
        remaining_bytes: int = 0,
        *,
        is_continuation: bool = False,
    ) -> None:
        """Send ``buffers`` as one HTTP chunk of ``stream``, and wait for the write buffer to drain.

        A chunk can span several calls: ``remaining_bytes`` is the size of the rest of the chunk, which later
        calls send with ``is_continuation``. Raises ``ConnectionError``.

        Large chunks are written directly to the transport, because aiohttp would copy them for each client.
        Thousands of watchers may share gigabytes of events.
        """
        size_bytes = sum(map(len, buffers))
        is_partial_chunk = remaining_bytes > 0 or is_continuation
        if size_bytes <= MAX_JOINED_BYTES and not is_partial_chunk:
            await stream.write(b"".join(buffers))
        elif self.aiohttp_request.version >= HttpVersion11:
            # A chunk is its size in hexadecimal, CRLF, the data, and CRLF.
            size_line = [] if is_continuation else [b"%x\r\n" % (size_bytes + remaining_bytes)]
            terminator = [] if remaining_bytes else [b"\r\n"]
            self.connection.require_open_transport().writelines(size_line + buffers + terminator)
        else:
            # HTTP/1.0 has no chunked encoding: the response ends when the connection closes.
            self.connection.require_open_transport().writelines(buffers)
        await self.connection.wait_until_writable()


def is_websocket_handshake(request: web.BaseRequest, websocket: web.WebSocketResponse) -> bool:
    """Return whether ``request`` is a valid handshake for ``websocket``."""
    # aiohttp assumes that the key is ASCII, so check that first.
    has_valid_key = request.headers.get("Sec-WebSocket-Key", "").isascii()
    return (
        request.method == "GET"
        and not request.body_exists
        and has_valid_key
        and websocket.can_prepare(request).ok
    )
