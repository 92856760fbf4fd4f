"""Real clients that record the outcomes of their WebSocket calls as probes."""

from collections import Counter
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from raftkv.client.async_client import AsyncClient
from raftkv.client.http.transport import NoResponse, RequestNotSent
from raftkv.client.http.transports.loop_transport import PerLoopTransport
from raftkv.client.http.websocket.dispatcher import (
    HandshakeParams,
    RestFallbackRequired,
    WebSocketCall,
    WebSocketCapableTransport,
)
from raftkv.client.http.websocket.loop_websockets import AsyncWebSocketPool
from raftkv.client.requests import BufferedResponse, Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.runtime.interface import Runtime

RESPONSE_PROBE = "call answered on a WebSocket"


class SimClient(AsyncClient):
    """The real client, on the simulated sockets."""

    def __init__(self, probes: Counter[str], endpoints: list[str], **options: Any) -> None:
        self._probes = probes
        super().__init__(endpoints, **options)

    def _create_runtime_and_transport(self) -> tuple[Runtime, WebSocketCapableTransport]:
        return EventLoopRuntime(), _ObservedTransport(self._probes)


class _ObservedTransport(PerLoopTransport):
    def __init__(self, probes: Counter[str]) -> None:
        super().__init__()
        self._probes = probes

    def create_websocket_pool(self, handshake: HandshakeParams) -> AsyncWebSocketPool:
        return _ObservedWebSockets(handshake, self._probes)


class _ObservedWebSockets(AsyncWebSocketPool):
    def __init__(self, handshake: HandshakeParams, probes: Counter[str]) -> None:
        super().__init__(handshake)
        self._probes = probes

    def send(self, request: Request, target: str, headers: Mapping[str, str]) -> Any:
        call = super().send(request, target, headers)
        return call and _ObservedCall(call, request, self._probes)


class _ObservedCall:
    """A ``WebSocketCall`` wrapper that counts the call's outcome when it is first closed."""

    def __init__(self, call: WebSocketCall, request: Request, probes: Counter[str]) -> None:
        self._call = call
        self._request = request
        self._probes = probes
        self._is_closed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._probes.update(_probes_for_result(self._request, self._call.result))
        self._call.close()


def _probes_for_result(
    request: Request, result: BufferedResponse | RequestNotSent | NoResponse | None
) -> list[str]:
    kind = "lock wait" if request.is_long_poll else "write" if request.accepts_idempotency_key else "read"
    if result is None:
        return [f"{kind} cancelled on a WebSocket"]
    if isinstance(result, RestFallbackRequired):
        return ["call handed back to REST"]
    if not isinstance(result, BufferedResponse):
        return [f"{kind} lost with its WebSocket"]
    probes = [RESPONSE_PROBE, f"{kind} answered on a WebSocket"]
    if result.status == HTTPStatus.UNAUTHORIZED:
        probes.append("revoked token refused on a WebSocket")
    if result.status == HTTPStatus.FORBIDDEN:
        probes.append("call without permission refused on a WebSocket")
    if "connection" in result.headers:
        probes.append("stopping node answered on a WebSocket")
    return probes
