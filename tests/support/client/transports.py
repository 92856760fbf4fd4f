"""Sends one request with the real transport of either client."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing

from raftkv.client.http.aiohttp_transport import AiohttpTransport
from raftkv.client.http.exchanges import Exchanges
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.sync.runner import Runner

Exchange = Callable[[Request, str, float], Awaitable[tuple[int, Mapping[str, str], bytes]]]


def on_aiohttp() -> Exchanges:
    return Exchanges(EventLoopRuntime(), AiohttpTransport(), ssl.create_default_context)


async def with_asyncio(request: Request, url: str, timeout_s: float) -> tuple[int, Mapping[str, str], bytes]:
    connections = on_aiohttp()
    try:
        return await connections.exchange(request, url, timeout_s)
    finally:
        await connections.close()


async def blocking(request: Request, url: str, timeout_s: float) -> tuple[int, Mapping[str, str], bytes]:
    with closing(Runner()) as runner:
        exchanges = Exchanges(runner.runtime, runner.transport, ssl.create_default_context)
        return await asyncio.to_thread(runner.run, exchanges.exchange(request, url, timeout_s))
