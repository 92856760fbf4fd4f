"""A server that sends prepared bytes, to test how clients read HTTP."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

from tests.support.virtual_time import settle


@asynccontextmanager
async def server(
    *pieces: bytes, reads: bool = True, hangs: bool = False
) -> AsyncGenerator[tuple[str, list[bytes]]]:
    """Its URL, and the heads that it has read. It sends ``pieces``, then closes, unless it ``hangs``."""
    heads: list[bytes] = []
    ended = asyncio.Event()
    served = list[asyncio.Task[None]]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (task := asyncio.current_task()) is not None:
            served.append(task)
        with suppress(asyncio.IncompleteReadError):
            if reads:
                heads.append(await reader.readuntil(b"\r\n\r\n"))
            for piece in pieces:
                writer.write(piece)
                await writer.drain()
                await asyncio.sleep(0)
            if hangs:
                await ended.wait()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    listening = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}", heads
    finally:
        ended.set()
        await settle()  # asyncio leaks a connection that it accepts just before the server closes
        listening.close()
        await asyncio.gather(*served, return_exceptions=True)
