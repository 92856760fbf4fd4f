"""Tests for the limit on unidentified connections to the peer port."""

import asyncio
from contextlib import suppress

from raftkv.transport.port import MAX_UNIDENTIFIED_CONNECTIONS
from tests.support.transport.nodes import UNREACHABLE_ADDRESS, RecordingPeer
from tools.harness.waiting import until


async def test_excess_unidentified_connections_are_evicted_and_do_not_block_peers() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    await one.network.start()
    unidentified = [
        await asyncio.open_connection("127.0.0.1", one.port) for _ in range(MAX_UNIDENTIFIED_CONNECTIONS + 10)
    ]
    async with asyncio.timeout(1):
        for reader, _ in unidentified[:10]:
            with suppress(ConnectionResetError):
                assert await reader.read() == b""
    assert not unidentified[-1][0].at_eof()
    await two.network.start()
    one.set_peers(two)
    two.set_peers(one)
    await until(lambda: one.is_connected() and two.is_connected())
    more = [
        await asyncio.open_connection("127.0.0.1", one.port) for _ in range(2 * MAX_UNIDENTIFIED_CONNECTIONS)
    ]
    assert one.is_connected()
    assert one.lost_peers == []
    for _, writer in (*unidentified, *more):
        writer.close()
    await asyncio.gather(one.network.close(), two.network.close())
