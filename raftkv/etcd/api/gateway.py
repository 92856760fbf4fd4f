"""etcd's JSON gateway: ``POST /v3/...``, ``/version`` and ``/health``.

In a stream, each message is one line and exactly one HTTP chunk, or one WebSocket message. Clients rely
on that.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from http import HTTPStatus

import msgspec
from aiohttp import WSMsgType, web

from raftkv.api.extension import ClientPort
from raftkv.api.http.exchange import Exchange, is_handshake
from raftkv.api.http.formats import check_document_type
from raftkv.base.logs import get_logger
from raftkv.database.etcd.alarms import ALARMS
from raftkv.database.large_requests import LARGE_BYTES
from raftkv.errors import BadRequest, Outcome, RaftkvError, TimedOut
from raftkv.etcd.api.calls import JSON_METHODS, EtcdCall, Method
from raftkv.etcd.api.maintenance import MINOR_VERSION, VERSION
from raftkv.etcd.api.server import EtcdServer
from raftkv.etcd.api.status import Code, Status, status_of, too_large
from raftkv.etcd.formats.json_format import Json, Splitter
from raftkv.etcd.formats.messages import Piece

logger = get_logger(__name__)

_JSON = {"Content-Type": "application/json"}
_TEXT = {"Content-Type": "text/plain; charset=utf-8", "X-Content-Type-Options": "nosniff"}
_HEALTH_TIMEOUT_S = 1.0

# This much of a stream's requests is read in one pass of the event loop.
_READ_BYTES = 8 << 10


class Gateway:
    def __init__(self, port: ClientPort) -> None:
        self.server = EtcdServer(port)
        self._origin_check = port.origin_check

    async def handle(self, exchange: Exchange) -> web.StreamResponse:
        http = exchange.http
        path = exchange.http.rel_url.raw_path
        try:
            self._origin_check.check(http)
            if http.method == "POST":
                check_document_type(http.headers)
        except RaftkvError as error:
            exchange.error = status = status_of(error)
            return _failure(status)
        if http.method == "OPTIONS":
            return self._origin_check.preflight(http.headers).over_http()
        if path in ("/version", "/health"):
            exchange.record.is_written = True
            return await self._probe(http) if http.method in ("GET", "HEAD") else _plain(405, Allow="GET")
        if "//" in path or path.count("/") == 1:
            return web.Response(
                headers={"Location": re.sub("/+", "/", path) if "//" in path else f"{path}/"}, status=301
            )
        if (method := JSON_METHODS.get(path)) is None:
            return _plain(404)
        is_socket = method.returns_stream and http.headers.get("Upgrade", "").lower() == "websocket"
        if http.method != ("GET" if is_socket else "POST"):
            return _plain(405, Allow="POST")

        # The call writes an audit record of its own.
        exchange.record.is_written = True
        kind = _SocketCall if is_socket else _HttpCall
        return await kind(self.server, method, exchange).serve()

    async def _probe(self, http: web.BaseRequest) -> web.Response:
        if http.path == "/version":
            versions = {"etcdserver": VERSION, "etcdcluster": MINOR_VERSION, "storage": MINOR_VERSION}
            return web.Response(headers=_JSON, body=msgspec.json.encode(versions))
        reason = ""
        context = self.server.context
        try:
            if http.query.get("serializable") != "true":
                await context.service.barrier(context.time() + _HEALTH_TIMEOUT_S)
                reason = "RAFT LOG STUCK" if context.service.is_log_stuck else ""
        except TimedOut:
            reason = "RAFT MEMBER BEHIND"
        except RaftkvError:
            reason = "RAFT NO LEADER"
        for _, kind in context.database.etcd.alarms:
            if ALARMS[kind] not in http.query.getall("exclude", ()):
                reason = f"ALARM {ALARMS[kind]}"
        body = msgspec.json.encode({"health": "false" if reason else "true", "reason": reason})
        return (
            web.Response(headers=_JSON, body=body + b"\n", status=503)
            if reason
            else web.Response(headers=_JSON, body=body)
        )


class _HttpCall(EtcdCall):
    format = Json()
    # This ends each message in a stream.
    _end = b"}\n"

    def __init__(self, server: EtcdServer, method: Method, exchange: Exchange) -> None:
        super().__init__(server.context, method, exchange.connection)
        http = exchange.http
        self.token = http.headers.get("Authorization", "")
        self.forwarded_for = exchange.forwarded_for.encode("ascii", "replace")
        self.needs_leader = http.headers.get("Grpc-Metadata-Hasleader") == "true"
        self._server = server
        self._exchange = exchange
        self._http = http
        self._stream: web.StreamResponse | None = None
        self._response: list[bytes] = []
        self._error: Status | None = None

    async def serve(self) -> web.StreamResponse:
        await self._run()
        if self._stream is None:
            response = self._complete_response()
            if not self.has_ended:
                response.force_close()
            return response
        if self.is_within_message:
            self._cut_off()
        elif self._error is not None and self.method.returns_stream:
            self._stream.force_close()
            with suppress(ConnectionError):
                await self._stream.write(_last_message(self._error) + b"\n")
        return self._stream

    def _cut_off(self) -> None:
        """Aborts the connection: the only way to tell the client that the rest of a message won't come."""
        if self.connection.transport is not None:
            self.connection.transport.abort()

    def _complete_response(self) -> web.StreamResponse:
        if self._error is not None:
            return _failure(self._error)
        return web.Response(headers=_JSON, body=b"".join(self._response))

    async def _run(self) -> None:
        reading = asyncio.create_task(self._read_all())
        connection = self.connection
        task = asyncio.current_task()
        connection.may_pause = self.method.waits
        if self.method.waits or self.method.returns_stream:
            connection.when_lost.add(task)
            if connection.has_ended:
                self.abort(Status(Code.CANCELED, "context canceled"))
        try:
            await self._server.run(self)
        finally:
            connection.when_lost.discard(task)
            connection.is_watcher = connection.may_pause = False
            reading.cancel()
            await asyncio.wait([reading])

    async def _read_all(self) -> None:
        try:
            await self._read()
            self.end()
        except RaftkvError as error:
            self.abort(error)
        except (ConnectionError, web.RequestPayloadError) as error:
            # NB: aiohttp keeps the error, so its traceback would keep the body in a reference cycle.
            error.__traceback__ = None
            if self.connection.transport is not None:
                self.abort(BadRequest("the body can't be read"))
            self.end()
        except Exception:
            # The call counts this error when it ends.
            logger.exception("Request failed", method=self.method.grpc_path)
            self.abort(RaftkvError("internal error; the node's log has the details", outcome=Outcome.UNKNOWN))

    async def _read(self) -> None:
        http = self._http
        body = Splitter()
        is_stream = self.method.takes_stream
        self._exchange.ask_for_body()
        most_bytes = _READ_BYTES
        while piece := await (http.content.read(_READ_BYTES) if is_stream else http.content.readany()):
            if http.content.is_eof():
                self.connection.stay_paused()
            if is_stream:
                for request in body.feed(piece):
                    self.feed(request)
                await asyncio.sleep(0)
            else:
                body.rest += piece
            # The body may be twice as large as a message, because base64 enlarges its keys and values.
            if len(body.rest) > 2 * self.max_message_bytes:
                raise too_large((http.content_length or len(body.rest)) * 3 // 4, self.max_message_bytes)
            if len(body.rest) > most_bytes and not self.method.has_small_requests:
                self._exchange.allowance.hold(len(body.rest) - most_bytes)
                most_bytes = len(body.rest)
        if body.rest.strip() or not is_stream:
            self.feed(bytes(body.rest))

    def release_request(self) -> None:
        self._exchange.allowance.release_held()

    async def write(self, pieces: Sequence[Piece]) -> None:
        await super().write([b'{"result":', *pieces, self._end] if self.method.returns_stream else pieces)
        self.connection.may_pause = self.method.waits

    def pause(self) -> None:
        super().pause()
        self.connection.may_pause = self.paused_bytes > 0

    async def write_part(self, pieces: list[bytes], left_bytes: int) -> None:
        has_begun, self.is_within_message = self.is_within_message, left_bytes > 0
        if self._stream is None:
            self.connection.is_watcher = self.method.waits
            self._stream = web.StreamResponse(headers=_JSON | {"X-Accel-Buffering": "no"})
            if not self.method.returns_stream:
                self._stream.content_length = sum(map(len, pieces)) + left_bytes
            await self._exchange.begin(self._stream)
        if self.method.returns_stream:
            await self._exchange.write_chunk(self._stream, pieces, left_bytes, has_begun=has_begun)
        else:
            await self._stream.write(b"".join(pieces))

    def finish(self, response: list[bytes], error: Status | None) -> None:
        self._response = response
        self._error = error


class _SocketCall(_HttpCall):
    _end = b"}"

    async def serve(self) -> web.StreamResponse:
        # The body may be twice as large as a message, because base64 enlarges its keys and values.
        most_bytes = 2 * self.max_message_bytes
        self._socket = web.WebSocketResponse(max_msg_size=most_bytes, compress=False, timeout=1.0)
        if not is_handshake(self._http, self._socket):
            return _plain(400)
        await self._exchange.begin(self._socket)
        self.connection.is_watcher = self.connection.is_websocket = True
        await self._run()
        with suppress(ConnectionError):
            if self.is_within_message:
                self._cut_off()
            elif self._error is not None:
                await self._socket.send_frame(_last_message(self._error), WSMsgType.TEXT)
        return self._socket

    async def _read(self) -> None:
        async for frame in self._socket:
            if frame.type in (WSMsgType.TEXT, WSMsgType.BINARY) and not self.has_ended:
                self.feed(frame.data.encode() if frame.type == WSMsgType.TEXT else frame.data)
                self.has_ended = not self.method.takes_stream
        raise Status(Code.CANCELED, "context canceled")

    async def write_part(self, pieces: list[bytes], left_bytes: int) -> None:
        has_begun, self.is_within_message = self.is_within_message, left_bytes > 0
        size_bytes = sum(map(len, pieces))
        if (size_bytes <= LARGE_BYTES and not (has_begun or left_bytes)) or self._socket.closed:
            await self._socket.send_frame(b"".join(pieces), WSMsgType.TEXT)
        else:
            # aiohttp only sends whole messages, so the frames are written here. Each part is a frame of its
            # own, because aiohttp may send a pong at any time.
            head = _frame_head(size_bytes, is_first=not has_begun, is_last=not left_bytes)
            self.connection.open_transport().writelines([head, *pieces])
            await self.connection.until_writable()


def _frame_head(size_bytes: int, *, is_first: bool, is_last: bool) -> bytes:
    """Returns the header for a fragment of a WebSocket's text message (RFC 6455 section 5.2)."""
    flags = is_last << 7 | (WSMsgType.TEXT if is_first else WSMsgType.CONTINUATION)
    if size_bytes < 126:
        return bytes([flags, size_bytes])
    marker, width = (126, 2) if size_bytes < 1 << 16 else (127, 8)
    return bytes([flags, marker]) + size_bytes.to_bytes(width)


def _failure(error: Status) -> web.Response:
    # NB: after UNAVAILABLE, clients repeat a write on another node.
    number = Code.UNKNOWN if error.outcome is Outcome.UNKNOWN else error.number
    body = msgspec.json.encode({"error": error.detail, "code": number, "message": error.detail})
    response = web.Response(headers=_JSON, body=body, status=error.status)
    if error.number == Code.UNAVAILABLE:
        response.force_close()
    return response


def _last_message(error: Status) -> bytes:
    """Returns the error message that ends a stream. It has the fields of etcd 3.5, and ``code`` as in 3.6."""
    fields = {"grpc_code": error.number, "http_code": error.status, "message": error.detail}
    return msgspec.json.encode(
        {"error": fields | {"http_status": HTTPStatus(error.status).phrase, "code": error.number}}
    )


def _plain(status: int, **headers: str) -> web.Response:
    return web.Response(
        headers=_TEXT | headers, body=f"{HTTPStatus(status).phrase}\n".encode(), status=status
    )
