"""A counter that verifies WebSocket use, because a client silently falls back to REST."""

from typing import Any

from raftkv.client.base_client import BaseClient
from raftkv.client.http.websocket.dispatcher import WebSocketCall
from raftkv.client.requests import BufferedResponse


class WebSocketCallCounter:
    """A count of a client's calls that completed over a WebSocket. It may undercount with threads."""

    def __init__(self, client: BaseClient) -> None:
        self.count = 0
        self._send = client._executor.websockets.try_send
        vars(client._executor.websockets)["try_send"] = self._observe

    def _observe(self, *arguments: Any) -> _CountedCall | None:
        call = self._send(*arguments)
        return None if call is None else _CountedCall(call, self)


class _CountedCall:
    def __init__(self, call: WebSocketCall, counter: WebSocketCallCounter) -> None:
        self._call = call
        self._counter = counter

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def close(self) -> None:
        self._counter.count += isinstance(self._call.result, BufferedResponse)
        self._call.close()
