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

from raftkv.api.http.connection_limits import MIN_STALL_S, Clients
from raftkv.database.auth.usage import Usage
from raftkv.database.large_requests import TimeSlice, in_batches
from raftkv.errors import Outcome, Overloaded
from raftkv.etcd.api.authority import MAX_HEADERS_BYTES, AuthorityRepair
from raftkv.etcd.api.calls import GRPC_METHODS, QUEUED_BYTES, EtcdCall
from raftkv.etcd.api.server import EtcdServer
from raftkv.etcd.api.status import NO_LEADER, TRY_ANOTHER, Code, Status, too_large
from raftkv.etcd.formats.messages import Protobuf

# The prefix of a message says whether it is compressed, and its size.
_PREFIX = Struct(">?I")
_MAX_RESPONSE_BYTES = (1 << 32) - 1
_HEAD = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_OK = ((b"grpc-status", b"0"),)
_PRINTABLE = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_GZIP = 16 + zlib.MAX_WBITS
_WINDOW_BYTES = 4 << 20

# This much is read between two checks of the clock.
_READ_BYTES = 4 << 10

# At most this much is written in one pass of the event loop.
_WRITE_BYTES = 1 << 20

# A call counts as this much memory.
_CALL_BYTES = 4 << 10

# This many calls of a connection are served even if the byte budget is used up.
_FEW_CALLS = 8
_SETTINGS = {ngh2.Setting.MAX_CONCURRENT_STREAMS: 10_000, ngh2.Setting.INITIAL_WINDOW_SIZE: _WINDOW_BYTES}
_CONFIGURATION = ngh2.Configuration(
    # Many resets of streams are allowed, because clients end each watch with a reset.
    stream_reset_rate_limit=(20_000, 2_000),
    max_inbound_header_list_size=MAX_HEADERS_BYTES,
)


