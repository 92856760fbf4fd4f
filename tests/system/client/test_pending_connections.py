"""Tests for connection setup in both transports: slow TLS handshakes and multi-address host names."""

import asyncio
import socket
import ssl
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

from raftkv.client.http.connections import pending_connections
from raftkv.client.http.connections.pending_connections import MAX_CONCURRENT_CONNECTS
from raftkv.client.http.transport import NoResponse, RequestNotSent
from raftkv.client.http.transports import aiohttp_transport, urllib3_transport
from raftkv.client.requests import Request
from tests.support.client.raw_server import serve_raw_bytes
from tests.support.client.transports import FetchFunction, open_transport
from tools.harness.certificates import node_files
from tools.harness.waiting import DEADLINE_S, until

GET = Request("GET", "/")
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
SHORT_S = 0.1  # a timeout that must expire

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several loopback addresses")


class SlowNode:
    """A TLS server that accepts connections, but delays handshakes until ``may_shake_hands`` is set."""

    def __init__(self) -> None:
        files = node_files()
        self._tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._tls.load_cert_chain(files.certificate, files.key)
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.url = f"https://127.0.0.1:{self._listening.getsockname()[1]}"
        self.may_shake_hands = threading.Event()
        self.accepted: list[socket.socket] = []
        self.secured: list[ssl.SSLSocket] = []
        self.ended: list[None] = []
        self._is_closed = False
        self._accepting = threading.Thread(target=self._accept)
        self._accepting.start()

    def close(self) -> None:
        self.may_shake_hands.set()
        self._is_closed = True
        socket.create_connection(self._listening.getsockname()).close()
        self._accepting.join()
        self._listening.close()

    def _accept(self) -> None:
        while not self._is_closed:
            self.accepted.append(self._listening.accept()[0])
            threading.Thread(target=self._serve, args=(self.accepted[-1],), daemon=True).start()

    def _serve(self, accepted: socket.socket) -> None:
        self.may_shake_hands.wait()
        with suppress(OSError), accepted, self._tls.wrap_socket(accepted, server_side=True) as secured:
            self.secured.append(secured)
            while secured.recv(4096):
                secured.sendall(OK)
        self.ended.append(None)


@pytest.fixture
def slow() -> Iterator[SlowNode]:
    with closing(SlowNode()) as node:
        yield node


@pytest.fixture(params=[False, True], ids=["aiohttp", "urllib3"])
async def send(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FetchFunction]:
    for transport in (aiohttp_transport, urllib3_transport):
        monkeypatch.setattr(transport, "CONNECT_TIMEOUT_S", DEADLINE_S)
    tls = ssl.create_default_context(cafile=node_files().ca)
    async with open_transport(blocks=request.param, tls=lambda: tls) as exchange:
        yield exchange


async def assert_connect_times_out(send: FetchFunction, request: Request, url: str) -> None:
    with pytest.raises(RequestNotSent, match="no connection in time"):
        await send(request, url, SHORT_S)


@pytest.mark.parametrize("repeatable", [True, False])
async def test_concurrent_handshakes_are_limited_and_connections_completed_after_timeout_are_reused(
    send: FetchFunction, slow: SlowNode, repeatable: bool
) -> None:
    request = GET._replace(repeatable=repeatable)
    rounds = 0
    while rounds < 3 or len(slow.accepted) < MAX_CONCURRENT_CONNECTS:
        await asyncio.gather(
            *(assert_connect_times_out(send, request, slow.url) for _ in range(3 * MAX_CONCURRENT_CONNECTS))
        )
        rounds += 1
    slow.may_shake_hands.set()
    await until(lambda: len(slow.secured) + len(slow.ended) >= MAX_CONCURRENT_CONNECTS)
    for _ in range(MAX_CONCURRENT_CONNECTS):
        assert (await send(request, slow.url, DEADLINE_S))[0] == 200
    assert (len(slow.accepted), len(slow.secured)) == (MAX_CONCURRENT_CONNECTS, MAX_CONCURRENT_CONNECTS)


async def test_lease_renewal_bypasses_concurrent_handshake_limit(send: FetchFunction, slow: SlowNode) -> None:
    polls = [
        send(GET._replace(query=(("wait", "5s"),)), slow.url, DEADLINE_S)
        for _ in range(MAX_CONCURRENT_CONNECTS + 1)
    ]
    waiting = asyncio.gather(*polls)
    await until(lambda: len(slow.accepted) == MAX_CONCURRENT_CONNECTS)
    renewal = asyncio.ensure_future(send(GET._replace(is_lease_renewal=True), slow.url, DEADLINE_S))
    await until(lambda: len(slow.accepted) == MAX_CONCURRENT_CONNECTS + 1)
    slow.may_shake_hands.set()
    await asyncio.gather(waiting, renewal)


async def test_hung_handshake_fails_after_connect_timeout(
    send: FetchFunction, slow: SlowNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a vanished machine would prevent the client from reaching its replacement."""
    for transport in (aiohttp_transport, urllib3_transport):
        monkeypatch.setattr(transport, "CONNECT_TIMEOUT_S", SHORT_S)
    with pytest.raises(RequestNotSent, match="no connection in time"):
        await asyncio.wait_for(send(GET, slow.url, 2 * DEADLINE_S), DEADLINE_S)


@pytest.mark.parametrize("blocks", [False, True])
async def test_close_aborts_pending_handshake(slow: SlowNode, blocks: bool) -> None:
    async with open_transport(blocks=blocks) as send:
        while not slow.accepted:
            await assert_connect_times_out(send, GET, slow.url)
    slow.accepted[0].settimeout(DEADLINE_S)
    while slow.accepted[0].recv(4096):  # the ClientHello, then EOF
        pass


@pytest.fixture
def _two_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(_: object, port: int, *__: object, **___: object) -> list[Any]:
        return [
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in ("127.0.0.2", "127.0.0.1")
        ]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@on_linux
@pytest.mark.usefixtures("_two_addresses")
async def test_next_address_is_used_when_first_drops_packets(send: FetchFunction) -> None:
    """Linux ignores new connections while the listener's queue is full."""
    async with serve_raw_bytes(OK) as (url, _):
        port = int(url.rpartition(":")[2])
        with socket.create_server(("127.0.0.2", port), backlog=0) as dead, socket.socket() as filling:
            filling.connect(dead.getsockname())
            assert (await send(GET, f"http://nodes.test:{port}", DEADLINE_S / 2))[0] == 200


@on_linux
@pytest.mark.usefixtures("_two_addresses")
async def test_address_of_hung_node_does_not_get_all_connections(send: FetchFunction) -> None:
    async with serve_raw_bytes(OK) as (url, _):
        port = int(url.rpartition(":")[2])
        with socket.create_server(("127.0.0.2", port)):
            tasks = [
                asyncio.ensure_future(send(GET, f"http://nodes.test:{port}", DEADLINE_S)) for _ in range(2)
            ]
            done, _pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            assert done.pop().result()[0] == 200
        for task in tasks:
            with suppress(NoResponse, RequestNotSent):
                await task


def test_address_rotation_always_starts_with_preferred_family() -> None:
    rotations = [
        "".join(pending_connections.rotate_addresses("abc", [6, 6, 4], attempt)) for attempt in range(3)
    ]
    assert rotations == ["abc", "bca", "abc"]
