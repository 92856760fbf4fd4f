"""Tests for the virtual-time event loop of unit tests, and its simulated connections."""

import asyncio
import itertools

import pytest

from tests.support.virtual_time import WINDOW_BYTES, MemoryLoop, MemoryServer
from tools.harness.waiting import until

StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def open_connected_pair() -> tuple[StreamPair, StreamPair]:
    """Open a connection, and return its client and server ends."""
    accepted: asyncio.Queue[StreamPair] = asyncio.Queue()
    server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends))
    assert isinstance(server, MemoryServer)
    return await asyncio.open_connection(port=server.port), await accepted.get()


async def test_day_long_sleep_advances_virtual_clock_by_a_day(loop: MemoryLoop) -> None:
    before_s = loop.time()
    await asyncio.sleep(86_400)
    assert loop.time() - before_s == pytest.approx(86_400)


def test_waiting_forever_on_idle_loop_raises_timeout_error(loop: MemoryLoop) -> None:
    with pytest.raises(TimeoutError, match="would hang"):
        loop.run(asyncio.Event().wait())


def test_endless_timer_raises_timeout_error_at_event_limit(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def tick() -> None:
        for _ in itertools.count():
            await asyncio.sleep(1)

    monkeypatch.setattr("tests.support.virtual_time._MAX_EVENTS", 1_000)
    with pytest.raises(TimeoutError, match="seems to hang"):
        loop.run(tick())


async def test_waiting_for_condition_that_never_holds_raises_assertion_error() -> None:
    with pytest.raises(AssertionError, match="waiting for the impossible"):
        await until(lambda: False, "the impossible")


async def test_drain_blocks_on_slow_reader_and_close_delivers_buffered_data() -> None:
    (_, writer), (reader, other) = await open_connected_pair()
    data = bytes(range(256)) * (WINDOW_BYTES // 16)
    writer.write(data)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(writer.drain(), 60)
    writer.close()
    assert await reader.read() == data
    other.close()


async def test_blocked_writer_gets_connection_reset_when_peer_closes() -> None:
    (_, writer), (_, other) = await open_connected_pair()
    writer.write(bytes(16 * WINDOW_BYTES))
    other.close()
    with pytest.raises(ConnectionResetError):
        await writer.wait_closed()
