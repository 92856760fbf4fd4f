"""Tests for snapshot transfers between peers: completion, rejection, aborts and timeouts."""

import asyncio
import gc
import random
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace

from raftkv.consensus.types import Index, NodeId, SnapshotMeta, Term
from raftkv.transport.network import PeerNetwork
from raftkv.transport.snapshot_transfer import (
    SNAPSHOT_PATH,
    IncomingSnapshot,
    SnapshotRejected,
    SnapshotTransferError,
)
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import (
    SnapshotOffer,
    SnapshotStreamEncoder,
    TransferPosition,
    TransferStatus,
)
from tests.support.transport.nodes import make_hello, set_peer_address
from tests.support.transport.snapshots import N1, N2, FakeSnapshotReceiver, snapshot_peers
from tools.harness.waiting import DEADLINE_S, until

OFFER = SnapshotOffer(Term(7), SnapshotMeta(Index(10), Term(6), 5), b"extra")
CHUNKS = [b"one", b"two" * 50_000, b"three"]
START = TransferStatus(TransferPosition("7-1", 0))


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
        assert await sender.send_snapshot(N1, OFFER, stream_chunks(), START) == "taken"
    assert receiver.offers == [(N2, OFFER)]
    assert receiver.chunks == CHUNKS
    assert receiver.outcomes[0] == "finished"


async def test_transfer_stops_when_receiver_does_not_need_snapshot() -> None:
    receiver = FakeSnapshotReceiver(needs_snapshot=False)
    async with snapshot_peers(receiver) as (sender, _):
        assert await sender.send_snapshot(N1, OFFER, endless_chunks(), START) == "not needed"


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
            await sender.send_snapshot(N1, OFFER, endless_chunks(), START)
    assert receiver.outcomes == ([] if when == "at the offer" else ["given up"])


async def test_snapshot_from_another_cluster_is_rejected() -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver, cluster="c2") as (sender, _):
        with pytest.raises(SnapshotTransferError, match=r"403.*n1 belongs to cluster c1, not c2"):
            await sender.send_snapshot(N1, OFFER, stream_chunks(), START)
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
        session.post(f"http://{address}{SNAPSHOT_PATH}/7-1/0", data=body) as response,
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


async def test_chunk_source_error_ends_upload_on_both_sides() -> None:
    async def failing() -> AsyncIterator[Sequence[bytes]]:
        yield [b"one"]
        await until(lambda: receiver.chunks)
        raise ChunkSourceError

    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (sender, _):
        with pytest.raises(ChunkSourceError):
            await sender.send_snapshot(N1, OFFER, failing(), START)
        await until(lambda: receiver.outcomes)
    assert receiver.outcomes == ["suspended"]


async def test_stalled_stream_is_suspended_with_408() -> None:
    async def stuck() -> AsyncIterator[bytes]:
        encoder = SnapshotStreamEncoder()
        yield encoder.encode_preamble(make_hello(), OFFER) + encoder.encode_chunks(CHUNKS)
        await asyncio.Event().wait()

    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (_, address), asyncio.timeout(DEADLINE_S):
        status, text = await post(address, stuck())
    assert (status, text) == (408, "no data for 10 s\n")
    assert receiver.outcomes == ["suspended"]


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
    async with snapshot_peers(FakeSnapshotReceiver()) as (sender, _):
        set_peer_address(sender, N1, f"127.0.0.1:{port}")
        for chunks in (nothing(), endless_chunks()):
            with pytest.raises(SnapshotTransferError, match="no progress"):
                await asyncio.wait_for(sender.send_snapshot(N1, OFFER, chunks, START), 61)
    gone.set()
    server.close()
    await server.wait_closed()


async def test_sender_times_out_when_receiver_never_responds() -> None:
    receiver = FakeSnapshotReceiver(hangs=True)
    async with snapshot_peers(receiver) as (sender, _):
        with pytest.raises(SnapshotTransferError, match="no progress"):
            await sender.send_snapshot(N1, OFFER, stream_chunks(), START)


async def test_unreachable_receiver_raises_transfer_error_with_address() -> None:
    receiver = FakeSnapshotReceiver()
    async with snapshot_peers(receiver) as (sender, _):
        set_peer_address(sender, N1, "127.0.0.1:1")
        with pytest.raises(SnapshotTransferError, match=r"127\.0\.0\.1:1"):
            await sender.send_snapshot(N1, OFFER, stream_chunks(), START)


