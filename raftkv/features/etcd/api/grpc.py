"""The gRPC transport for etcd's API.

A connection to the client port is handed over to ``GrpcConnection`` if it starts with the HTTP/2 preface.
nghttp2 implements all of HTTP/2, and replies to pings however frequent they are. This module adds the gRPC
framing: a five-byte prefix before each message, and a status after the last message. It also charges requests
and responses to the node's memory budget (``--max-buffer-bytes``).

See https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md.

grpcio isn't used: it needs its own socket, which the node's TLS and limits wouldn't cover, and it is slower.
nghttp2's binding, ngh2, is young, so its minor version is pinned.
"""

import asyncio
import zlib
from contextlib import suppress
from struct import Struct
from typing import Any
from urllib.parse import quote

import ngh2

from raftkv.api.http.connection_limits import (
    LOW_MEMORY_STALL_TIMEOUT_S,
    ConnectionRegistry,
    get_acked_bytes_if_blocked,
)
from raftkv.database.auth.usage import UsageLimiter
from raftkv.database.large_requests import TimeSlicer, spread_calls_over_loop_iterations
from raftkv.errors import Outcome, Overloaded
from raftkv.features.etcd.api.authority import MAX_HEADERS_BYTES, AuthorityHeaderRewriter
from raftkv.features.etcd.api.calls import GRPC_METHODS, OUTPUT_BUFFER_BYTES, EtcdCall
from raftkv.features.etcd.api.server import EtcdServer
from raftkv.features.etcd.api.status import (
    NO_CONNECTION_AVAILABLE,
    NO_LEADER,
    GrpcError,
    StatusCode,
    message_too_large_error,
)
from raftkv.features.etcd.formats.messages import ProtobufCodec

# The message prefix: a compression flag and the message size.
_MESSAGE_PREFIX = Struct(">?I")
_MAX_RESPONSE_BYTES = (1 << 32) - 1
_RESPONSE_HEADERS = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_OK_TRAILERS = ((b"grpc-status", b"0"),)
# The characters that need no percent-encoding in ``grpc-message``.
_UNESCAPED_MESSAGE_CHARS = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_GZIP_WBITS = 16 + zlib.MAX_WBITS
# Applies to the connection, and to each stream.
_FLOW_CONTROL_WINDOW_BYTES = 4 << 20
# An unknown method's path is truncated to this length in the error message.
_MAX_REPORTED_PATH_BYTES = 200

# Bytes of input to process between two checks of whether to yield to the event loop.
_INPUT_CHUNK_BYTES = 4 << 10

# Maximum number of bytes to write per event loop iteration.
_MAX_FLUSH_BYTES = 1 << 20

# The memory that a call is assumed to use, including a small request and response.
_BASE_CALL_BYTES = 4 << 10

# Concurrent calls per connection that are accepted even if the memory budget is exhausted, provided that the
# client has no unread responses.
_GUARANTEED_CALLS = 8
_HTTP2_SETTINGS = {
    ngh2.Setting.MAX_CONCURRENT_STREAMS: 10_000,
    ngh2.Setting.INITIAL_WINDOW_SIZE: _FLOW_CONTROL_WINDOW_BYTES,
}
_HTTP2_CONFIGURATION = ngh2.Configuration(
    # (burst, resets per second). The limit is high because clients close every watch with a reset.
    stream_reset_rate_limit=(20_000, 2_000),
    max_inbound_header_list_size=MAX_HEADERS_BYTES,
)


