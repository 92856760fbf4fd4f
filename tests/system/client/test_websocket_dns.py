"""Tests for host name resolution in the WebSocket pool of ``AsyncClient``."""

import asyncio
import socket
from typing import Any

import pytest

from raftkv.client.http.websocket.dispatcher import HandshakeParams
from raftkv.client.http.websocket.loop_websockets import AsyncWebSocketPool


async def test_websocket_uses_shared_resolver_and_connects_despite_unreachable_first_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    def start_lookup(host: str, port: int, **_: int) -> asyncio.Future[list[Any]]:
        lookup = asyncio.get_running_loop().create_future()
        addresses = {socket.AF_INET6: "::1", socket.AF_INET: "127.0.0.1"}
        lookup.set_result(
            [(family, socket.SOCK_STREAM, 6, "", (ip, port)) for family, ip in addresses.items()]
        )
        return lookup

    monkeypatch.setattr("raftkv.base.resolver.start_lookup", start_lookup)
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        websockets = AsyncWebSocketPool(HandshakeParams(f"http://node.invalid:{port}", {}, None))
        await websockets._open_replacement_socket(asyncio.get_running_loop())
        await websockets.close()
    assert len(requests) == 1
    assert b"node.invalid" in requests[0]
