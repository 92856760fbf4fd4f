"""The client's side of a WebSocket that carries calls (``base/socket_messages.py``). It does no I/O."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import msgspec
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.uri import parse_uri

from raftkv.base.socket_messages import (
    SOCKET_PATH,
    STATUS_CANCELLED,
    STATUS_USE_REST,
    CallRequest,
    CallResponse,
    ServerHello,
)
from raftkv.client.http.transport import NoResponse, RequestNotSent
from raftkv.client.http.websocket.dispatcher import HandshakeParams, RestFallbackRequired
from raftkv.client.requests import BufferedResponse

# At the level DEBUG, the library would log credentials and values. This logger belongs to no hierarchy.
_NULL_LOGGER = logging.Logger(__name__, logging.CRITICAL + 1)

# A server that sends more than this before its first message is complete isn't a node.
_MAX_OPENING_BYTES = 64 << 10

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[CallResponse]).decode


class WebSocketProtocol:
    """Turns calls into bytes, and bytes into answers. It begins with the bytes of the handshake."""

    def __init__(self, handshake: HandshakeParams) -> None:
        # This is 0 until the node's first message has arrived, which opens the socket.
        self.max_calls = 0

        # The node has refused or closed the socket, or something else has answered.
        self.is_closed = False

        # The node is stopping, so the socket should get no further calls.
        self.is_retired = False
        self._endpoint = handshake.endpoint
        self._fragments: list[bytes] = []
        self._opening_bytes = 0
        uri = parse_uri(f"ws{handshake.endpoint.removeprefix('http')}{SOCKET_PATH}")
        self._protocol = ClientProtocol(uri, max_size=None, logger=_NULL_LOGGER)
        request = self._protocol.connect()
        request.headers.update(handshake.headers)
        self._protocol.send_request(request)

    def encode(self, calls: Sequence[CallRequest | int]) -> bytes:
        """Returns the bytes of a message. A number cancels its call."""
        self._protocol.send_binary(_encode(calls))
        return self.data_to_send()

    def data_to_send(self) -> bytes:
        """Returns the bytes that must be sent: the handshake, or the answer to a ping."""
        return b"".join(self._protocol.data_to_send())

    def receive(self, data: bytes) -> list[CallResponse]:
        """Returns the answers that ``data`` completes."""
        protocol = self._protocol
        protocol.receive_data(data)
        answers: list[CallResponse] = []
        try:
            for event in protocol.events_received():
                if isinstance(event, Frame) and (
                    event.opcode is Opcode.BINARY or event.opcode is Opcode.CONT
                ):
                    self._fragments.append(event.data)  # type: ignore[arg-type]
                    if event.fin:
                        answers += self._decode_message()
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            self.is_closed = True
        if protocol.state is not State.OPEN or not self.max_calls:
            self._opening_bytes += len(data)
            has_failed = protocol.state in (State.CLOSING, State.CLOSED) or protocol.handshake_exc is not None
            self.is_closed |= has_failed or self._opening_bytes > _MAX_OPENING_BYTES
        return answers

    def _decode_message(self) -> list[CallResponse]:
        message = b"".join(self._fragments)
        self._fragments = []
        if self.max_calls:
            return _decode(message)
        self.max_calls = msgspec.msgpack.decode(message, type=ServerHello).max_calls
        return []

    def convert_response(self, answer: CallResponse) -> BufferedResponse | RequestNotSent | NoResponse:
        if answer.status == STATUS_USE_REST:
            return RestFallbackRequired()
        if answer.status == STATUS_CANCELLED:
            return NoResponse("the node has given up the call")
        if "connection" in answer.headers:
            self.is_retired = True
        return BufferedResponse(self._endpoint, answer.status, answer.headers, answer.body)
