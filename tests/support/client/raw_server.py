"""A server that sends canned bytes, to test how clients parse HTTP."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress

from tests.support.virtual_time import settle


@asynccontextmanager
async def serve_raw_bytes(
    *chunks: bytes, reads: bool = True, hangs: bool = False
) -> AsyncGenerator[tuple[str, list[bytes]]]:
    """Run a server that sends ``chunks`` and then closes the connection, unless ``hangs`` is true.

    Yields the server's URL and the list of request heads that it has read.
    """
    heads: list[bytes] = []
    stopping = asyncio.Event()
    handler_tasks = list[asyncio.Task[None]]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if (task := asyncio.current_task()) is not None:
            handler_tasks.append(task)
        with suppress(asyncio.IncompleteReadError):
            if reads:
                heads.append(await reader.readuntil(b"\r\n\r\n"))
            for chunk in chunks:
                writer.write(chunk)
                await writer.drain()
                await asyncio.sleep(0)
            if hangs:
                await stopping.wait()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}", heads
    finally:
        stopping.set()
        await settle()  # asyncio leaks a connection that it accepts just before the server closes
        listener.close()
        await asyncio.gather(*handler_tasks, return_exceptions=True)
