"""An in-memory HTTP server that fakes a node, for testing the nemesis clients."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web

from tools.harness.connection import RawHttpConnection

PORT = 8001
Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def serve_fake_node(handler: Handler) -> AsyncIterator[RawHttpConnection]:
    """Run a fake node that serves requests with ``handler``, and yield a connection to it."""
    runner = web.ServerRunner(web.Server(handler))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", PORT).start()
    connection = RawHttpConnection("127.0.0.1", PORT)
    try:
        yield connection
    finally:
        connection.close()
        await runner.cleanup()


def respond_with(status: int, body: Any, headers: dict[str, str] | None = None) -> Handler:
    async def handler(request: web.BaseRequest) -> web.Response:
        raw = body if isinstance(body, bytes) else json.dumps(body).encode()
        return web.Response(status=status, body=raw, headers=headers)

    return handler
