"""Tests for snapshot transfers between peers: completion, rejection, aborts and timeouts."""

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
from tests.support.transport.nodes import make_hello, set_peer_address
from tests.support.transport.snapshots import N1, N2, FakeSnapshotReceiver, snapshot_peers
from tools.harness.waiting import DEADLINE_S, until

OFFER = SnapshotOffer(Term(7), SnapshotMeta(Index(10), Term(6), 5), b"extra")
CHUNKS = [b"one", b"two" * 50_000, b"three"]


async def stream_chunks(chunks: Sequence[bytes] = CHUNKS) -> AsyncIterator[Sequence[bytes]]:
    for chunk in chunks:
        yield [chunk]


async def endless_chunks() -> AsyncIterator[Sequence[bytes]]:
    while True:
        yield [bytes(10_000)]
        await asyncio.sleep(0)


async def test_snapshot_offer_and_chunks_arrive_unchanged() -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (sender, _):
        assert await sender.send_snapshot(N1, OFFER, stream_chunks()) == "taken"
    assert receiver.offers == [(N2, OFFER)]
    assert receiver.chunks == CHUNKS
    assert receiver.outcomes[0] == "finished"


async def test_transfer_stops_when_receiver_does_not_need_snapshot() -> None:
    receiver = FakeSnapshotReceiver(needs_snapshot=False)
    async with snapshot_peers(receiver) as (sender, _):
        assert await sender.send_snapshot(N1, OFFER, endless_chunks()) == "not needed"


@pytest.mark.parametrize("when", ["at the offer", "at a chunk"])
async def test_sender_gets_rejection_before_stream_ends(when: str) -> None:
    rejection = SnapshotRejected(409, "term 7 is over")
    receiver = (
        FakeSnapshotReceiver(offer_rejection=rejection)
        if when == "at the offer"
        else FakeSnapshotReceiver(chunk_rejection=rejection)
    )
    async with snapshot_peers(receiver) as (sender, _):
        with pytest.raises(SnapshotTransferError, match=r"rejected by n1 \(409\): term 7 is over"):
            await sender.send_snapshot(N1, OFFER, endless_chunks())
    assert receiver.outcomes == ([] if when == "at the offer" else ["given up"])


async def test_snapshot_from_another_cluster_is_rejected() -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver, cluster="c2") as (sender, _):
        with pytest.raises(SnapshotTransferError, match=r"403.*n1 belongs to cluster c1, not c2"):
            await sender.send_snapshot(N1, OFFER, stream_chunks())
    assert receiver.offers == []


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        (make_hello(node="n1"), "own id"),
        (make_hello(receiver="n3"), "this is n1, not n3"),
        (make_hello(node="n9"), "doesn't accept n9"),
    ],
)
async def test_snapshot_with_wrong_sender_or_receiver_is_rejected_with_403(said: Hello, reason: str) -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (_, address):
        status, text = await post(address, SnapshotStreamEncoder().encode_preamble(said, OFFER))
    assert status == 403
    assert reason in text
    assert receiver.offers == []


async def post(address: str, body: bytes | AsyncIterator[bytes]) -> tuple[int, str]:
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"http://{address}{SNAPSHOT_PATH}", data=body) as response,
    ):
        return response.status, await response.text()


@pytest.mark.parametrize("body", [b"", b"GET / HTTP/1.1\r\n\r\n", bytes(100), b"\xff" * 100])
async def test_garbage_snapshot_body_is_rejected_with_400(body: bytes) -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (_, address):
        assert (await post(address, body))[0] == 400
    assert receiver.offers == []


async def test_stream_without_end_record_is_aborted_with_400() -> None:
    receiver = FakeSnapshotReceiver()
    encoder = SnapshotStreamEncoder()
    body = encoder.encode_preamble(make_hello(), OFFER) + encoder.encode_chunks(CHUNKS)
    async with snapshot_peers(receiver) as (_, address):
        status, text = await post(address, body)
    assert (status, text) == (400, "the stream ended before the snapshot did\n")
    assert receiver.outcomes == ["given up"]


