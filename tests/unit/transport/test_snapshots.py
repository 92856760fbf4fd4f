"""Snapshots between peers: taken, refused, broken off; and strangers at the port."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Sequence
from typing import Any

import aiohttp
import pytest

from raftkv.consensus.types import Index, NodeId, SnapshotMeta, Term
from raftkv.transport.snapshot_transfer import (
    SNAPSHOT_PATH,
    IncomingSnapshot,
    SnapshotRejected,
    SnapshotTransferError,
)
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, SnapshotStreamEncoder
from tests.support.transport.nodes import hello, moved
from tests.support.transport.snapshots import N1, N2, Receiver, pair
from tests.support.waiting import DEADLINE_S, until

OFFER = SnapshotOffer(Term(7), SnapshotMeta(Index(10), Term(6), 5), b"extra")
CHUNKS = [b"one", b"two" * 50_000, b"three"]


async def given(chunks: Sequence[bytes] = CHUNKS) -> AsyncIterator[Sequence[bytes]]:
    for chunk in chunks:
        yield [chunk]


async def endless() -> AsyncIterator[Sequence[bytes]]:
    while True:
        yield [bytes(10_000)]
        await asyncio.sleep(0)


async def test_a_snapshot_arrives_as_it_was_sent() -> None:
    receiving = Receiver()
    async with pair(receiving) as (sender, _):
        assert await sender.send_snapshot(N1, OFFER, given()) == "taken"
    assert receiving.offers == [(N2, OFFER)]
    assert receiving.chunks == CHUNKS
    assert receiving.ends[0] == "finished"


async def test_one_that_is_not_needed_is_sent_no_further() -> None:
    receiving = Receiver(needs=False)
    async with pair(receiving) as (sender, _):
        assert await sender.send_snapshot(N1, OFFER, endless()) == "not needed"


@pytest.mark.parametrize("when", ["at the offer", "at a chunk"])
async def test_a_refusal_is_heard_before_all_is_sent(when: str) -> None:
    no = SnapshotRejected(409, "term 7 is over")
    receiving = Receiver(refuses=no) if when == "at the offer" else Receiver(refuses_chunk=no)
    async with pair(receiving) as (sender, _):
        with pytest.raises(SnapshotTransferError, match=r"rejected by n1 \(409\): term 7 is over"):
            await sender.send_snapshot(N1, OFFER, endless())
    assert receiving.ends == ([] if when == "at the offer" else ["given up"])


async def test_a_node_of_another_cluster_is_refused() -> None:
    receiving = Receiver()
    async with pair(receiving, cluster="c2") as (sender, _):
        with pytest.raises(SnapshotTransferError, match=r"403.*n1 belongs to cluster c1, not c2"):
            await sender.send_snapshot(N1, OFFER, given())
    assert receiving.offers == []


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        (hello(node="n1"), "own id"),
        (hello(receiver="n3"), "this is n1, not n3"),
        (hello(node="n9"), "doesn't accept n9"),
    ],
)
async def test_strangers_are_refused(said: Hello, reason: str) -> None:
    receiving = Receiver()
    async with pair(receiving) as (_, address):
        status, text = await post(address, SnapshotStreamEncoder().encode_preamble(said, OFFER))
    assert status == 403
    assert reason in text
    assert receiving.offers == []


async def post(address: str, body: bytes | AsyncIterator[bytes]) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"http://{address}{SNAPSHOT_PATH}", data=body) as response,
    ):
        return response.status, await response.text()


@pytest.mark.parametrize("body", [b"", b"GET / HTTP/1.1\r\n\r\n", bytes(100), b"\xff" * 100])
async def test_garbage_is_refused(body: bytes) -> None:
    receiving = Receiver()
    async with pair(receiving) as (_, address):
        assert (await post(address, body))[0] == 400
    assert receiving.offers == []


async def test_one_without_its_end_is_not_finished() -> None:
    receiving = Receiver()
    encoder = SnapshotStreamEncoder()
    body = encoder.encode_preamble(hello(), OFFER) + encoder.encode_chunks(CHUNKS)
    async with pair(receiving) as (_, address):
        status, text = await post(address, body)
    assert (status, text) == (400, "the stream ended before the snapshot did\n")
    assert receiving.ends == ["given up"]


async def test_a_damaged_one_is_not_finished() -> None:
    async def body() -> AsyncIterator[bytes]:
        encoder = SnapshotStreamEncoder()
        yield encoder.encode_preamble(hello(), OFFER) + encoder.encode_chunks(CHUNKS)
        await until(lambda: receiving.chunks == CHUNKS)
        damaged = bytearray(encoder.encode_end())
        damaged[-1] ^= 1
        yield bytes(damaged)

    receiving = Receiver()
    async with pair(receiving) as (_, address):
        status, text = await post(address, body())
    assert status == 400
    assert "corrupted in transit" in text
    assert receiving.ends == ["given up"]


class Broken(Exception):
    pass


async def test_what_the_sender_meets_ends_it_on_both_sides() -> None:
    async def failing() -> AsyncIterator[Sequence[bytes]]:
        yield [b"one"]
        await until(lambda: receiving.chunks)
        raise Broken

    receiving = Receiver()
    async with pair(receiving) as (sender, _):
        with pytest.raises(Broken):
            await sender.send_snapshot(N1, OFFER, failing())
        await until(lambda: receiving.ends)
    assert receiving.ends == ["given up"]


async def test_one_that_stops_coming_is_given_up() -> None:
    async def stuck() -> AsyncIterator[bytes]:
        encoder = SnapshotStreamEncoder()
        yield encoder.encode_preamble(hello(), OFFER) + encoder.encode_chunks(CHUNKS)
        await asyncio.Event().wait()

    receiving = Receiver()
    async with pair(receiving) as (_, address), asyncio.timeout(DEADLINE_S):
        status, text = await post(address, stuck())
    assert (status, text) == (408, "no data for 10 s\n")
    assert receiving.ends == ["given up"]


async def test_a_receiver_that_takes_nothing_is_given_up() -> None:
    async def nothing() -> AsyncIterator[Sequence[bytes]]:
        await asyncio.Event().wait()
        yield []

    async def deaf(reader: object, writer: asyncio.StreamWriter) -> None:
        await gone.wait()
        writer.close()

    gone = asyncio.Event()
    server = await asyncio.start_server(deaf, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with pair(Receiver()) as (sender, _), asyncio.timeout(DEADLINE_S):
        moved(sender, N1, f"127.0.0.1:{port}")
        for chunks in (nothing(), endless()):
            with pytest.raises(SnapshotTransferError, match="no progress"):
                await sender.send_snapshot(N1, OFFER, chunks)
    gone.set()
    server.close()
    await server.wait_closed()


async def test_a_receiver_that_never_answers_is_given_up() -> None:
    receiving = Receiver(hangs=True)
    async with pair(receiving) as (sender, _):
        with pytest.raises(SnapshotTransferError, match="no progress"):
            await sender.send_snapshot(N1, OFFER, given())


async def test_nobody_there() -> None:
    receiving = Receiver()
    async with pair(receiving) as (sender, _):
        moved(sender, N1, "127.0.0.1:1")
        with pytest.raises(SnapshotTransferError, match=r"127\.0\.0\.1:1"):
            await sender.send_snapshot(N1, OFFER, given())


async def test_what_was_received_is_freed_when_the_connection_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be most of a large store, and nodes seldom collect garbage."""
    receiving = Receiver()
    parts = weakref.WeakSet[Any]()

    class Part:
        write_chunk = receiving.write_chunk
        finish = receiving.finish
        abort = receiving.abort

    def offered(sender: NodeId, offer: SnapshotOffer) -> IncomingSnapshot | None:
        parts.add(part := Part())
        return part

    monkeypatch.setattr(receiving, "offered", offered)
    encoder = SnapshotStreamEncoder()
    head = f"POST {SNAPSHOT_PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n"
    async with pair(receiving) as (_, address):
        _, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(head.encode() + encoder.encode_preamble(hello(), OFFER) + encoder.encode_chunks(CHUNKS))
        await until(lambda: receiving.chunks == CHUNKS)
        gc.disable()
        try:
            writer.transport.abort()
            await until(lambda: receiving.ends)
            assert not parts
        finally:
            gc.enable()
