"""Tests of the buffer that writes a snapshot's chunks while the next ones arrive."""

import asyncio
from typing import Any, cast

import pytest

from raftkv.server.snapshots.writing import WriteBehindBuffer


class SlowWriter:
    """Takes a second for each batch, and fails on the chunk ``bad``."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.buffer = WriteBehindBuffer(cast(Any, self), budget_bytes=30)

    async def append(self, batch: list[bytes]) -> None:
        await asyncio.sleep(1)
        if b"bad" in batch:
            raise OSError("disk full")
        self.written += batch


async def test_written_chunks_free_their_capacity() -> None:
    writer = SlowWriter()
    for chunk in (bytes(10), b"next"):
        writer.buffer.append(chunk)
        await writer.buffer.wait_for_capacity()
        assert writer.written == [bytes(10)]
    await writer.buffer.flush()


async def test_cancelled_wait_loses_no_chunk() -> None:
    writer = SlowWriter()
    writer.buffer.append(bytes(10))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(writer.buffer.wait_for_capacity(), 0.5)
    writer.buffer.append(b"next")
    await writer.buffer.flush()
    assert writer.written == [bytes(10), b"next"]


async def test_failed_write_is_reported_with_the_next_chunk_and_ends_the_file() -> None:
    writer = SlowWriter()
    writer.buffer.append(b"bad")
    await asyncio.sleep(2)
    writer.buffer.append(b"next")
    with pytest.raises(OSError, match="disk full"):
        await writer.buffer.wait_for_capacity()
    assert writer.written == []
