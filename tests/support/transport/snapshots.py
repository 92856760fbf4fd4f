"""A sender and a fake receiver, for testing snapshot transfers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from raftkv.consensus.types import NodeId
from raftkv.transport.events import PeerCallbacks
from raftkv.transport.network import PeerNetwork
from raftkv.transport.snapshot_transfer import (
    IncomingSnapshot,
    SnapshotRejected,
)
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, TransferPosition
from tests.support.transport.nodes import make_identity

N1 = NodeId("n1")
N2 = NodeId("n2")


@dataclass
class FakeSnapshotReceiver:
    """The receiver on n1. It records snapshots, unless it is configured to reject, skip or hang."""

    offer_rejection: SnapshotRejected | None = None
    chunk_rejection: SnapshotRejected | None = None
    needs_snapshot: bool = True
    hangs: bool = False  # in ``finish``
    offers: list[tuple[NodeId, SnapshotOffer]] = field(default_factory=list)
    position: TransferPosition | None = None
    chunks: list[bytes] = field(default_factory=list)
    outcomes: list[str] = field(default_factory=list)

    def on_offer(
        self, sender: NodeId, offer: SnapshotOffer, position: TransferPosition
    ) -> IncomingSnapshot | None:
        self.offers.append((sender, offer))
        self.position = position
        if self.offer_rejection is not None:
            raise self.offer_rejection
        return self if self.needs_snapshot else None

    async def write_chunk(self, chunk: bytes) -> None:
        if self.chunk_rejection is not None:
            raise self.chunk_rejection
        self.chunks.append(chunk)

    async def finish(self) -> None:
        if self.hangs:
            await asyncio.Event().wait()
        self.outcomes.append("finished")

    def suspend(self) -> None:
        self.outcomes.append("suspended")

    def abort(self) -> None:
        self.outcomes.append("given up")


@asynccontextmanager
async def snapshot_peers(
    receiving: FakeSnapshotReceiver, *, cluster: str = "c1"
) -> AsyncIterator[tuple[PeerNetwork, str]]:
    """Yield n2's network and the address of n1, which passes snapshots to ``receiving``.

    n2 is never started, so there is no link between the nodes.
    """
    receiver = PeerNetwork(
        make_identity("n1"),
        PeerCallbacks(
            lambda _: None,
            lambda _: None,
            receiving.on_offer,
            get_snapshot_offset=lambda _: len(receiving.chunks),
        ),
        listen_address=("127.0.0.1", 0),
    )
    receiver.set_peers({N2: "127.0.0.1:1"})
    await receiver.start()
    host, port = receiver.listen_address
    address = f"{host}:{port}"
    sender = PeerNetwork(
        make_identity("n2", cluster=cluster),
        PeerCallbacks(lambda _: None, lambda _: None),
        listen_address=("127.0.0.1", 0),
    )
    sender.set_peers({N1: address})
    try:
        yield sender, address
    finally:
        await sender.close()
        await receiver.close()
