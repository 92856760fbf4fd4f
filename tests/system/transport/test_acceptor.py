"""Tests for ``TcpAcceptor``: bind errors, file descriptor exhaustion, and pending connections at close."""

import asyncio
import errno
import socket
import ssl
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from raftkv.transport.acceptor import TcpAcceptor
from tools.harness.certificates import HOST, certificates
from tools.harness.waiting import DEADLINE_S

CLIENTS = 50


class Echo(asyncio.Protocol):
    transport: Any  # uvloop's transports don't subclass asyncio's

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


def _runners() -> list[Callable[[Coroutine[Any, Any, None]], None]]:
    try:
        import uvloop  # noqa: PLC0415 (the server uses it where there is one)
    except ImportError:
        return [asyncio.run]
    return [asyncio.run, uvloop.run]


@pytest.mark.parametrize("run", _runners(), ids=lambda run: str(run.__module__))
def test_close_serves_connections_already_in_listen_backlog(
    run: Callable[[Coroutine[Any, Any, None]], None],
) -> None:
    """The event loop doesn't run between the connects and ``close``, so none has been accepted yet."""

    async def scenario() -> None:
        acceptor = TcpAcceptor(Echo)
        await acceptor.open("127.0.0.1", 0)
        address = "127.0.0.1", acceptor.port
        clients = [socket.create_connection(address, DEADLINE_S) for _ in range(CLIENTS)]
        for number, client in enumerate(clients):
            client.sendall(b"request %02d" % number)
        await acceptor.close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address, DEADLINE_S)
        for number, client in enumerate(clients):
            client.settimeout(DEADLINE_S)
            response = await asyncio.to_thread(client.recv, 100)
            assert response == b"request %02d" % number
            client.close()
        await acceptor.close()  # closing twice is harmless

    run(scenario())


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="Linux only")
@pytest.mark.parametrize("run", _runners(), ids=lambda run: str(run.__module__))
def test_accepted_connection_has_frequent_keepalives_that_tolerate_loss(
    run: Callable[[Coroutine[Any, Any, None]], None],
) -> None:
    async def scenario() -> None:
        protocol = Echo()
        acceptor = TcpAcceptor(lambda: protocol)
        await acceptor.open("127.0.0.1", 0)
        with socket.create_connection(("127.0.0.1", acceptor.port), DEADLINE_S):
            await acceptor.close()
            accepted = protocol.transport.get_extra_info("socket")
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
            assert [accepted.getsockopt(socket.IPPROTO_TCP, option) for option in options] == [15, 15, 20]
            protocol.transport.close()

    run(scenario())


def test_open_raises_if_port_is_in_use() -> None:
    async def scenario() -> None:
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            with pytest.raises(OSError, match="in use"):
                await TcpAcceptor(Echo).open("127.0.0.1", taken.getsockname()[1])

    asyncio.run(scenario())


async def test_accept_is_retried_after_file_descriptor_exhaustion(monkeypatch: pytest.MonkeyPatch) -> None:
    accept = socket.socket.accept
    failed = []

    def failing(self: socket.socket) -> Any:
        if len(failed) < 3:
            failed.append(errno.EMFILE)
            raise OSError(errno.EMFILE, "Too many open files")
        return accept(self)

    monkeypatch.setattr("raftkv.transport.acceptor._RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(socket.socket, "accept", failing)
    shortages: list[int] = []
    acceptor = TcpAcceptor(Echo, on_resource_exhaustion=lambda: shortages.append(len(failed)))
    await acceptor.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", acceptor.port)
    writer.write(b"still there?")
    async with asyncio.timeout(DEADLINE_S):
        assert await reader.read(100) == b"still there?"
    assert shortages == [1, 2, 3]
    writer.close()
    await acceptor.close()


async def test_close_waits_for_tls_handshake_in_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that has connected is served, although the node is stopping."""
    monkeypatch.setattr("raftkv.transport.tls.listener._DRAIN_TIMEOUT_S", DEADLINE_S)
    protocols: list[Echo] = []

    def protocol() -> Echo:
        protocols.append(Echo())
        return protocols[0]

    current = certificates().current
    acceptor = TcpAcceptor(protocol, tls=lambda: current.client_port)
    await acceptor.open(HOST, 0)
    reader, writer = await asyncio.open_connection(HOST, acceptor.port)
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    client = current.outgoing.wrap_bio(incoming, outgoing, server_hostname=HOST)
    closing = None
    while not protocols:
        with suppress(ssl.SSLWantReadError):
            client.do_handshake()
        writer.write(outgoing.read())
        if closing is None:
            incoming.write(await reader.read(65_536))
            closing = asyncio.create_task(acceptor.close())
            await asyncio.sleep(0)
            assert not closing.done()
        await asyncio.sleep(0)
    assert closing is not None
    await closing
    writer.close()
