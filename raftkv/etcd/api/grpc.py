"""gRPC on the client port: a connection that begins like HTTP/2 is passed on to ``GrpcConnection``.

nghttp2 does all of HTTP/2, and answers pings however often they come. gRPC adds five bytes before each
message, and a status after the last: https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md. See
docs/decisions.
"""

from __future__ import annotations

import asyncio
import zlib
from contextlib import suppress
from struct import Struct
from typing import Any
from urllib.parse import quote

import ngh2

from raftkv.api.http.connection_limits import MIN_STALL_S, ConnectionRegistry
from raftkv.database.auth.usage import UsageLimiter
from raftkv.database.large_requests import TimeSlicer, call_in_batches
from raftkv.errors import Outcome, Overloaded
from raftkv.etcd.api.authority import MAX_HEADERS_BYTES, AuthorityHeaderRewriter
from raftkv.etcd.api.calls import GRPC_METHODS, QUEUED_BYTES, EtcdCall
from raftkv.etcd.api.server import EtcdServer
from raftkv.etcd.api.status import (
    NO_CONNECTION_AVAILABLE,
    NO_LEADER,
    GrpcError,
    StatusCode,
    message_too_large_error,
)
from raftkv.etcd.formats.messages import ProtobufCodec

# The prefix of a message says whether it is compressed, and its size.
_MESSAGE_PREFIX = Struct(">?I")
_MAX_RESPONSE_BYTES = (1 << 32) - 1
_RESPONSE_HEADERS = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_OK_TRAILERS = ((b"grpc-status", b"0"),)
_PRINTABLE = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_GZIP_WBITS = 16 + zlib.MAX_WBITS
_WINDOW_BYTES = 4 << 20

# This much is read between two checks of the clock.
_READ_BYTES = 4 << 10

# At most this much is written in one pass of the event loop.
_WRITE_BYTES = 1 << 20

# A call counts as this much memory.
_CALL_BYTES = 4 << 10

# This many calls of a connection are served even if the byte budget is used up.
_GUARANTEED_CALLS = 8
_SETTINGS = {ngh2.Setting.MAX_CONCURRENT_STREAMS: 10_000, ngh2.Setting.INITIAL_WINDOW_SIZE: _WINDOW_BYTES}
_CONFIGURATION = ngh2.Configuration(
    # Many resets of streams are allowed, because clients end each watch with a reset.
    stream_reset_rate_limit=(20_000, 2_000),
    max_inbound_header_list_size=MAX_HEADERS_BYTES,
)


