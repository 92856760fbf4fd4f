"""Tests for the timeout of a request to another member's archive."""

import asyncio
import contextlib

import pytest

from raftkv.transport.peers import PeerRoute
from raftkv.transport.port import send_archive_request

PAGE = b"0123456789"


async def fetch_page(byte_interval_s: float) -> bytes:
    """Request a page from a server that sends one byte at a time."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        with contextlib.closing(writer):
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(PAGE))
            for byte in PAGE:
                await asyncio.sleep(byte_interval_s)
                writer.write(bytes([byte]))

    with contextlib.closing(await asyncio.start_server(respond, "127.0.0.1", 0)) as server:
        host, port = server.sockets[0].getsockname()
        return await send_archive_request(PeerRoute(f"{host}:{port}"), b"", None)


async def test_slow_response_may_take_minutes() -> None:
    assert await fetch_page(byte_interval_s=30) == PAGE


async def test_stalled_response_times_out() -> None:
    with pytest.raises(OSError, match="Timeout"):
        await fetch_page(byte_interval_s=90)
