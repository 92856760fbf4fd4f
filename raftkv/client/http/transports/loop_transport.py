"""The transport of ``AsyncClient``, which lets a client be used on several event loops, one at a time."""

import asyncio
import os
import ssl
from functools import singledispatch
from importlib import import_module

from raftkv.client.forks import reset_if_forked
from raftkv.client.http.transport import (
    MAX_IDLE_S,
    SendProgress,
    StreamingResponse,
    Transport,
)
from raftkv.client.http.transports.aiohttp_transport import AiohttpTransport
from raftkv.client.http.websocket.dispatcher import HandshakeParams, WebSocketPool
from raftkv.client.requests import Request
lazy from raftkv.client.http.websocket.loop_websockets import AsyncWebSocketPool


@singledispatch
def create_transport(loop: asyncio.AbstractEventLoop, *, uses_proxies: bool, max_idle_s: float) -> Transport:
    """Return a new transport for ``loop``. A loop class without real sockets registers its own."""
    return AiohttpTransport(uses_proxies=uses_proxies, max_idle_s=max_idle_s)


class PerLoopTransport:
    """A ``WebSocketCapableTransport`` that replaces its underlying transport when the event loop changes.

    If ``uses_proxies`` is true, it honors the proxy environment variables. It doesn't reuse a connection that
    has been idle for more than ``max_idle_s`` (default: ``MAX_IDLE_S``).
    """

    def __init__(self, *, uses_proxies: bool = True, max_idle_s: float | None = None) -> None:
        self._uses_proxies = uses_proxies
        self._max_idle_s = MAX_IDLE_S if max_idle_s is None else max_idle_s
        self.owner_loop: asyncio.AbstractEventLoop | None = None
        self._owner_pid = 0
        self._transport: Transport | None = None

    async def send(
        self, request: Request, endpoint: str, tls: ssl.SSLContext | None, progress: SendProgress
    ) -> StreamingResponse:
        reset_if_forked()
        loop = asyncio.get_running_loop()
        if self._transport is None or loop is not self.owner_loop:
            if self.owner_loop not in (None, loop) and self._is_owner_loop_running():
                raise RuntimeError(
                    "this AsyncClient is in use on another event loop: make one for each, or use a "
                    "raftkv.Client, which all threads may share"
                )
            self.owner_loop, self._owner_pid, self._transport = (
                loop,
                os.getpid(),
                create_transport(loop, uses_proxies=self._uses_proxies, max_idle_s=self._max_idle_s),
            )
        return await self._transport.send(request, endpoint, tls, progress)

    def preload_websocket_module(self) -> None:
        """Preload the module that ``create_websocket_pool`` needs."""
        import_module("raftkv.client.http.websocket.loop_websockets")

    def create_websocket_pool(self, handshake: HandshakeParams) -> WebSocketPool:
        return AsyncWebSocketPool(handshake)

    async def close(self) -> None:
        transport, self._transport = self._transport, None
        if transport is not None and self.owner_loop is asyncio.get_running_loop():
            await transport.close()

    def _is_owner_loop_running(self) -> bool:
        """Return whether the current transport's event loop is still running in this process."""
        return self.owner_loop is not None and self.owner_loop.is_running() and self._owner_pid == os.getpid()
