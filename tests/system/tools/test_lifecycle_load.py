"""Tests for the writers of ``e2e lifecycle``."""

import asyncio
from types import SimpleNamespace

import aiohttp

from tools.e2e.lifecycle import OverwriteLoad


async def test_put_whose_connection_breaks_is_a_failure_and_is_not_repeated() -> None:
    requests = []

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readline())
        writer.close()

    load = OverwriteLoad(keys=1, writers=1)
    async with (
        await asyncio.start_server(hang_up, "127.0.0.1", 0) as server,
        aiohttp.ClientSession() as session,
    ):
        node = SimpleNamespace(name="n1", url=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        await load.run(session, [node], puts=1)
    assert (len(requests), len(load.failures), load.last) == (1, 1, {})
