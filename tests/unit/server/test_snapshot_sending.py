"""Tests for ``SnapshotSender``: concurrent transfers, cancellation, backoff and the rate limit."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock, patch

import pytest

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import AddLearner, Index, NodeId, RemoveMember, StorageWriteId, Term
from raftkv.server.snapshots.retention import RESUME_TIMEOUT_S
from raftkv.server.snapshots.sending import SnapshotSender
from raftkv.transport.snapshot_transfer import SnapshotTransferError
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, TransferPosition, TransferStatus
from tests.support.server.in_memory import FakeIoThread
from tests.support.server.standalone_node import StandaloneNode, standalone_node
from tools.harness.waiting import until

N2 = NodeId("n2")
N3 = NodeId("n3")
UNLIMITED_BYTES_PER_S = 1 << 30


def ready_with_transfers(*peers: NodeId) -> Ready:
    """Return a ``Ready`` that requests a snapshot transfer to each of ``peers``."""
    return Ready((), None, (), StorageWriteId(Term(1), Index(0), 0), (), (), None, peers)


class FakeSnapshotTransport:
    """A fake transport that records snapshots, fails ``failures`` times, and blocks until ``open`` is set."""

    def __init__(self) -> None:
        self.arrived: list[tuple[NodeId, SnapshotOffer, list[bytes]]] = []
        self.failures = 0
        self.attempts = 0
        self.open = asyncio.Event()
        self.open.set()
        self.under_way = 0
        # The offset that the peer reports.
        self.offset = 0
        self.is_reachable = True
        self.longest_silence_s = 0.0

    def has_link_to_member(self, node: NodeId) -> bool:
        return self.is_reachable

    async def query_snapshot_transfer(self, peer: NodeId, transfer_id: str) -> TransferStatus:
        if not self.is_reachable:
            raise SnapshotTransferError("unreachable")
        return TransferStatus(TransferPosition(transfer_id, self.offset))

    async def send_snapshot(
        self,
        peer: NodeId,
        offer: SnapshotOffer,
        chunks: AsyncIterator[Sequence[bytes]],
        status: TransferStatus,
    ) -> str:
        self.attempts += 1
        self.under_way += 1
        try:
            received: list[bytes] = []
            clock = asyncio.get_running_loop().time
            heard_at_s = clock()
            async for batch in chunks:
                self.longest_silence_s = max(self.longest_silence_s, clock() - heard_at_s)
                heard_at_s = clock()
                received += batch
                await self.open.wait()
            if self.failures:
                self.failures -= 1
                raise SnapshotTransferError("broken")
            self.arrived.append((peer, offer, received))
            return "taken"
        finally:
            self.under_way -= 1


@asynccontextmanager
async def leader(
    directory: Path, bytes_per_s: float = UNLIMITED_BYTES_PER_S, **options: Any
) -> AsyncIterator[tuple[StandaloneNode, SnapshotSender, FakeSnapshotTransport, list[NodeId]]]:
    """Yield a leader with a snapshot, its sender and transport, and the peers whose transfers finished."""
    async with standalone_node(directory, **options) as node:
        await node.put_keys(1, 200, value_bytes=1000)
        await node.snapshots.take_snapshot()
        ended: list[NodeId] = []
        driver = cast(Any, SimpleNamespace(on_snapshot_send_done=ended.append))
        wire = FakeSnapshotTransport()
        reader = FakeIoThread()
        config = replace(node.core.config, snapshot_send_bytes_per_s=bytes_per_s)
        core = replace(node.core, config=config, driver=driver, network=cast(Any, wire))
        sender = SnapshotSender(core, node.snapshots, reader)
        yield node, sender, wire, ended
        sender.stop()
        await until(lambda: not sender.status())
        reader.close()


@pytest.mark.slow
async def test_sender_sends_newest_snapshot_and_reports_completion(tmp_path: Path) -> None:
    async with leader(tmp_path) as (node, sender, wire, ended):
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: ended)
        ((peer, offer, chunks),) = wire.arrived
        assert (peer, offer.meta) == (N2, node.snapshots.newest_snapshot.meta)
        assert offer.term == node.replica.node.current_term
        assert chunks == [chunk for chunk in node.export_chunks() if chunk]
        assert ended == [N2]


@pytest.mark.slow
async def test_snapshot_file_opened_after_sender_stops_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []

    def open_file(_: object) -> SimpleNamespace:
        steps.append("open")
        return SimpleNamespace(close=lambda: steps.append("close"))

    async with leader(tmp_path) as (node, sender, _, _):
        monkeypatch.setattr(node.snapshots.snapshot_store, "open", open_file)
        reader = cast(FakeIoThread, sender._io_thread)
        reader.pause()
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: reader.waiting)
        sender.stop()
        await until(lambda: not sender.status())
        reader.resume()
        await until(lambda: steps == ["open", "close"])


@pytest.mark.slow
async def test_snapshots_are_sent_to_two_peers_concurrently(tmp_path: Path) -> None:
    async with leader(tmp_path) as (_, sender, wire, ended):
        wire.open.clear()
        sender.start_requested_transfers(ready_with_transfers(N2, N3))
        await until(lambda: wire.under_way == 2)
        assert list(sender.status()) == [N2, N3]
        wire.open.set()
        await until(lambda: sorted(ended) == [N2, N3])


@pytest.mark.slow
async def test_sender_backs_off_exponentially_before_reporting_failed_transfers(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    async with leader(tmp_path) as (_, sender, wire, ended):
        wire.failures = 3
        took_s = []
        for number in range(1, 5):
            start_s = loop.time()
            sender.start_requested_transfers(ready_with_transfers(N2))
            await until(lambda: len(ended) == number)  # noqa: B023
            took_s.append(loop.time() - start_s)
        assert wire.attempts == 4
        assert len(wire.arrived) == 1
        assert all(took >= least for took, least in zip(took_s, (0.1, 0.2, 0.4), strict=False))


@pytest.mark.slow
async def test_new_connection_repeats_a_query_that_hangs(tmp_path: Path) -> None:
    async with leader(tmp_path) as (_, sender, wire, _):
        lost_response = asyncio.Future[TransferStatus]()
        with patch.object(wire, "query_snapshot_transfer", Mock(return_value=lost_response)) as query:
            sender.start_requested_transfers(ready_with_transfers(N2))
            await until(lambda: query.called)
        sender.on_peer_connected(N2)
        await until(lambda: wire.arrived)


@pytest.mark.slow
async def test_new_connection_ends_only_one_backoff(tmp_path: Path) -> None:
    async with leader(tmp_path) as (_, sender, wire, ended):
        wire.failures = 10
        sender.start_requested_transfers(ready_with_transfers(N2))
        sender.on_peer_connected(N2)
        await until(lambda: ended)
        assert wire.attempts == 2


@pytest.mark.slow
async def test_corrupt_snapshot_is_quarantined_and_retry_sends_new_snapshot(tmp_path: Path) -> None:
    async with leader(tmp_path) as (node, sender, wire, ended):
        (path,) = node.directory.glob("*.snap")
        data = bytearray(path.read_bytes())
        data[-100] ^= 1
        path.write_bytes(data)
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: ended)
        assert wire.arrived == []
        assert node.list_files() == [path.name + ".damaged"]
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: len(ended) == 2)
        assert wire.arrived[0][2] == [chunk for chunk in node.export_chunks() if chunk]


@pytest.mark.slow
async def test_snapshot_transfer_is_aborted_when_term_changes(tmp_path: Path) -> None:
    async with leader(tmp_path, bytes_per_s=2_000_000) as (node, sender, wire, ended):
        wire.open.clear()
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: wire.under_way)
        node.replica.node._state.current_term = Term(99)
        wire.open.set()
        await until(lambda: ended)
        assert wire.arrived == []


@pytest.mark.slow
async def test_second_request_for_same_peer_restarts_snapshot_transfer(tmp_path: Path) -> None:
    async with leader(tmp_path) as (_, sender, wire, ended):
        wire.open.clear()
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: wire.under_way)
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: wire.attempts == 2 and wire.under_way == 1)
        assert ended == [], "the first one's end says nothing of the second"
        wire.open.set()
        await until(lambda: ended == [N2])
        assert len(wire.arrived) == 1


@pytest.mark.slow
async def test_concurrent_snapshot_transfers_share_rate_limit(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    async with leader(tmp_path, bytes_per_s=1_000_000) as (node, sender, _, ended):
        start_s = loop.time()
        sender.start_requested_transfers(ready_with_transfers(N2, N3))
        await until(lambda: len(ended) == 2)
        assert loop.time() - start_s > 0.7 * 2 * node.snapshots.newest_snapshot.size_bytes / 1_000_000


@pytest.mark.slow
async def test_log_is_not_compacted_past_snapshot_being_sent(tmp_path: Path) -> None:
    async with leader(tmp_path) as (node, sender, wire, ended):
        sent = node.snapshots.newest_snapshot.meta
        wire.open.clear()
        sender.start_requested_transfers(ready_with_transfers(N2))
        await until(lambda: wire.under_way)
        await node.put_keys(1, 5)
        await node.snapshots.take_snapshot()
        assert node.replica.node.log.boundary == sent
        wire.open.set()
        await until(lambda: ended)


@pytest.mark.slow
async def test_chunk_that_waits_for_rate_limit_is_preceded_by_keepalives(tmp_path: Path) -> None:
    async with leader(tmp_path, bytes_per_s=2_000) as (_, sender, wire, ended):
        sender.start_requested_transfers(ready_with_transfers(N2))
        await asyncio.sleep(300)
        assert ended
        assert wire.longest_silence_s < 2


async def interrupt_transfer(
    node: StandaloneNode, sender: SnapshotSender, wire: FakeSnapshotTransport
) -> None:
    """Break the link once n2 has two chunks, and replace the snapshot with newer ones."""
    await node.core.driver.change_members(AddLearner(N2, "b:2", promote=False), force=False, deadline=1e12)
    wire.offset = 0
    wire.failures = 1
    wire.open.clear()
    sender.start_requested_transfers(ready_with_transfers(N2))
    await until(lambda: wire.under_way)
    wire.offset = 2
    wire.is_reachable = False
    wire.open.set()
    for _ in range(3):
        await node.put_keys(1, 5)
        await node.snapshots.take_snapshot()


@pytest.mark.slow
async def test_interrupted_transfer_resumes_although_newer_snapshots_replaced_its_file(
    tmp_path: Path,
) -> None:
    async with leader(tmp_path) as (node, sender, wire, ended):
        meta = node.snapshots.newest_snapshot.meta
        chunks = [chunk for chunk in node.export_chunks() if chunk]
        await interrupt_transfer(node, sender, wire)
        assert meta not in node.files.list_metadata()
        await asyncio.sleep(RESUME_TIMEOUT_S - 5)
        wire.is_reachable = True
        await until(lambda: ended)
        ((_, offer, rest),) = wire.arrived
        assert (offer.meta, rest, node.replica.node.log.boundary) == (meta, chunks[2:], meta)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["timeout", "new term", "removal", "restart", "full disk", "log limit"])
async def test_interrupted_transfer_ends_if_it_cannot_resume(tmp_path: Path, cause: str) -> None:
    async with leader(tmp_path, max_kept_log_bytes=10_000) as (node, sender, wire, ended):
        await interrupt_transfer(node, sender, wire)
        await asyncio.sleep(5)
        assert not ended
        if cause == "timeout":
            await asyncio.sleep(RESUME_TIMEOUT_S)
        elif cause == "new term":
            node.replica.node._state.current_term = Term(99)
        elif cause == "removal":
            await node.core.driver.change_members(RemoveMember(N2), force=False, deadline=1e12)
        elif cause == "restart":
            wire.offset = 0
            wire.is_reachable = True
        elif cause == "full disk":
            node.snapshots.policy.is_disk_nearly_full = True
        elif cause == "log limit":
            for _ in range(10):
                await node.put_keys(1, 10, value_bytes=20_000)
            await node.snapshots.take_snapshot()
        await asyncio.sleep(5)
        assert (ended, wire.attempts) == ([N2], 1)