class GrpcConnection(asyncio.Protocol):
    """One gRPC client's HTTP/2 connection. Implements ``connection_limits.ManagedConnection``.

    As in etcd, a connection may stay idle indefinitely, unless its slot is needed for other clients
    (``ConnectionRegistry.evict_idle_connections``).
    """

    # Required by ``ManagedConnection``. These are only ever true for HTTP/1.
    has_sent_nothing = False
    has_long_running_stream = False
    is_relayed = False
    # Set by the registry if the node requires a client certificate, and the client has presented none.
    lacks_certificate = False
    # Set once the client is known to have disconnected.
    is_abandoned = False

    def __init__(self, server: EtcdServer, registry: ConnectionRegistry, client_address: str) -> None:
        self.client_address = client_address
        self.transport: Any = None
        # The response bytes that the client hasn't read yet. Set by the registry.
        self.unread_bytes = 0
        self.usage_limiter: UsageLimiter | None = None
        self.http2 = ngh2.Connection(ngh2.Role.SERVER, _HTTP2_CONFIGURATION)
        # Active calls, keyed by stream id.
        self.calls: dict[int, _GrpcCall] = {}
        # Calls that are waiting for the client to read more of their response.
        self.blocked_calls: set[_GrpcCall] = set()
        self.server = server
        self._connection_registry = registry
        self._receive_buffer = bytearray()
        # Repairs the invalid ``:authority`` header of etcd's Go client 3.4.
        self._authority_rewriter = AuthorityHeaderRewriter()
        self._loop = asyncio.get_running_loop()
        self._last_active_at_s = self._loop.time()
        self._is_writing_paused = False
        self._is_flush_scheduled = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._connection_registry.register(self, transport)
        self.http2.initiate_connection(_HTTP2_SETTINGS)
        self.http2.set_local_window_size(_FLOW_CONTROL_WINDOW_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.is_abandoned = True
        self._connection_registry.unregister(self)
        if self.usage_limiter is not None:
            self.usage_limiter.on_disconnect(self)
        self._connection_registry.schedule_cleanup(self.cancel_for_shutdown)

    # -- reading -------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        # If there is a backlog, ``_resume_processing_input`` is already scheduled to process it.
        has_backlog = bool(self._receive_buffer)
        self._receive_buffer += data
        if has_backlog:
            return
        has_more_input = self._process_buffered_input()
        if has_more_input:
            self.transport.pause_reading()

    def _resume_processing_input(self) -> None:
        if self.transport is None:
            return
        has_more_input = self._process_buffered_input()
        if not has_more_input and not self.transport.is_closing():
            self.transport.resume_reading()

    def _process_buffered_input(self) -> bool:
        """Process buffered input for one time slice, and return whether input remains.

        A single socket read may contain thousands of calls, so any remaining input is scheduled for the next
        event loop iteration.
        """
        slicer = TimeSlicer()
        self._last_active_at_s = self._loop.time()
        while data := bytes(self._receive_buffer[:_INPUT_CHUNK_BYTES]):
            del self._receive_buffer[:_INPUT_CHUNK_BYTES]
            try:
                self.http2.receive_data(
                    self._authority_rewriter.feed(data) if self._authority_rewriter.is_needed else data
                )
            except ngh2.NGH2Error, ValueError:
                self.transport.abort()
                break
            self._handle_events()

            # Most requests need nothing sent before their response. Flush only to wake blocked calls, to send
            # pending frames, or to close a finished session.
            if self.blocked_calls or self.http2.want_write or not self.http2.want_read:
                self.flush_soon()
            if self._receive_buffer and slicer.should_yield:
                self._loop.call_soon(self._resume_processing_input)
                return True
        return False

    def _handle_events(self) -> None:
        event: Any
        for event in self.http2.events():
            event_type = type(event)
            if event_type is ngh2.RequestReceived:
                self._start_or_reject_call(
                    event.stream_id, dict(event.headers), is_half_closed=event.end_stream
                )
            elif event_type is ngh2.DataReceived and (call := self.calls.get(event.stream_id)):
                call.on_data_received(event.data, is_last=event.end_stream)
            elif event_type is ngh2.StreamClosed and (call := self.calls.get(event.stream_id)):
                call.cancel()

    def _start_or_reject_call(self, stream_id: int, headers: dict[Any, Any], *, is_half_closed: bool) -> None:
        """Handle a new stream. ``is_half_closed`` means that the client will send nothing more on it."""
        server = self.server
        method = GRPC_METHODS.get(headers.get(b":path", b""))
        if not headers.get(b"content-type", b"").startswith(b"application/grpc"):
            with suppress(ngh2.NGH2Error):
                self.http2.reset_stream(stream_id, ngh2.ErrorCode.HTTP_1_1_REQUIRED)
        elif method is None:
            path = headers.get(b":path", b"")[1:_MAX_REPORTED_PATH_BYTES].decode("latin-1")
            service, _, name = path.rpartition("/")
            self._reject_stream(
                stream_id, GrpcError(StatusCode.UNIMPLEMENTED, f"unknown method {name} for service {service}")
            )
        elif server.context.budget.is_exhausted and not self._is_exempt_from_memory_budget:
            # This particular message makes etcd's Go client retry the call.
            self._reject_stream(stream_id, GrpcError(StatusCode.UNAVAILABLE, NO_CONNECTION_AVAILABLE))
        else:
            call = _GrpcCall(server.context, method, self)
            self.calls[stream_id] = call
            call.stream_id = stream_id
            call.is_half_closed = is_half_closed
            call.token = (headers.get(b"token") or headers.get(b"authorization", b"")).decode("latin-1")
            call.forwarded_for = headers.get(b"x-forwarded-for", b"")
            call.needs_leader = headers.get(b"hasleader") == b"true"
            call.uses_compression = headers.get(b"grpc-encoding") == b"gzip"
            if not method.is_long_running:
                call.memory.adjust_received_bytes(_BASE_CALL_BYTES)
            server.start_call(call)

    @property
    def _is_exempt_from_memory_budget(self) -> bool:
        """Whether the client has few calls, and has read all of its responses."""
        return len(self.calls) < _GUARANTEED_CALLS and not self.unread_bytes

    def _reject_stream(self, stream_id: int, error: GrpcError) -> None:
        # Sending fails if the client has cancelled the call.
        with suppress(ngh2.NGH2Error):
            self.http2.send_response(
                stream_id, _RESPONSE_HEADERS + _make_error_trailers(error), end_stream=True
            )

    # -- writing -------------------------------------------------------------------------------------------

    def flush_soon(self) -> None:
        """Schedule a flush, so that all responses of one event loop iteration are sent together."""
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        self._last_active_at_s = self._loop.time()
        if self.transport is None or self.transport.is_closing():
            return
        try:
            data = b"" if self._is_writing_paused else self.http2.data_to_send(_MAX_FLUSH_BYTES)
        except ngh2.NGH2Error:
            self.transport.abort()
            return
        self.transport.write(data)
        # Sending can close streams, which produces events.
        self._handle_events()
        self.update_unread_bytes()
        for call in self.blocked_calls:
            call.wake()
        if len(data) == _MAX_FLUSH_BYTES:
            self.flush_soon()
        elif not (self._is_writing_paused or self.http2.want_read or self.http2.want_write):
            # The HTTP/2 session has ended.
            self.transport.close()

    def update_unread_bytes(self) -> None:
        """Report to the connection registry how many response bytes the client hasn't read yet."""
        if self.transport is not None and not self.transport.is_closing():
            self._connection_registry.set_unread_bytes(
                self, self.unsent_body_bytes + self.transport.get_write_buffer_size()
            )

    def record_read_progress(self) -> None:
        self._connection_registry.record_read_progress(self)

    def pause_writing(self) -> None:
        self._is_writing_paused = True

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self.flush_soon()

    # -- the ``ManagedConnection`` interface ----------------------------------------------------------------

    @property
    def may_stall_indefinitely(self) -> bool:
        """Whether the connection has streams that may stay open even if the client stops reading."""
        return any(call.method.is_long_running for call in self.calls.values())

    @property
    def has_memory_reservation(self) -> bool:
        return any(call.memory.reserved_bytes for call in self.calls.values())

    @property
    def unsent_body_bytes(self) -> int:
        try:
            return self.http2.queued_body_size()
        except ngh2.NGH2Error:
            # The connection has failed.
            return 0

    @property
    def idle_since_s(self) -> float | None:
        """The event loop time of the last activity, or None while there are calls or unsent responses."""
        return None if self.calls or self.unsent_body_bytes else self._last_active_at_s

    def drain(self) -> None:
        """Send GOAWAY, so the client sends new calls elsewhere and learns which calls weren't received."""
        with suppress(ngh2.NGH2Error):
            self.http2.send_goaway()
        self._flush()

    def close_if_idle(self) -> bool:
        """Close the connection unless it has calls or unsent responses, and return whether it was closed."""
        if self.transport is None or self.idle_since_s is None:
            return False
        self.drain()
        self.transport.close()
        return True

    # The interface has both methods, but they differ only for HTTP/1.
    evict_if_idle = close_if_idle

    def cancel_for_shutdown(self) -> None:
        """Cancel all calls, because the node is shutting down or the connection is lost."""
        spread_calls_over_loop_iterations(_GrpcCall.cancel, self.calls.values())


class _GzippedRequest(bytes):
    """A request that stays compressed until it is dequeued, which is after the credentials check."""


class _GrpcCall(EtcdCall):
    """An etcd call on one HTTP/2 stream. ``EtcdCall`` holds the state that all transports share."""

    codec = ProtobufCodec()
    connection: GrpcConnection
    stream_id = 0
    _headers_sent = False
    _is_cancelled = False
    # The bytes received so far of an incomplete message.
    _partial_message: bytearray | None = None

    def release_request_memory(self) -> None:
        self._partial_message = None
        self.memory.adjust_received_bytes(-self.memory.received_bytes)

    def on_data_received(self, data: bytes, *, is_last: bool) -> None:
        if self.abort_error is None and not self.is_half_closed:
            if self._partial_message is not None:
                self._partial_message += data
            unparsed_data = self._partial_message or data
            try:
                self._queue_complete_requests(unparsed_data)
            except (GrpcError, Overloaded) as error:
                self.abort(error)
        if is_last:
            self.feed_eof()

    def _queue_complete_requests(self, data: bytes | bytearray) -> None:
        """Queue each complete message in ``data`` as a request, and keep the rest in ``_partial_message``."""
        consumed_bytes = 0
        while len(data) - consumed_bytes >= _MESSAGE_PREFIX.size and not self.is_half_closed:
            is_compressed, size_bytes = _MESSAGE_PREFIX.unpack_from(data, consumed_bytes)
            if is_compressed and not self.uses_compression:
                raise GrpcError(
                    StatusCode.UNIMPLEMENTED, "grpc: this compression isn't supported: use gzip, or none"
                )
            if size_bytes > self.max_message_bytes:
                raise message_too_large_error(size_bytes, self.max_message_bytes)
            start = consumed_bytes + _MESSAGE_PREFIX.size
            end = start + size_bytes
            if end > len(data):
                break
            request_class = _GzippedRequest if is_compressed else bytes
            self.feed_request(request_class(data[start:end]))
            consumed_bytes = end
            # Unless the client streams, its first message is also its last.
            self.is_half_closed = not self.method.client_streaming
        is_already_buffered = self._partial_message is not None and consumed_bytes == 0
        if not is_already_buffered:
            self._partial_message = bytearray(data[consumed_bytes:]) if consumed_bytes < len(data) else None
        if len(data) > _BASE_CALL_BYTES:
            self._ensure_request_memory_charged(len(data))

    def _ensure_request_memory_charged(self, size_bytes: int) -> None:
        """Charge a large, non-exempt request to the memory budget. May raise ``Overloaded``."""
        charged_bytes = self.memory.received_bytes
        if (
            size_bytes > max(charged_bytes, _BASE_CALL_BYTES)
            and not self.method.is_request_exempt_from_budget
        ):
            self.context.budget.raise_if_exhausted()
            self.memory.adjust_received_bytes(size_bytes - charged_bytes)

    def decompress(self, request: bytes) -> bytes:
        if type(request) is not _GzippedRequest:
            return request
        decompressor = zlib.decompressobj(_GZIP_WBITS)
        max_bytes = self.max_message_bytes
        with suppress(zlib.error):
            message = decompressor.decompress(request, max_bytes + 1)
            if len(message) > max_bytes:
                text = f"grpc: received message after decompression larger than max {max_bytes}"
                raise GrpcError(StatusCode.RESOURCE_EXHAUSTED, text)
            if decompressor.eof and not decompressor.unused_data:
                self._ensure_request_memory_charged(len(message))
                return message
        raise GrpcError(
            StatusCode.INTERNAL, "grpc: failed to decompress the received message: it isn't valid gzip"
        )

    def cancel(self) -> None:
        if self.task is not None:
            if not self._is_cancelled:
                self._is_cancelled = True
                self.task.cancel()
        elif self.connection.server.read_batcher.try_move_to_own_task(self):
            # The call was sharing a task with other reads. Cancel its new task once that has started.
            asyncio.get_running_loop().call_soon(self.cancel)
        else:
            # A call that hasn't started is safe to retry. Aborting a finished call has no effect.
            self.abort(GrpcError(StatusCode.UNAVAILABLE, NO_CONNECTION_AVAILABLE))

    def _queue_response_data(self, chunks: list[bytes], remaining_bytes: int = 0) -> None:
        """Pass a part of a message to nghttp2, after which ``remaining_bytes`` of the message remain."""
        http2 = self.connection.http2
        size_bytes = sum(map(len, chunks))
        if size_bytes + remaining_bytes > _MAX_RESPONSE_BYTES:
            text = "raftkv: a gRPC message is limited to 4 GiB: use limit, RangeStream or fragment"
            raise GrpcError(StatusCode.RESOURCE_EXHAUSTED, text)
        if not self._headers_sent:
            self._headers_sent = True
            http2.send_response(self.stream_id, _RESPONSE_HEADERS)
        prefix = (
            b"" if self.has_partly_sent_message else _MESSAGE_PREFIX.pack(False, size_bytes + remaining_bytes)
        )
        self.has_partly_sent_message = remaining_bytes > 0
        for chunk in chunks:
            http2.send_data(self.stream_id, prefix + chunk)
            prefix = b""
        if size_bytes > _BASE_CALL_BYTES:
            self.connection.update_unread_bytes()

    async def write_message_part(self, chunks: list[bytes], remaining_bytes: int) -> None:
        """Send the next part of a message, and wait until the client has read nearly all of it."""
        connection = self.connection
        try:
            self._queue_response_data(chunks, remaining_bytes)
            connection.flush_soon()
            while (queued_bytes := connection.http2.queued_body_size(self.stream_id)) > OUTPUT_BUFFER_BYTES:
                connection.blocked_calls.add(self)
                await self._wait_for_client_read(queued_bytes)
                connection.record_read_progress()
        except ngh2.NGH2Error:
            raise ConnectionResetError("the client is gone") from None
        finally:
            connection.blocked_calls.discard(self)

    async def _wait_for_client_read(self, queued_bytes: int) -> None:
        """Wait until the client has read enough that fewer than ``queued_bytes`` remain on this stream.

        Resets only this stream after the stall timeout, or earlier if other calls need its memory. A
        long-running stream that the server has paused, such as a watch, may wait indefinitely.
        """
        http2 = self.connection.http2
        transport = self.connection.transport
        budget = self.context.budget
        stall_timeout_s = self.context.limits.max_stall_ms / 1000
        check_interval_s = min(stall_timeout_s, LOW_MEMORY_STALL_TIMEOUT_S)
        deadline = self.context.time() + stall_timeout_s
        acked_bytes = 0
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(check_interval_s):
                    while http2.queued_body_size(self.stream_id) >= queued_bytes:
                        await self.wait_until_woken()
                    return

            # Nothing has left the queue for a whole interval, but the client may be reading what the kernel
            # has buffered. Decide whether to keep waiting.
            previous_acked_bytes = acked_bytes
            acked_bytes = 0 if transport is None else get_acked_bytes_if_blocked(transport)
            if acked_bytes > previous_acked_bytes > 0:
                deadline = self.context.time() + stall_timeout_s
            holds_memory_that_others_need = budget.has_waiters and self.memory.reserved_bytes > 0
            blocks_other_calls = budget.is_exhausted or holds_memory_that_others_need
            if not self.is_paused and (blocks_other_calls or self.context.time() >= deadline):
                # etcd's Go client resumes the stream after this error code.
                http2.reset_stream(self.stream_id, ngh2.ErrorCode.INTERNAL_ERROR)
                self.connection.flush_soon()
                raise ConnectionResetError("the client doesn't read")

    def finish(self, response: list[bytes], error: GrpcError | None) -> None:
        """End the stream: send ``response``, unless it is empty, and then the gRPC status."""
        connection = self.connection
        http2 = self.connection.http2
        del connection.calls[self.stream_id]
        trailers = _OK_TRAILERS if error is None else _make_error_trailers(self._to_client_error(error))
        try:
            if response:
                self._queue_response_data(response)
            if self.has_partly_sent_message:
                # A reset tells the client that the last message is truncated.
                http2.reset_stream(self.stream_id, ngh2.ErrorCode.INTERNAL_ERROR)
            elif self._headers_sent:
                http2.send_trailers(self.stream_id, trailers)
            else:
                http2.send_response(self.stream_id, _RESPONSE_HEADERS + trailers, end_stream=True)
        except ngh2.NGH2Error:
            # The client has cancelled the call.
            return
        connection.flush_soon()

    def _to_client_error(self, error: GrpcError) -> GrpcError:
        """Return the error to send, reworded if the client can safely retry a write on another node.

        The message ``NO_CONNECTION_AVAILABLE`` triggers that retry. ``NO_LEADER`` is never reworded, because
        the client has asked for that error with the ``hasleader`` header.
        """
        is_write = not (self.method.is_read or self.method.server_streaming)
        is_safe_to_retry = error.grpc_code == StatusCode.UNAVAILABLE and error.outcome is Outcome.NOT_APPLIED
        if is_write and is_safe_to_retry and error.detail != NO_LEADER:
            return GrpcError(error.grpc_code, NO_CONNECTION_AVAILABLE)
        return error


def _make_error_trailers(error: GrpcError) -> tuple[tuple[bytes, bytes], ...]:
    return (
        (b"grpc-status", b"%d" % error.grpc_code),
        (b"grpc-message", quote(error.detail, _UNESCAPED_MESSAGE_CHARS).encode()),
    )