async def test_corrupt_stream_is_aborted_with_400() -> None:
    async def body() -> AsyncIterator[bytes]:
        encoder = SnapshotStreamEncoder()
        yield encoder.encode_preamble(make_hello(), OFFER) + encoder.encode_chunks(CHUNKS)
        await until(lambda: receiver.chunks == CHUNKS)
        corrupt = bytearray(encoder.encode_end())
        corrupt[-1] ^= 1
        yield bytes(corrupt)

    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (_, address):
        status, text = await post(address, body())
    assert status == 400
    assert "corrupted in transit" in text
    assert receiver.outcomes == ["given up"]


class ChunkSourceError(Exception):
    pass


async def test_chunk_source_error_aborts_transfer_on_both_sides() -> None:
    async def failing() -> AsyncIterator[Sequence[bytes]]:
        yield [b"one"]
        await until(lambda: receiver.chunks)
        raise ChunkSourceError

    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (sender, _):
        with pytest.raises(ChunkSourceError):
            await sender.send_snapshot(N1, OFFER, failing())
        await until(lambda: receiver.outcomes)
    assert receiver.outcomes == ["given up"]


async def test_stalled_stream_is_aborted_with_408() -> None:
    async def stuck() -> AsyncIterator[bytes]:
        encoder = SnapshotStreamEncoder()
        yield encoder.encode_preamble(make_hello(), OFFER) + encoder.encode_chunks(CHUNKS)
        await asyncio.Event().wait()

    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (_, address), asyncio.timeout(DEADLINE_S):
        status, text = await post(address, stuck())
    assert (status, text) == (408, "no data for 10 s\n")
    assert receiver.outcomes == ["given up"]


async def test_sender_times_out_when_receiver_never_reads() -> None:
    async def nothing() -> AsyncIterator[Sequence[bytes]]:
        await asyncio.Event().wait()
        yield []

    async def never_read(reader: object, writer: asyncio.StreamWriter) -> None:
        await gone.wait()
        writer.close()

    gone = asyncio.Event()
    server = await asyncio.start_server(never_read, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with snapshot_peers(FakeSnapshotReceiver()) as (sender, _), asyncio.timeout(DEADLINE_S):
        set_peer_address(sender, N1, f"127.0.0.1:{port}")
        for chunks in (nothing(), endless_chunks()):
            with pytest.raises(SnapshotTransferError, match="no progress"):
                await sender.send_snapshot(N1, OFFER, chunks)
    gone.set()
    server.close()
    await server.wait_closed()


async def test_sender_times_out_when_receiver_never_responds() -> None:
    receiver = FakeSnapshotReceiver(hangs=True)
    async with snapshot_peers(receiver) as (sender, _):
        with pytest.raises(SnapshotTransferError, match="no progress"):
            await sender.send_snapshot(N1, OFFER, stream_chunks())


async def test_unreachable_receiver_raises_transfer_error_with_address() -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (sender, _):
        set_peer_address(sender, N1, "127.0.0.1:1")
        with pytest.raises(SnapshotTransferError, match=r"127\.0\.0\.1:1"):
            await sender.send_snapshot(N1, OFFER, stream_chunks())


async def test_partial_snapshot_is_freed_on_disconnect_without_garbage_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A partial snapshot may be most of a large store, and nodes rarely collect garbage."""
    receiver = FakeSnapshotReceiver()
    parts = weakref.WeakSet[Any]()

    class Part:
        write_chunk = receiver.write_chunk
        finish = receiver.finish
        abort = receiver.abort

    def offered(sender: NodeId, offer: SnapshotOffer) -> IncomingSnapshot | None:
        parts.add(part := Part())
        return part

    monkeypatch.setattr(receiver, "on_offer", offered)
    encoder = SnapshotStreamEncoder()
    head = f"POST {SNAPSHOT_PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n"
    async with snapshot_peers(receiver) as (_, address):
        _, writer = await asyncio.open_connection(*address.split(":"))
        writer.write(
            head.encode() + encoder.encode_preamble(make_hello(), OFFER) + encoder.encode_chunks(CHUNKS)
        )
        await until(lambda: receiver.chunks == CHUNKS)
        gc.disable()
        try:
            writer.transport.abort()
            await until(lambda: receiver.outcomes)
            assert not parts
        finally:
            gc.enable()