class GrpcConnection(asyncio.Protocol):
    """The ``connection_limits.ClientConnection`` of a gRPC client. ``client`` is the client's address.

    As in etcd, it may be idle for any time, unless other clients need room (``Clients.make_room``).
    """

    has_sent_nothing = is_watcher = lacks_certificate = False

    def __init__(self, server: EtcdServer, clients: Clients, client: str) -> None:
        self.client = client
        self.transport: Any = None
        self.unread_bytes = 0
        self.usage: Usage | None = None
        self.http2 = ngh2.Connection(ngh2.Role.SERVER, _CONFIGURATION)
        # The calls are keyed by their stream's id.
        self.calls: dict[int, _GrpcCall] = {}
        # These calls wait until the client has read more.
        self.blocked: set[_GrpcCall] = set()
        self.server = server
        self._clients = clients
        self._unread = bytearray()
        self._repair = AuthorityRepair()
        self._loop = asyncio.get_running_loop()
        self._used_s = self._loop.time()
        self._is_paused = self._will_flush = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self._clients.opened(self, transport)
        self.http2.initiate_connection(_SETTINGS)
        self.http2.set_local_window_size(_WINDOW_BYTES)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self._clients.closed(self)
        if self.usage is not None:
            self.usage.disconnected(self)
        self._clients.clean_up_soon(self.cut_short)

    # -- reading -------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        is_reading = bool(self._unread)
        self._unread += data
        if not is_reading and self._read_some():
            self.transport.pause_reading()

    def _read_more(self) -> None:
        if self.transport is not None and not self._read_some() and not self.transport.is_closing():
            self.transport.resume_reading()

    def _read_some(self) -> bool:
        """Handles received bytes for one time slice, and returns whether some are left for the next pass.

        One read from the socket may contain thousands of calls.
        """
        pace = TimeSlice()
        self._used_s = self._loop.time()
        while data := bytes(self._unread[:_READ_BYTES]):
            del self._unread[:_READ_BYTES]
            try:
                self.http2.receive_data(self._repair.feed(data) if self._repair.is_needed else data)
            except (ngh2.NGH2Error, ValueError):
                self.transport.abort()
                break
            self._handle_events()

            # Most requests need nothing to be sent before their response.
            if self.blocked or self.http2.want_write or not self.http2.want_read:
                self.flush_soon()
            if self._unread and pace.is_due:
                self._loop.call_soon(self._read_more)
                return True
        return False

    def _handle_events(self) -> None:
        event: Any
        for event in self.http2.events():
            kind = type(event)
            if kind is ngh2.RequestReceived:
                self._begin(event.stream_id, dict(event.headers), has_ended=event.end_stream)
            elif kind is ngh2.DataReceived and (call := self.calls.get(event.stream_id)):
                call.arrived(event.data, is_last=event.end_stream)
            elif kind is ngh2.StreamClosed and (call := self.calls.get(event.stream_id)):
                call.cancel()

    def _begin(self, stream: int, headers: dict[Any, Any], *, has_ended: bool) -> None:
        server = self.server
        method = GRPC_METHODS.get(headers.get(b":path", b""))
        if not headers.get(b"content-type", b"").startswith(b"application/grpc"):
            with suppress(ngh2.NGH2Error):
                self.http2.reset_stream(stream, ngh2.ErrorCode.HTTP_1_1_REQUIRED)
        elif method is None:
            service, _, name = headers.get(b":path", b"")[1:200].decode("latin-1").rpartition("/")
            self._reject(stream, Status(Code.UNIMPLEMENTED, f"unknown method {name} for service {service}"))
        elif server.context.budget.is_used_up and (len(self.calls) >= _FEW_CALLS or self.unread_bytes):
            self._reject(stream, Status(Code.UNAVAILABLE, TRY_ANOTHER))
        else:
            call = self.calls[stream] = _GrpcCall(server.context, method, self)
            call.stream = stream
            call.has_ended = has_ended
            call.token = (headers.get(b"token") or headers.get(b"authorization", b"")).decode("latin-1")
            call.forwarded_for = headers.get(b"x-forwarded-for", b"")
            call.needs_leader = headers.get(b"hasleader") == b"true"
            call.is_compressed = headers.get(b"grpc-encoding") == b"gzip"
            if not method.waits:
                call.allowance.count_received(_CALL_BYTES)
            server.start(call)

    def _reject(self, stream: int, error: Status) -> None:
        # Sending fails if the client has cancelled the call.
        with suppress(ngh2.NGH2Error):
            self.http2.send_response(stream, _HEAD + _trailers(error), end_stream=True)

    # -- writing -------------------------------------------------------------------------------------------

    def flush_soon(self) -> None:
        """Schedules a flush, so that all responses of one pass of the event loop are sent together."""
        if not self._will_flush:
            self._will_flush = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._will_flush, self._used_s = False, self._loop.time()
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
        for call in self.blocked:
            call.wake()
        if len(data) == _WRITE_BYTES:
            self.flush_soon()
        elif not (self._is_paused or self.http2.want_read or self.http2.want_write):
            self.transport.close()

    def count_unread(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self._clients.count(self, self.queued_bytes + self.transport.get_write_buffer_size())

    def note_progress(self) -> None:
        self._clients.note_progress(self)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self.flush_soon()

    # -- as a client of this node --------------------------------------------------------------------------

    @property
    def may_pause(self) -> bool:
        return any(call.method.waits for call in self.calls.values())

    @property
    def queued_bytes(self) -> int:
        try:
            return self.http2.queued_body_size()
        except ngh2.NGH2Error:
            # The connection has failed.
            return 0

    @property
    def unused_since_s(self) -> float | None:
        return None if self.calls or self.queued_bytes else self._used_s

    def drain(self) -> None:
        """Tells the client to send further calls elsewhere, and which calls weren't received."""
        with suppress(ngh2.NGH2Error):
            self.http2.send_goaway()
        self._flush()

    def close_idle(self) -> bool:
        if self.transport is None or self.unused_since_s is None:
            return False
        self.drain()
        self.transport.close()
        return True

    close_unused = close_idle

    def cut_short(self) -> None:
        in_batches(_GrpcCall.cancel, self.calls.values())


class _Gzipped(bytes):
    """A request that is decompressed when it is taken, after the credentials were checked."""


class _GrpcCall(EtcdCall):
    format = Protobuf()
    connection: GrpcConnection
    stream = 0
    _has_head = _is_cancelled = False
    # This is the beginning of an incomplete message.
    _partial: bytearray | None = None

    def release_request(self) -> None:
        self._partial = None
        self.allowance.count_received(-self.allowance.received_bytes)

    def arrived(self, data: bytes, *, is_last: bool) -> None:
        if self.failure is None and not self.has_ended:
            if self._partial is not None:
                self._partial += data
            try:
                self._split(self._partial or data)
            except (Status, Overloaded) as error:
                self.abort(error)
        if is_last:
            self.end()

    def _split(self, data: bytes | bytearray) -> None:
        at = 0
        while len(data) - at >= _PREFIX.size and not self.has_ended:
            is_compressed, size_bytes = _PREFIX.unpack_from(data, at)
            if is_compressed and not self.is_compressed:
                raise Status(Code.UNIMPLEMENTED, "grpc: this compression isn't supported: use gzip, or none")
            if size_bytes > self.max_message_bytes:
                raise too_large(size_bytes, self.max_message_bytes)
            if (end := at + _PREFIX.size + size_bytes) > len(data):
                break
            self.feed((_Gzipped if is_compressed else bytes)(data[at + _PREFIX.size : end]))
            at = end
            self.has_ended = not self.method.takes_stream
        if at or self._partial is None:
            self._partial = bytearray(data[at:]) if at < len(data) else None
        if len(data) > _CALL_BYTES:
            self._hold_request(len(data))

    def _hold_request(self, size_bytes: int) -> None:
        counted_bytes = self.allowance.received_bytes
        if size_bytes > max(counted_bytes, _CALL_BYTES) and not self.method.has_small_requests:
            self.context.budget.check()
            self.allowance.count_received(size_bytes - counted_bytes)

    def decompress(self, request: bytes) -> bytes:
        if type(request) is not _Gzipped:
            return request
        decompressor = zlib.decompressobj(_GZIP)
        most_bytes = self.max_message_bytes
        with suppress(zlib.error):
            message = decompressor.decompress(request, most_bytes + 1)
            if len(message) > most_bytes:
                text = f"grpc: received message after decompression larger than max {most_bytes}"
                raise Status(Code.RESOURCE_EXHAUSTED, text)
            if decompressor.eof and not decompressor.unused_data:
                self._hold_request(len(message))
                return message
        raise Status(Code.INTERNAL, "grpc: failed to decompress the received message: it isn't valid gzip")

    def cancel(self) -> None:
        if self.task is None and self.connection.server.read_groups.maybe_separate(self):
            # The call's own task will have begun by the next pass.
            asyncio.get_running_loop().call_soon(self.cancel)
        elif self.task is None:
            self.abort(Status(Code.UNAVAILABLE, TRY_ANOTHER))
        elif not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()

    def _queue(self, pieces: list[bytes], left_bytes: int = 0) -> None:
        http2 = self.connection.http2
        size_bytes = sum(map(len, pieces))
        if size_bytes + left_bytes > _MAX_RESPONSE_BYTES:
            text = "raftkv: a message of gRPC is limited to 4 GiB: use limit, RangeStream or fragment"
            raise Status(Code.RESOURCE_EXHAUSTED, text)
        if not self._has_head:
            self._has_head = True
            http2.send_response(self.stream, _HEAD)
        prefix = b"" if self.is_within_message else _PREFIX.pack(False, size_bytes + left_bytes)
        self.is_within_message = left_bytes > 0
        for piece in pieces:
            http2.send_data(self.stream, prefix + piece)
            prefix = b""
        if size_bytes > _CALL_BYTES:
            self.connection.count_unread()

    async def write_part(self, pieces: list[bytes], left_bytes: int) -> None:
        connection = self.connection
        try:
            self._queue(pieces, left_bytes)
            connection.flush_soon()
            while (queued_bytes := connection.http2.queued_body_size(self.stream)) > QUEUED_BYTES:
                connection.blocked.add(self)
                await self._until_read(queued_bytes)
                connection.note_progress()
        except ngh2.NGH2Error:
            raise ConnectionResetError("the client is gone") from None
        finally:
            connection.blocked.discard(self)

    async def _until_read(self, left_bytes: int) -> None:
        """Waits until the client has read some of this stream.

        A stream that is neither read nor paused is reset. The other streams of its connection continue.
        """
        http2 = self.connection.http2
        limits = self.context.limits
        budget = self.context.budget
        stall_s = (limits.max_watch_stall_ms if self.method.waits else limits.max_stall_ms) / 1000
        end_s = self.context.time() + stall_s
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(min(stall_s, MIN_STALL_S)):
                    while http2.queued_body_size(self.stream) >= left_bytes:
                        await self.wait()
                    return
            is_in_the_way = budget.is_used_up or (budget.is_awaited and self.allowance.reserved_bytes > 0)
            if not self.paused_bytes and (is_in_the_way or self.context.time() >= end_s):
                # Go's client resumes after this code.
                http2.reset_stream(self.stream, ngh2.ErrorCode.INTERNAL_ERROR)
                self.connection.flush_soon()
                raise ConnectionResetError("the client doesn't read")

    def finish(self, response: list[bytes], error: Status | None) -> None:
        connection = self.connection
        http2 = self.connection.http2
        del connection.calls[self.stream]
        trailers = _OK if error is None else _trailers(self._for_retry(error))
        try:
            if response:
                self._queue(response)
            if self.is_within_message:
                http2.reset_stream(self.stream, ngh2.ErrorCode.INTERNAL_ERROR)
            elif self._has_head:
                http2.send_trailers(self.stream, trailers)
            else:
                http2.send_response(self.stream, _HEAD + trailers, end_stream=True)
        except ngh2.NGH2Error:
            # The client has cancelled the call.
            return
        connection.flush_soon()

    def _for_retry(self, error: Status) -> Status:
        """Returns the error to send. If this node can't take a write, it makes the client try
        another node.
        """
        is_write = not (self.method.is_read or self.method.returns_stream)
        can_repeat = error.number == Code.UNAVAILABLE and error.outcome is Outcome.NOT_APPLIED
        if is_write and can_repeat and error.detail != NO_LEADER:
            return Status(error.number, TRY_ANOTHER)
        return error


def _trailers(error: Status) -> tuple[tuple[bytes, bytes], ...]:
    return (b"grpc-status", b"%d" % error.number), (b"grpc-message", quote(error.detail, _PRINTABLE).encode())
