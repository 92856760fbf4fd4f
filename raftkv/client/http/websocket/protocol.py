"""The sans-I/O client side of the WebSocket call protocol, which ``protocol/socket_messages.py`` defines.

A *call* is one REST request and its response, matched by a call number.
"""

import logging
from collections.abc import Sequence

import msgspec
from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.uri import parse_uri

from raftkv.client.http.transport import NoResponse, RequestNotSent
from raftkv.client.http.websocket.dispatcher import HandshakeParams, RestFallbackRequired
from raftkv.client.requests import BufferedResponse
from raftkv.protocol.packed_headers import SOCKET_ID_HEADER
from raftkv.protocol.socket_messages import (
    SOCKET_PATH,
    STATUS_CANCELLED,
    STATUS_USE_REST,
    CallRequest,
    CallResponse,
    ServerHello,
)

# A disabled logger outside the logging hierarchy, because at DEBUG level the websockets library would log
# credentials and values.
_NULL_LOGGER = logging.Logger(__name__, logging.CRITICAL + 1)

# A server that sends more than this before its first message is complete isn't a node.
_MAX_OPENING_BYTES = 64 << 10

_encode_msgpack = msgspec.msgpack.Encoder().encode
_decode_responses = msgspec.msgpack.Decoder(list[CallResponse]).decode


class SansIoWebSocket:
    """Encodes calls and decodes responses for one connection. The constructor queues the handshake."""

    def __init__(self, handshake: HandshakeParams) -> None:
        # Whether the node's first message, ``ServerHello``, has arrived and allows calls.
        self.has_opened = False

        # The node's limit on in-flight calls, from ``ServerHello``.
        self.max_calls = 0

        # Whether the node rejected or closed the socket, or the server isn't a node.
        self.is_closed = False

        # Whether the socket should get no further calls, for example because the node is shutting down.
        self.is_draining = False
        self._endpoint = handshake.endpoint
        self._fragments: list[bytes] = []
        self._bytes_received_while_opening = 0
        # ``http://`` becomes ``ws://``, and ``https://`` becomes ``wss://``.
        uri = parse_uri(f"ws{handshake.endpoint.removeprefix('http')}{SOCKET_PATH}")
        self._protocol = ClientProtocol(uri, max_size=None, logger=_NULL_LOGGER)
        request = self._protocol.connect()
        request.headers.update(handshake.headers)
        self._protocol.send_request(request)

    def encode_message(self, calls: Sequence[CallRequest | int]) -> bytes:
        """Encode ``calls`` as one message. An integer item cancels the call with that number."""
        self._protocol.send_binary(_encode_msgpack(calls))
        return self.data_to_send()

    def data_to_send(self) -> bytes:
        """Return the pending outgoing bytes, such as the handshake or a pong."""
        return b"".join(self._protocol.data_to_send())

    def receive(self, data: bytes) -> list[CallResponse]:
        """Process received bytes, and return the responses that are now complete."""
        protocol = self._protocol
        protocol.receive_data(data)
        responses: list[CallResponse] = []
        try:
            for event in protocol.events_received():
                if isinstance(event, Frame) and (
                    event.opcode is Opcode.BINARY or event.opcode is Opcode.CONT
                ):
                    self._fragments.append(event.data)  # type: ignore[arg-type]
                    if event.fin:
                        responses += self._decode_message()
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            self.is_closed = True
        if protocol.state is not State.OPEN or not self.has_opened:
            # The socket is still opening, or is closing.
            self._bytes_received_while_opening += len(data)
            has_failed = protocol.state in (State.CLOSING, State.CLOSED) or protocol.handshake_exc is not None
            if has_failed or self._bytes_received_while_opening > _MAX_OPENING_BYTES:
                self.is_closed = True
        return responses

    def _decode_message(self) -> list[CallResponse]:
        """Decode the buffered fragments. The first message is ``ServerHello``, and has no responses."""
        message = b"".join(self._fragments)
        self._fragments = []
        if self.has_opened:
            return _decode_responses(message)
        self.max_calls = msgspec.msgpack.decode(message, type=ServerHello).max_calls
        self.has_opened = self.max_calls != 0
        return []

    def handle_call_response(self, response: CallResponse) -> BufferedResponse | RequestNotSent | NoResponse:
        """Convert a response into the call's result. A ``connection: close`` header sets ``is_draining``."""
        if response.status == STATUS_USE_REST:
            return RestFallbackRequired(response.headers.get(SOCKET_ID_HEADER))
        if response.status == STATUS_CANCELLED:
            return NoResponse("the node cancelled the call")
        # Nodes send this header only with the value ``close``.
        if "connection" in response.headers:
            self.is_draining = True
        return BufferedResponse(self._endpoint, response.status, response.headers, response.body)