class GrpcConnection(asyncio.Protocol):
    """The ``connection_limits.ClientConnection`` of a gRPC client. ``client`` is the client's address.

    As in etcd, it may be idle for any time, unless other clients need room (``ConnectionRegistry.evict_idle_connections``).
    """

    has_sent_nothing = is_watcher = lacks_certificate = False

    def __init__(self, server: EtcdServer, clients: ConnectionRegistry, client: str) -> None:
        self.client = client
        self.transport: Any = None
        self.unread_bytes = 0
        self.usage: UsageLimiter | None = None
        self.http2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        # The calls are keyed by their stream's id.
        self.calls: dict[int, _GrpcCall] = {}
        # These calls wait until the client has read more.
        self.blocked_calls: set[_GrpcCall] = set()
        self.server = server
        self._clients = clients
        self._receive_buffer = bytearray()
        self._authority_rewriter = AuthorityHeaderRewriter()
        self._loop = asyncio.get_running_loop()
        self._last_active_s = self._loop.time()
        self._is_paused = self._is_flush_scheduled = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._clients.register(self, transport)
        self.http2.initiate_connection(_SETTINGS)
        self.http2.set_local_window_size(_WINDOW_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._clients.unregister(self)
        if self.usage is not None:
            self.usage.on_disconnect(self)
        self._clients.schedule_cleanup(self.cancel_for_shutdown)

    # -- reading -------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        is_reading = bool(self._receive_buffer)
        self._receive_buffer += data
        if not is_reading and self._process_input():
            self.transport.pause_reading()

    def _resume_processing_input(self) -> None:
        if self.transport is not None and not self._process_input() and not self.transport.is_closing():
            self.transport.resume_reading()

    def _process_input(self) -> bool:
        """Handles received bytes for one time slice, and returns whether some are left for the next pass.

        One read from the socket may contain thousands of calls.
        """
        pace = TimeSlicer()
        self._last_active_s = self._loop.time()
        while data := bytes(self._receive_buffer[:_READ_BYTES]):
            del self._receive_buffer[:_READ_BYTES]
            try:
                self.http2.receive_data(
                    self._authority_rewriter.feed(data) if self._authority_rewriter.is_needed else data
                )
            except (ngh2.NGH2Error, ValueError):
                self.transport.abort()
                break
            self._handle_events()

            # Most requests need nothing to be sent before their response.
            if self.blocked_calls or self.http2.want_write or not self.http2.want_read:
                self.flush_soon()
            if self._receive_buffer and pace.should_yield:
                self._loop.call_soon(self._resume_processing_input)
                return True
        return False

    def _handle_events(self) -> None:
        event: Any
        for event in self.http2.events():
            kind = type(event)
            if kind is ngh2.RequestReceived:
                self._start_call(event.stream_id, dict(event.headers), has_ended=event.end_stream)
            elif kind is ngh2.DataReceived and (call := self.calls.get(event.stream_id)):
                call.on_data_received(event.data, is_last=event.end_stream)
            elif kind is ngh2.StreamClosed and (call := self.calls.get(event.stream_id)):
                call.cancel()

    def _start_call(self, stream: int, headers: dict[Any, Any], *, has_ended: bool) -> None:
        server = self.server
        method = GRPC_METHODS.get(headers.get(b":path", b""))
        if not headers.get(b"content-type", b"").startswith(b"application/grpc"):
            with suppress(ngh2.NGH2Error):
                self.http2.reset_stream(stream, ngh2.ErrorCode.HTTP_1_1_REQUIRED)
        elif method is None:
            service, _, name = headers.get(b":path", b"")[1:200].decode("latin-1").rpartition("/")
            self._reject_stream(
                stream, GrpcError(StatusCode.UNIMPLEMENTED, f"unknown method {name} for service {service}")
            )
        elif server.context.budget.is_exhausted and (
            len(self.calls) >= _GUARANTEED_CALLS or self.unread_bytes
        ):
            self._reject_stream(stream, GrpcError(StatusCode.UNAVAILABLE, NO_CONNECTION_AVAILABLE))
        else:
            call = self.calls[stream] = _GrpcCall(server.context, method, self)
            call.stream_id = stream
            call.is_half_closed = has_ended
            call.token = (headers.get(b"token") or headers.get(b"authorization", b"")).decode("latin-1")
            call.forwarded_for = headers.get(b"x-forwarded-for", b"")
            call.needs_leader = headers.get(b"hasleader") == b"true"
            call.is_compressed = headers.get(b"grpc-encoding") == b"gzip"
            if not method.is_long_running:
                call.reservation.add_received_bytes(_CALL_BYTES)
            server.start_call(call)

    def _reject_stream(self, stream: int, error: GrpcError) -> None:
        # Sending fails if the client has cancelled the call.
        with suppress(ngh2.NGH2Error):
            self.http2.send_response(stream, _RESPONSE_HEADERS + _make_error_trailers(error), end_stream=True)

    # -- writing -------------------------------------------------------------------------------------------

    def flush_soon(self) -> None:
        """Schedules a flush, so that all responses of one pass of the event loop are sent together."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled, self._last_active_s = False, self._loop.time()
        if self.transport is None or self.transport.is_closing():
            return
        try:
            data = b"" if self._is_paused else self.http2.data_to_send(_WRITE_BYTES)
        except ngh2.NGH2Error:
            self.transport.abort()
            return
        self.transport.write(data)
        self._handle_events()
        self.count_unread()
        for call in self.blocked_calls:
            call.wake()
        if len(data) == _WRITE_BYTES:
            self.flush_soon()
        elif not (self._is_paused or self.http2.want_read or self.http2.want_write):
            self.transport.close()

    def count_unread(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self._clients.set_unread_bytes(self, self.queued_bytes + self.transport.get_write_buffer_size())

    def note_progress(self) -> None:
        self._clients.record_read_progress(self)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self.flush_soon()

    # -- as a client of this node --------------------------------------------------------------------------

    @property
    def may_pause(self) -> bool:
        return any(call.method.is_long_running for call in self.calls.values())

    @property
    def queued_bytes(self) -> int:
        try:
            return self.http2.queued_body_size()
        except ngh2.NGH2Error:
            # The connection has failed.
            return 0

    @property
    def unused_since_s(self) -> float | None:
        return None if self.calls or self.queued_bytes else self._last_active_s

    def drain(self) -> None:
        """Tells the client to send further calls elsewhere, and which calls weren't received."""
        with suppress(ngh2.NGH2Error):
            self.http2.send_goaway()
        self._flush()

    def close_if_idle(self) -> bool:
        if self.transport is None or self.unused_since_s is None:
            return False
        self.drain()
        self.transport.close()
        return True

    close_if_unused = close_if_idle

    def cancel_for_shutdown(self) -> None:
        call_in_batches(_GrpcCall.cancel, self.calls.values())


class _GzippedRequest(bytes):
    """A request that is decompressed when it is taken, after the credentials were checked."""


class _GrpcCall(EtcdCall):
    codec = ProtobufCodec()
    connection: GrpcConnection
    stream_id = 0
    _headers_sent = _is_cancelled = False
    # This is the beginning of an incomplete message.
    _partial_message: bytearray | None = None

    def release_request_memory(self) -> None:
        self._partial_message = None
        self.reservation.add_received_bytes(-self.reservation.received_bytes)

    def on_data_received(self, data: bytes, *, is_last: bool) -> None:
        if self.failure is None and not self.is_half_closed:
            if self._partial_message is not None:
                self._partial_message += data
            try:
                self._split_messages(self._partial_message or data)
            except (GrpcError, Overloaded) as error:
                self.abort(error)
        if is_last:
            self.feed_eof()

    def _split_messages(self, data: bytes | bytearray) -> None:
        at = 0
        while len(data) - at >= _MESSAGE_PREFIX.size and not self.is_half_closed:
            is_compressed, size_bytes = _MESSAGE_PREFIX.unpack_from(data, at)
            if is_compressed and not self.is_compressed:
                raise GrpcError(
                    StatusCode.UNIMPLEMENTED, "grpc: this compression isn't supported: use gzip, or none"
                )
            if size_bytes > self.max_message_bytes:
                raise message_too_large_error(size_bytes, self.max_message_bytes)
            if (end := at + _MESSAGE_PREFIX.size + size_bytes) > len(data):
                break
            self.feed_request(
                (_GzippedRequest if is_compressed else bytes)(data[at + _MESSAGE_PREFIX.size : end])
            )
            at = end
            self.is_half_closed = not self.method.client_streaming
        if at or self._partial_message is None:
            self._partial_message = bytearray(data[at:]) if at < len(data) else None
        if len(data) > _CALL_BYTES:
            self._charge_request_memory(len(data))

    def _charge_request_memory(self, size_bytes: int) -> None:
        counted_bytes = self.reservation.received_bytes
        if size_bytes > max(counted_bytes, _CALL_BYTES) and not self.method.has_small_requests:
            self.context.budget.check_capacity()
            self.reservation.add_received_bytes(size_bytes - counted_bytes)

    def decompress(self, request: bytes) -> bytes:
        if type(request) is not _GzippedRequest:
            return request
        decompressor = zlib.decompressobj(_GZIP_WBITS)
        most_bytes = self.max_message_bytes
        with suppress(zlib.error):
            message = decompressor.decompress(request, most_bytes + 1)
            if len(message) > most_bytes:
                text = f"grpc: received message after decompression larger than max {most_bytes}"
                raise GrpcError(StatusCode.RESOURCE_EXHAUSTED, text)
            if decompressor.eof and not decompressor.unused_data:
                self._charge_request_memory(len(message))
                return message
        raise GrpcError(
            StatusCode.INTERNAL, "grpc: failed to decompress the received message: it isn't valid gzip"
        )

    def cancel(self) -> None:
        if self.task is None and self.connection.server.read_batcher.try_detach_call(self):
            # The call's own task will have begun by the next pass.
            asyncio.get_running_loop().call_soon(self.cancel)
        elif self.task is None:
            self.abort(GrpcError(StatusCode.UNAVAILABLE, NO_CONNECTION_AVAILABLE))
        elif not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()

    def _queue_response_data(self, pieces: list[bytes], left_bytes: int = 0) -> None:
        http2 = self.connection.http2
        size_bytes = sum(map(len, pieces))
        if size_bytes + left_bytes > _MAX_RESPONSE_BYTES:
            text = "raftkv: a message of gRPC is limited to 4 GiB: use limit, RangeStream or fragment"
            raise GrpcError(StatusCode.RESOURCE_EXHAUSTED, text)
        if not self._headers_sent:
            self._headers_sent = True
            http2.send_response(self.stream_id, _RESPONSE_HEADERS)
        prefix = b"" if self.is_mid_message else _MESSAGE_PREFIX.pack(False, size_bytes + left_bytes)
        self.is_mid_message = left_bytes > 0
        for piece in pieces:
            http2.send_data(self.stream_id, prefix + piece)
            prefix = b""
        if size_bytes > _CALL_BYTES:
            self.connection.count_unread()

    async def write_part(self, pieces: list[bytes], left_bytes: int) -> None:
        connection = self.connection
        try:
            self._queue_response_data(pieces, left_bytes)
            connection.flush_soon()
            while (queued_bytes := connection.http2.queued_body_size(self.stream_id)) > QUEUED_BYTES:
                connection.blocked_calls.add(self)
                await self._wait_for_client_read(queued_bytes)
                connection.note_progress()
        except ngh2.NGH2Error:
            raise ConnectionResetError("the client is gone") from None
        finally:
            connection.blocked_calls.discard(self)

    async def _wait_for_client_read(self, left_bytes: int) -> None:
        """Waits until the client has read some of this stream.

        A stream that is neither read nor paused is reset. The other streams of its connection continue.
        """
        http2 = self.connection.http2
        limits = self.context.limits
        budget = self.context.budget
        stall_s = (limits.max_watch_stall_ms if self.method.is_long_running else limits.max_stall_ms) / 1000
        end_s = self.context.time() + stall_s
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(stall_s, MIN_STALL_S)):
                    while http2.queued_body_size(self.stream_id) >= left_bytes:
                        await self.wait()
                    return
            is_in_the_way = budget.is_exhausted or (
                budget.has_waiters and self.reservation.reserved_bytes > 0
            )
            if not self.paused_bytes and (is_in_the_way or self.context.time() >= end_s):
                # Go's client resumes after this code.
                http2.reset_stream(self.stream_id, ngh2.ErrorCode.INTERNAL_ERROR)
                self.connection.flush_soon()
                raise ConnectionResetError("the client doesn't read")

    def finish(self, response: list[bytes], error: GrpcError | None) -> None:
        connection = self.connection
        http2 = self.connection.http2
        del connection.calls[self.stream_id]
        trailers = (
            _OK_TRAILERS if error is None else _make_error_trailers(self._make_retryable_if_safe(error))
        )
        try:
            if response:
                self._queue_response_data(response)
            if self.is_mid_message:
                http2.reset_stream(self.stream_id, ngh2.ErrorCode.INTERNAL_ERROR)
            elif self._headers_sent:
                http2.send_trailers(self.stream_id, trailers)
            else:
                http2.send_response(self.stream_id, _RESPONSE_HEADERS + trailers, end_stream=True)
        except ngh2.NGH2Error:
            # The client has cancelled the call.
            return
        connection.flush_soon()

    def _make_retryable_if_safe(self, error: GrpcError) -> GrpcError:
        """Returns the error to send. If this node can't take a write, it makes the client try
        another node.
        """
        is_write = not (self.method.is_read or self.method.server_streaming)
        can_repeat = error.grpc_code == StatusCode.UNAVAILABLE and error.outcome is Outcome.NOT_APPLIED
        if is_write and can_repeat and error.detail != NO_LEADER:
            return GrpcError(error.grpc_code, NO_CONNECTION_AVAILABLE)
        return error


def _make_error_trailers(error: GrpcError) -> tuple[tuple[bytes, bytes], ...]:
    return (b"grpc-status", b"%d" % error.grpc_code), (
        b"grpc-message",
        quote(error.detail, _PRINTABLE).encode(),
    )
