"""Large messages have a connection of their own: nothing else waits for them, and it may break alone."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from raftkv.consensus.messages import Envelope, Propose
from raftkv.consensus.types import NodeId, Term
from raftkv.transport.hello import BULK_PATH
from tests.support.transport.nodes import NOWHERE, Node, envelope, pair, running
from tests.support.waiting import until

N1 = NodeId("n1")
N2 = NodeId("n2")


def large(size: int) -> Envelope:
    return Envelope(N1, N2, Term(1), Propose((b"x" * size,)), bulk=True)


def received(node: Node) -> list[int]:
    """The sizes of the large messages that came to ``node``."""
    return [len(each.message.batches[0]) for each in node.envelopes if isinstance(each.message, Propose)]


class Relay:
    """Passes connections on to ``node``; what those for large messages bring, only once ``is_open``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.is_open = asyncio.Event()
        self.address = ""
        self.bulk: list[asyncio.StreamWriter] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        there, back = await asyncio.open_connection(*self._node.network.listen_address)
        back.write(head)
        is_bulk = BULK_PATH.encode() in head
        if is_bulk:
            self.bulk.append(writer)
        await asyncio.gather(self._pump(reader, back, is_bulk), self._pump(there, writer, False))

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_bulk: bool) -> None:
        passed = 0
        with contextlib.suppress(OSError):
            while data := await reader.read(4096):
                passed += len(data)
                if is_bulk and passed > 4096:  # after the hello
                    await self.is_open.wait()
                writer.write(data)
                await writer.drain()
        writer.close()


@asynccontextmanager
async def relayed(node: Node) -> AsyncIterator[Relay]:
    relay = Relay(node)
    server = await asyncio.start_server(relay.serve, "127.0.0.1", 0, limit=8192)
    host, port = server.sockets[0].getsockname()
    relay.address = f"{host}:{port}"
    try:
        yield relay
    finally:
        relay.is_open.set()
        server.close()


async def test_small_messages_pass_large_ones() -> None:
    one = Node("n1", {})
    two = Node("n2", {"n1": NOWHERE})
    async with running(two, one), relayed(two) as relay:
        one.network.set_peers({N2: relay.address})
        await until(lambda: one.bulk_up)
        one.network.send([large(4 << 20)])
        for number in range(100):
            one.network.send([envelope("n1", "n2", number)])
            await until(lambda number=number: number in two.rounds)  # type: ignore[misc]
        assert received(two) == []
        relay.is_open.set()
        await until(lambda: received(two) == [4 << 20])


async def test_large_messages_keep_their_order() -> None:
    one, two = pair()
    async with running(one, two):
        await until(lambda: one.bulk_up)
        sizes = [300_000 - number for number in range(20)]
        one.network.send([large(size) for size in sizes])
        await until(lambda: len(received(two)) == len(sizes))
        assert received(two) == sizes


async def test_a_broken_bulk_connection_is_replaced_and_said() -> None:
    """It says nothing about the peer: its link stays up."""
    one = Node("n1", {})
    two = Node("n2", {"n1": NOWHERE})
    async with running(two, one), relayed(two) as relay:
        relay.is_open.set()
        one.network.set_peers({N2: relay.address})
        await until(lambda: one.bulk_up)
        relay.bulk[0].transport.abort()
        await until(lambda: len(one.bulk_up) == 2)
        one.network.send([large(100_000)])
        await until(lambda: received(two) == [100_000])
        assert (one.lost, two.lost) == ([], [])


async def test_the_bulk_connection_ends_with_the_link() -> None:
    """Also at the receiver, which hears nothing from a peer that is gone."""
    one, two = pair()
    async with running(one, two):
        await until(lambda: one.bulk_up and two.network._listener._bulk_links)
        link = two.network._listener._main_links[N1]
        assert link.request.transport is not None
        link.request.transport.abort()
        await until(lambda: len(one.bulk_up) == 2)
        assert list(two.network._listener._bulk_links) == [N1]
