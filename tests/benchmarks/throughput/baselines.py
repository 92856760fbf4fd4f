"""Measure what no store on this machine can beat: fdatasync, a WebSocket round trip, a minimal HTTP handler.

The speed of a machine varies, so baselines are measured in the same run as the stores. The server is a
process of its own, with uvloop if installed, like raftkv's nodes.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from aiohttp import web

from raftkv.testing.launcher import free_ports
from tests.benchmarks.tools.harness import RunError

try:
    import uvloop
except ImportError:
    run = asyncio.run
else:
    run = uvloop.run

SYNCS = 1_000
SYNCED_BYTES = 512
ROUND_TRIPS = 2_000
START_DEADLINE_S = 10.0
_RESPONSE = b"x" * 64


@dataclass(frozen=True, slots=True)
class Baselines:
    """Medians, in milliseconds."""

    fdatasync_ms: float
    websocket_ms: float
    http_ms: float  # a request to the minimal handler, on one connection

    @staticmethod
    def median(several: Sequence[Baselines]) -> Baselines:
        return Baselines(
            statistics.median(each.fdatasync_ms for each in several),
            statistics.median(each.websocket_ms for each in several),
            statistics.median(each.http_ms for each in several),
        )


def fdatasync_ms(directory: Path) -> float:
    """Append 512 bytes to a file in ``directory`` and sync it."""
    path = directory / "baseline"
    times = []
    with path.open("wb", buffering=0) as file:
        for _ in range(SYNCS):
            started_s = time.perf_counter()
            file.write(bytes(SYNCED_BYTES))
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - started_s)
    path.unlink()
    return statistics.median(times) * 1e3


async def websocket_ms(port: int) -> float:
    """Round trip of 100 bytes."""
    times = []
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(f"http://127.0.0.1:{port}/ws") as socket,
    ):
        for _ in range(ROUND_TRIPS):
            started_s = time.perf_counter()
            await socket.send_bytes(bytes(100))
            await socket.receive()
            times.append(time.perf_counter() - started_s)
    return statistics.median(times) * 1e3


@asynccontextmanager
async def running_minimal_server() -> AsyncIterator[int]:
    """Start a server that answers each request with 64 bytes, and echoes at /ws. Yields its port."""
    (port,) = free_ports(1)
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", __name__, str(port))
    try:
        deadline = time.monotonic() + START_DEADLINE_S
        while True:
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise RunError("The minimal HTTP server did not start") from None
                await asyncio.sleep(0.02)
        writer.close()
        yield port
    finally:
        process.terminate()
        await process.wait()


async def _respond(request: web.BaseRequest) -> web.StreamResponse:
    if request.path != "/ws":
        return web.Response(body=_RESPONSE)
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    async for message in socket:
        await socket.send_bytes(message.data)
    return socket


async def _serve(port: int) -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(web.Server(_respond, access_log=None), "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    run(_serve(int(sys.argv[1])))
