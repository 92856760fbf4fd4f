"""A minimal ``/v1/socket`` client that can also send invalid messages."""

from collections import deque
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import count
from typing import Any
from unittest import mock

import msgspec
from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side

from raftkv.api.http import call_socket
from raftkv.api.http.socket_methods import SocketMethods
from raftkv.protocol.socket_messages import SOCKET_PATH, CallResponse, ServerHello
from tests.support.api.client import Connection, Headers, Reply
from tests.support.api.node import RestNode

HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}


def unlocking_new_sockets() -> AbstractContextManager[object]:
    """Let sockets that open meanwhile carry writes at once, without HTTP requests that a test would count."""

    def create_unlocked() -> SocketMethods:
        methods = SocketMethods()
        methods.unlocked |= {"PUT", "POST", "DELETE"}
        return methods

    return mock.patch.object(call_socket, "SocketMethods", create_unlocked)


class RawCallSocket(Connection):
    """An open WebSocket. ``credentials`` are handshake headers. Use ``protocol`` to send arbitrary frames."""

    def __init__(self, node: RestNode, credentials: Headers = (), *, is_unlocked: bool = True) -> None:
        super().__init__(node)
        with unlocking_new_sockets() if is_unlocked else nullcontext():
            response = self.request("GET", SOCKET_PATH, [*HANDSHAKE.items(), *credentials])
        assert response.status == 101, response
        self.protocol = Protocol(Side.CLIENT, max_size=None)
        self._numbers = count(1)
        self._frames: deque[Any] = deque()
        self._replies: dict[int, Reply] = {}
        self.max_calls = msgspec.msgpack.decode(self.read_frame().data, type=ServerHello).max_calls

    def flush(self) -> None:
        """Send the frames queued in ``protocol``."""
        self.send(b"".join(self.protocol.data_to_send()))

    def send_message(self, message: object) -> None:
        self.protocol.send_binary(msgspec.msgpack.encode(message))
        self.flush()

    def start_call(self, method: str, target: str, headers: Headers = (), body: bytes | None = None) -> int:
        """Send a call, and return its number."""
        number = next(self._numbers)
        self.send_message([(number, method, target, dict(headers), body or b"")])
        return number

    def start_calls(self, times: int, method: str, target: str, body: bytes = b"") -> list[int]:
        """Send identical calls in one message, and return their numbers."""
        numbers = [next(self._numbers) for _ in range(times)]
        self.send_message([(number, method, target, {}, body) for number in numbers])
        return numbers

    def call(self, method: str, target: str, headers: Headers = (), body: bytes | None = None) -> Reply:
        return self.read_call_response(self.start_call(method, target, headers, body))

    def read_call_response(self, number: int) -> Reply:
        while number not in self._replies:
            frame = self.read_frame()
            assert frame.opcode is Opcode.BINARY, frame
            for response in msgspec.msgpack.decode(frame.data, type=list[CallResponse]):
                assert response.number not in self._replies
                self._replies[response.number] = Reply(response.status, response.headers, response.body)
        return self._replies.pop(number)

    def read_frame(self) -> Frame:
        """Return the next frame. Raise ``EOFError`` if the node has closed the connection."""
        while not self._frames:
            data = self._file.read1()
            if not data:
                raise EOFError
            self.protocol.receive_data(data)
            self._frames += self.protocol.events_received()
        frame: Frame = self._frames.popleft()
        return frame

    def wait_for_close(self) -> tuple[int, str] | None:
        """Wait until the node closes the connection. Return the close frame's code and reason, if any."""
        with suppress(EOFError, ConnectionResetError):
            while True:
                self.read_frame()
        close = self.protocol.close_rcvd
        return None if close is None else (close.code, close.reason)
