"""The event loop of unit tests, and the simulator's connections on it."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from tests.support.virtual_time import WINDOW_BYTES, MemoryLoop, Server
from tests.support.waiting import until

Ends = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def connected() -> tuple[Ends, Ends]:
    """Both ends of a new connection."""
    accepted: asyncio.Queue[Ends] = asyncio.Queue()
    server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends))
    assert isinstance(server, Server)
    return await asyncio.open_connection(port=server.port), await accepted.get()


async def test_a_day_passes_at_once(loop: MemoryLoop) -> None:
    before_s = loop.time()
    await asyncio.sleep(86_400)
    assert loop.time() - before_s == pytest.approx(86_400)


def test_waiting_for_what_cannot_happen_fails(loop: MemoryLoop) -> None:
    with pytest.raises(TimeoutError, match="would hang"):
        loop.run(asyncio.Event().wait())


def test_waiting_beside_a_repeating_timer_fails(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    async def tick() -> None:
        for _ in itertools.count():
            await asyncio.sleep(1)

    monkeypatch.setattr("tests.support.virtual_time._MAX_EVENTS", 1_000)
    with pytest.raises(TimeoutError, match="seems to hang"):
        loop.run(tick())


async def test_a_condition_that_never_holds_fails() -> None:
    with pytest.raises(AssertionError, match="waiting for the impossible"):
        await until(lambda: False, "the impossible")


async def test_a_writer_waits_for_a_slow_reader_and_closing_loses_nothing() -> None:
    (_, writer), (reader, other) = await connected()
    data = bytes(range(256)) * (WINDOW_BYTES // 16)
    writer.write(data)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(writer.drain(), 60)
    writer.close()
    assert await reader.read() == data
    other.close()


async def test_a_waiting_writer_learns_that_the_reader_is_gone() -> None:
    (_, writer), (_, other) = await connected()
    writer.write(bytes(16 * WINDOW_BYTES))
    other.close()
    with pytest.raises(ConnectionResetError):
        await writer.wait_closed()
