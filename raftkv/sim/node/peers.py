"""``server.environment.PeerTransport``: the connections of one process to its peers, over the simulated network.

Two processes are connected once each has accepted the other's hello, by the real rules
(``transport/hello.py``, ``transport/peers.py``). They exchange hellos when the first frame of a connection
arrives. Messages without a connection are dropped.

A snapshot is sent in pieces, separately from the frames, and each piece is acknowledged. The receiving side
is a task on the receiver's event loop, like a real request handler. A lost piece causes no error, so both
sides have a timeout. The receiver's is longer, as if only the sender had noticed a broken connection: the
next attempt often begins while the receiver still waits for the rest of the previous one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from raftkv.consensus.messages import Envelope
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import Incarnation, InvariantViolation, NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.sim.node.host import SimHost
from raftkv.sim.world.loop import resolve_future
from raftkv.transport.events import IncomingSnapshot, PeerCallbacks
from raftkv.transport.hello import CloseCode
from raftkv.transport.link import NODE_REJECTION_CODES
from raftkv.transport.peers import LinkDirection, PeerRegistry
from raftkv.transport.snapshot_transfer import SnapshotRejected, SnapshotTransferError
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer

# The last piece has this many times the usual timeout, because the snapshot must become durable.
FINAL_TIMEOUT_FACTOR = 4
RECEIVER_TIMEOUT_FACTOR = 4
ARCHIVE_TIMEOUT_S = 1.0

SnapshotMessage = SnapshotOffer | bytes | None
"""A piece of a snapshot transfer: the offer, a chunk, or None for the end."""

ReplyCallback = Callable[..., None]
"""A callback that takes a result, or None and an error."""


class PeerServer(SimHost, Protocol):
    """A server, as the connections between the members see it."""

    # This is the number of the server's current process.
    process_number: int
    peers: SimPeerNetwork | None
    consensus: ConsensusNode | None
    is_replaced: bool
    is_foreign: bool

    @property
    def servers(self) -> Mapping[NodeId, PeerServer]: ...

    def receive_status(self, sender: NodeId, status: Mapping[str, Any]) -> None: ...


@dataclass(slots=True, eq=False)
class _SnapshotStream:
    """A snapshot transfer, known to both sides."""

    sender: PeerServer
    offer: SnapshotOffer

    # This was the number of the link's connection when the transfer began.
    connection: int
    has_progress: bool = False

    # A transfer is relayed if the sender has received a snapshot itself.
    is_relayed: bool = False

    # This was the receiver's commit index when it got the offer.
    committed_before: int = 0


async def call_peer(
    server: SimHost,
    peer: NodeId,
    arrive: Callable[[ReplyCallback], None],
    timeout_s: float,
    *,
    connection: int | None = None,
    slow_ms: float = 0.0,
) -> Any:
    """Calls ``arrive`` at ``peer``, and returns the result that it replies, or raises its error.

    Raises ``TimeoutError`` if a message is lost, or if ``connection`` has broken. The default is the current
    connection.
    """
    network = server.context.network
    there = (server.name, peer)
    back = (peer, server.name)
    number = network.links[there].connection if connection is None else connection
    future = server.loop.create_future()

    def reply(result: object, error: Exception | None = None) -> None:
        network.send_stream_chunk(
            back, number, 0.0, partial(server.loop.post_callback, resolve_future, future, result, error)
        )

    network.send_stream_chunk(there, number, slow_ms, partial(arrive, reply))
    async with asyncio.timeout(timeout_s):
        return await future


class SimPeerNetwork:
    def __init__(self, server: PeerServer, own: Hello, events: PeerCallbacks) -> None:
        self.server = server
        self._context = server.context
        self.events = events
        # The simulated network decides when a lost connection is noticed.
        register_events = replace(events, on_peer_lost=lambda peer: None)
        self.registry = PeerRegistry(own, register_events, clock_s=server.loop.time)
        self._addresses: dict[NodeId, str] = {}

        # Each accepted incoming link has the numbers of the peer's process and of the connection.
        self._links: dict[NodeId, tuple[int, int]] = {}
        self._incoming: dict[_SnapshotStream, asyncio.Queue[tuple[SnapshotMessage, ReplyCallback]]] = {}

    async def start(self) -> None:
        pass

    async def close(self) -> None:
        pass

    def get_rejections(self) -> Mapping[NodeId, tuple[CloseCode, str]]:
        return dict(self.registry.rejections)

    def has_connected(self, node: NodeId, directory: str) -> bool:
        return self.registry.has_connected(node, directory)

    def set_peers(
        self,
        peers: Mapping[NodeId, str],
        own_address: str = "",
        incarnations: Mapping[NodeId, Incarnation] | None = None,
    ) -> None:
        """Does what ``PeerNetwork.set_peers`` does."""
        self._addresses = dict(sorted(peers.items()))
        self.registry.set_peers(peers, own_address, incarnations or {}, self._disconnect)

    def _disconnect(self, node: NodeId) -> None:
        """Closes the connections with ``node``, which notices it."""
        me = self.server.name
        other = self.server.servers[node].peers
        if node in self._links or (other is not None and me in other._links):
            self._context.network.disconnect(me, node, notified=(node,))
        self._links.pop(node, None)
        self.registry.remove_peer(node)

    def send(self, envelopes: Sequence[Envelope]) -> None:
        envelopes = [each for each in envelopes if each.receiver in self.registry]
        if envelopes and not self.server.loop.is_closed():
            # No node accepts the messages of a server with a foreign disk, so they aren't checked.
            if not self.server.is_foreign:
                self._context.checks.check_sent_messages(self.server.name, envelopes)
            self._context.network.send(envelopes)

    def publish_status(self, status: Mapping[str, Any]) -> None:
        name = self.server.name
        network = self._context.network
        for peer in self._addresses:
            if peer in self.server.servers:
                receive = partial(self.server.servers[peer].receive_status, name, status)
                network.send_stream_chunk((name, peer), network.links[name, peer].connection, 0.0, receive)

    def get_peer_views(self) -> list[PeerView]:
        return self.registry.get_peer_views()

    def client_url(self, node: NodeId) -> str | None:
        return f"http://{self.server.context.client_host(node)}:2"

    def count_dropped_messages(self) -> dict[NodeId, int]:
        return {}

    def try_accept_peer(self, sender: NodeId) -> bool:
        """Whether a message from ``sender`` is accepted. Exchanges hellos if there is no connection yet."""
        other = self.server.servers[sender]
        link = other.process_number, self._context.network.links[sender, self.server.name].connection
        if self._links.get(sender) == link:
            return True
        if other.peers is None or not other.peers.connect(self):
            return False
        node = self.server.consensus
        is_member = node is not None and sender in node.membership.members

        # If this server's own disk was replaced, its log may be too old to recognize the foreign disk.
        if other.is_foreign and is_member and not self.server.is_replaced:
            raise InvariantViolation(f"identity: {self.server.name} accepts {sender} with another disk")
        self._links[sender] = link
        return True

    def connect(self, listener: SimPeerNetwork) -> bool:
        """Exchanges hellos with ``listener``, and returns whether both accept each other."""
        me = self.server.name
        other = listener.server.name
        register = self.registry
        others = listener.registry
        hello = register.build_hello(other)
        rejection = others.validate_hello(
            hello, (me,) if others.can_admit(hello) else (), others.get_known_peers()
        )
        if rejection is not None:
            if rejection.code in NODE_REJECTION_CODES:
                register.rejections[other] = rejection.code, rejection.reason
            self._context.world.trace(f"{other} rejects {me}: {rejection.reason}")
            return False
        answer = others.build_hello(me)
        if register.validate_hello(answer, (other,), register.get_known_peers()) is not None:
            return False
        others.on_link_up(LinkDirection.IN, hello)
        register.on_link_up(LinkDirection.OUT, answer)
        return True

    def on_connection_lost(self, peer: NodeId) -> None:
        """Handles a broken connection with ``peer``. There may already be a new connection."""
        me = self.server.name
        links = self._context.network.links
        other = self.server.servers[peer].peers
        if self._links.get(peer, (0, -1))[1] != links[peer, me].connection:
            self._links.pop(peer, None)
            self.registry.on_link_down(peer, LinkDirection.IN, "lost")
        if other is None or other._links.get(me) != (self.server.process_number, links[me, peer].connection):
            self.registry.on_link_down(peer, LinkDirection.OUT, "lost")
        self.events.on_peer_lost(peer)

    async def query_archive(self, peer: NodeId, question: bytes) -> bytes:
        if not any(view.node == peer and view.connected for view in self.get_peer_views()):
            raise OSError("it isn't connected")
        other = self.server.servers[peer]

        def arrive(reply: ReplyCallback) -> None:
            if other.peers is not None:
                other.loop.spawn(partial(other.peers.handle_archive_query, question, reply))

        answer: bytes = await call_peer(self.server, peer, arrive, ARCHIVE_TIMEOUT_S)
        self._context.world.probes["archive asked by a peer"] += 1
        return answer

    async def handle_archive_query(self, question: bytes, reply: ReplyCallback) -> None:
        try:
            answer = await self.events.on_archive_request(question)
        except Exception as error:
            self._context.world.fail(error)
        else:
            reply(answer, OSError("it can't answer now") if answer is None else None)

    async def send_snapshot(
        self, peer: NodeId, offer: SnapshotOffer, chunks: AsyncIterator[Sequence[bytes]]
    ) -> str:
        """Sends a snapshot, and returns the peer's answer.

        Raises ``SnapshotTransferError``, and whatever ``chunks`` raises.
        """
        server = self.server
        if peer not in self.server.servers:
            raise SnapshotTransferError(f"{peer} can't be found")
        connection = self._context.network.links[server.name, peer].connection
        stream = _SnapshotStream(server, offer, connection, is_relayed=server.durable.has_installed_snapshot)
        meta = offer.meta
        self._context.world.trace(f"{server.name}@{offer.term} → {peer} snapshot {meta.index}@{meta.term}")
        if answer := await self._send_snapshot_message(peer, stream, offer):
            return answer
        async for group in chunks:
            for chunk in group:
                await self._send_snapshot_message(peer, stream, chunk)
        return await self._send_snapshot_message(peer, stream, None)

    async def _send_snapshot_message(
        self, peer: NodeId, stream: _SnapshotStream, piece: SnapshotMessage
    ) -> str:
        """Sends one piece, and returns the reply, which is empty if the transfer should continue.

        Raises ``SnapshotTransferError`` for a refusal, or if no reply arrives.
        """
        plan = self._context.plan.snapshots
        receiver = self.server.servers[peer]
        slow_ms = self._context.world.random.expovariate(1 / plan.stream_ms)

        def arrive(reply: ReplyCallback) -> None:
            if receiver.peers is not None:
                receiver.loop.post_callback(receiver.peers.receive_snapshot_message, stream, piece, reply)

        self._context.on_snapshot_step(self.server.name, True)
        timeout_s = (FINAL_TIMEOUT_FACTOR if piece is None else 1) * plan.timeout_ms / 1000
        try:
            text: str = await call_peer(
                self.server, peer, arrive, timeout_s, connection=stream.connection, slow_ms=slow_ms
            )
        except TimeoutError:
            if stream.has_progress:
                self._context.world.probes["stream cut in the middle"] += 1
            raise SnapshotTransferError(f"{peer} took nothing in time") from None
        stream.has_progress = True
        return text

    def receive_snapshot_message(
        self, stream: _SnapshotStream, piece: SnapshotMessage, reply: ReplyCallback
    ) -> None:
        if isinstance(piece, SnapshotOffer) and self.try_accept_peer(stream.sender.name):
            self._incoming[stream] = asyncio.Queue()
            self.server.loop.create_task(self._receive_snapshot(stream))
        if stream in self._incoming:
            self._incoming[stream].put_nowait((piece, reply))
        else:
            self._reject_snapshot(reply, "it was given up")

    def _reject_snapshot(self, reply: ReplyCallback, reason: str) -> None:
        reply(None, SnapshotTransferError(f"{self.server.name} refuses it: {reason}"))

    async def _receive_snapshot(self, stream: _SnapshotStream) -> None:
        incoming: IncomingSnapshot | None = None
        queue = self._incoming[stream]
        timeout_s = RECEIVER_TIMEOUT_FACTOR * self._context.plan.snapshots.timeout_ms / 1000
        self._context.world.probes["snapshot offered during another"] += len(self._incoming) > 1
        with suppress(TimeoutError):
            try:
                while True:
                    async with asyncio.timeout(timeout_s):
                        piece, reply = await queue.get()
                    try:
                        if isinstance(piece, SnapshotOffer):
                            if self.server.consensus is not None:
                                stream.committed_before = self.server.consensus.commit_index
                            incoming = self.events.on_snapshot_offer(stream.sender.name, piece)
                        else:
                            assert incoming is not None
                            await (incoming.finish() if piece is None else incoming.write_chunk(piece))
                    except SnapshotRejected as refused:
                        self._count_transfer_result(stream, incoming, is_refused=True)
                        self._reject_snapshot(reply, str(refused))
                        return
                    if incoming is None or piece is None:
                        self._count_transfer_result(stream, incoming, is_refused=False)
                        reply("taken" if incoming else "not needed")
                        return
                    reply("")
                    self._context.on_snapshot_step(self.server.name, True)
            finally:
                del self._incoming[stream]
                if incoming is not None:
                    incoming.abort()

    def _count_transfer_result(
        self, stream: _SnapshotStream, incoming: IncomingSnapshot | None, *, is_refused: bool
    ) -> None:
        node = self.server.consensus
        probes = self._context.world.probes
        if is_refused:
            is_stale = node is not None and stream.offer.term < node.current_term
            probes["stale-term stream refused"] += is_stale
        elif incoming is None:
            was_committed = stream.offer.meta.index <= stream.committed_before
            probes["snapshot not needed" if was_committed else "snapshot matched the log"] += 1
        else:
            probes["installed snapshot sent on"] += stream.is_relayed
