"""Shows whether a client really uses its WebSockets. It would silently use REST if they didn't work."""

from __future__ import annotations

from typing import Any

from raftkv.client.base_client import BaseClient
from raftkv.client.http.websocket.dispatcher import WebSocketCall
from raftkv.client.requests import BufferedResponse


class CarriedCalls:
    """Counts the calls of a client that were answered over a WebSocket. Threads may lose some counts."""

    def __init__(self, client: BaseClient) -> None:
        self.count = 0
        self._send = client._executor.websockets.try_send
        vars(client._executor.websockets)["try_send"] = self._observe

    def _observe(self, *arguments: Any) -> _CountedCall | None:
        call = self._send(*arguments)
        return None if call is None else _CountedCall(call, self)


class _CountedCall:
    def __init__(self, call: WebSocketCall, carried: CarriedCalls) -> None:
        self._call = call
        self._carried = carried

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def close(self) -> None:
        self._carried.count += isinstance(self._call.result, BufferedResponse)
        self._call.close()
