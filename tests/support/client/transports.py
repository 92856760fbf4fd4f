"""Helpers that send requests through the real async or blocking transport."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing

from raftkv.client.http.session import HttpSession
from raftkv.client.http.tls import TlsContextProvider
from raftkv.client.http.transports.aiohttp_transport import AiohttpTransport
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.sync.runner import CoroutineRunner
from tools.harness.waiting import DEADLINE_S

FetchFunction = Callable[[Request, str, float], Awaitable[tuple[int, Mapping[str, str], bytes]]]


def create_aiohttp_session(tls: TlsContextProvider = ssl.create_default_context) -> HttpSession:
    return HttpSession(EventLoopRuntime(), AiohttpTransport(max_idle_s=DEADLINE_S), tls)


@asynccontextmanager
async def open_transport(
    *, blocks: bool, tls: TlsContextProvider = ssl.create_default_context
) -> AsyncIterator[FetchFunction]:
    """Yield a function that sends requests over one transport, each from a thread if ``blocks`` is true."""
    if not blocks:
        async_session = create_aiohttp_session(tls)
        try:
            yield async_session.fetch
        finally:
            await async_session.close()
        return
    with ThreadPoolExecutor(100) as threads, closing(CoroutineRunner()) as runner:
        session = HttpSession(runner.runtime, runner.transport, tls)
        loop = asyncio.get_running_loop()
        yield lambda *arguments: loop.run_in_executor(threads, runner.run, session.fetch(*arguments))


async def fetch_async(request: Request, url: str, timeout_s: float) -> tuple[int, Mapping[str, str], bytes]:
    async with open_transport(blocks=False) as exchange:
        return await exchange(request, url, timeout_s)


async def fetch_blocking(
    request: Request, url: str, timeout_s: float
) -> tuple[int, Mapping[str, str], bytes]:
    async with open_transport(blocks=True) as exchange:
        return await exchange(request, url, timeout_s)