async def test_partial_snapshot_is_freed_on_disconnect_without_garbage_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A partial snapshot may be most of a large store, and nodes rarely collect garbage."""
    receiver = FakeSnapshotReceiver()
    parts = weakref.WeakSet[Any]()

    class Part:
        write_chunk = receiver.write_chunk
        finish = receiver.finish
        suspend = receiver.suspend

    def offered(sender: NodeId, offer: SnapshotOffer, position: object) -> IncomingSnapshot | None:
        parts.add(part := Part())
        return part

    monkeypatch.setattr(receiver, "on_offer", offered)
    encoder = SnapshotStreamEncoder()
    head = f"POST {SNAPSHOT_PATH}/7-1/0 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n"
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


@dataclass
class BufferingProxy:
    """Accepts the sender's bytes immediately, like large socket buffers, and forwards them slowly."""

    bytes_per_s: float = 1e9
    # A connection silently drops everything after this many bytes, in both directions.
    max_connection_bytes: float = 1e9
    forwarded_bytes: int = 0

    @asynccontextmanager
    async def connect(self, receiver: FakeSnapshotReceiver) -> AsyncIterator[PeerNetwork]:
        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            target_reader, target_writer = await asyncio.open_connection(*address.split(":"))
            connection_bytes = 0

            async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
                nonlocal connection_bytes
                with suppress(ConnectionError):
                    while data := await source.read(4_000):
                        await asyncio.sleep(len(data) / self.bytes_per_s)
                        connection_bytes += len(data)
                        if connection_bytes < self.max_connection_bytes:
                            self.forwarded_bytes += len(data)
                            sink.write(data)

            writers.extend((writer, target_writer))
            await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer))

        writers: list[asyncio.StreamWriter] = []
        server = await asyncio.start_server(forward, "127.0.0.1", 0, limit=1 << 30)
        async with snapshot_peers(receiver) as (sender, address):
            set_peer_address(sender, N1, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            yield sender
            for writer in writers:
                writer.close()
        server.close()
        await asyncio.sleep(1)


async def query_and_send(sender: PeerNetwork, chunks: AsyncIterator[Sequence[bytes]]) -> str:
    return await sender.send_snapshot(N1, OFFER, chunks, await sender.query_snapshot_transfer(N1, "7-1"))


async def test_upload_starts_at_offset_that_receiver_reports() -> None:
    receiver = FakeSnapshotReceiver(chunks=CHUNKS[:2])
    async with snapshot_peers(receiver) as (sender, _):
        assert await query_and_send(sender, stream_chunks(CHUNKS[2:])) == "taken"
    assert (receiver.position, receiver.chunks) == (TransferPosition("7-1", 2), CHUNKS)


@pytest.mark.parametrize("accepts_zstd", [True, False])
async def test_snapshot_is_compressed_if_receiver_accepts_zstd(accepts_zstd: bool) -> None:
    receiver = FakeSnapshotReceiver()
    proxy = BufferingProxy()
    async with proxy.connect(receiver) as sender:
        status = await sender.query_snapshot_transfer(N1, "7-1")
        assert status.accepts_zstd
        await sender.send_snapshot(N1, OFFER, stream_chunks(), replace(status, accepts_zstd=accepts_zstd))
    assert receiver.chunks == CHUNKS
    assert (proxy.forwarded_bytes < len(CHUNKS[1])) == accepts_zstd


@pytest.mark.slow
async def test_busy_receiver_does_not_decompress_far_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    receiver = FakeSnapshotReceiver()
    monkeypatch.setattr(receiver, "write_chunk", lambda chunk: asyncio.sleep(0.01))
    async with snapshot_peers(receiver) as (sender, _):
        tracemalloc.start()
        try:
            assert await query_and_send(sender, stream_chunks([bytes(1 << 20)] * 100)) == "taken"
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 20 << 20


@pytest.mark.slow
async def test_transfer_continues_while_bytes_arrive() -> None:
    """Each compressed block takes half a minute, and the sender's last write is minutes before the end."""
    chunks = [random.Random(0).randbytes(300_000).hex().encode()]
    receiver = FakeSnapshotReceiver()
    async with BufferingProxy(bytes_per_s=2_000).connect(receiver) as sender:
        assert await query_and_send(sender, stream_chunks(chunks)) == "taken"
    assert receiver.chunks == chunks


async def test_empty_batches_keep_transfer_alive() -> None:
    async def throttled() -> AsyncIterator[Sequence[bytes]]:
        for _ in range(30):
            await asyncio.sleep(1)
            yield []
        yield CHUNKS

    async with snapshot_peers(FakeSnapshotReceiver()) as (sender, _):
        assert await query_and_send(sender, throttled()) == "taken"


async def test_sender_notices_that_receiver_gave_up_on_silently_dropped_connection() -> None:
    receiver = FakeSnapshotReceiver()
    async with BufferingProxy(max_connection_bytes=10_000).connect(receiver) as sender, asyncio.timeout(30):
        with pytest.raises(SnapshotTransferError, match="no progress"):
            await query_and_send(sender, stream_chunks([b"one", random.Random(0).randbytes(50_000)]))
    assert (receiver.chunks, receiver.outcomes) == ([b"one"], ["suspended"])
