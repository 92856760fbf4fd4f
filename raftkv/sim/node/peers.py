"""The connections of one process to its peers, over the simulated network.

A *link* is one direction between two servers. Its successive connections are numbered, so a changed number
means that the earlier connection has broken.

Two processes are connected once each has accepted the other's ``Hello`` (the handshake message), using the
real validation code (``transport/hello.py``, ``transport/peers.py``). The handshake happens when the first
frame of a connection arrives. Messages without a connection are dropped.

A snapshot is sent separately from the frames, as a sequence of individually acknowledged messages. The
receiving side is a task on the receiver's event loop, like a real request handler. A lost message causes no
error, so both sides have a timeout. The receiver's timeout is longer, as if only the sender had noticed a
broken connection. As a result, the next attempt often starts while the receiver is still waiting for the rest
of the previous one.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple, Protocol

from raftkv.consensus.messages import Envelope
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.types import Incarnation, InvariantViolation, NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server.host.worker import resolve_future
from raftkv.sim.node.host import SimServerProtocol
from raftkv.state_machine.commands.feature_levels import OLDEST_LEVEL
from raftkv.transport.events import IncomingSnapshot, PeerCallbacks
from raftkv.transport.hello import CloseCode
from raftkv.transport.peers import LinkDirection, PeerRegistry
from raftkv.transport.snapshot_transfer import SnapshotRejected, SnapshotTransferError
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, TransferPosition, TransferStatus

# Timeout multiplier for the last message of a transfer, which waits for the snapshot to become durable.
LAST_MESSAGE_TIMEOUT_FACTOR = 4
# The receiver's timeout, as a multiple of the sender's.
RECEIVER_TIMEOUT_FACTOR = 4
ARCHIVE_TIMEOUT_S = 1.0

# The receiver's responses to a snapshot message. The last two end the transfer.
_CONTINUE_TRANSFER = ""
_SNAPSHOT_INSTALLED = "taken"
_SNAPSHOT_NOT_NEEDED = "not needed"

SnapshotMessage = SnapshotOffer | bytes | None
"""One message of a snapshot transfer: the offer, a chunk, or None to mark the end."""

ReplyCallback = Callable[..., None]
"""Sends the response to a ``call_peer``. Called as ``reply(result)`` or ``reply(None, error)``."""


class PeerTransportServerProtocol(SimServerProtocol, Protocol):
    """The subset of ``SimServer`` that ``SimPeerTransport`` uses."""

    # The number of processes that the server has started, which identifies its current process.
    process_number: int
    refuses_connections: bool
    peer_transport: SimPeerTransport | None
    consensus: ConsensusNode | None
    # Whether the server's disk was replaced with an empty disk or an older copy.
    has_replaced_disk: bool
    # Whether all members can detect the replacement, and must therefore reject the server.
    has_detectably_replaced_disk: bool

    @property
    def servers(self) -> Mapping[NodeId, PeerTransportServerProtocol]: ...

    def receive_status(self, sender: NodeId, status: Mapping[str, Any]) -> None: ...


class _ConnectionId(NamedTuple):
    """Identifies a connection on a link. It changes when the sender restarts or the connection breaks."""

    sender_process_number: int
    connection_number: int


@dataclass(slots=True, eq=False)
class _SnapshotTransferState:
    """The state of one snapshot transfer, shared by the sender and the receiver."""

    sender: PeerTransportServerProtocol
    offer: SnapshotOffer
    position: TransferPosition

    # The link's connection number when the transfer started.
    connection_number: int
    has_acknowledged_message: bool = False

    # Whether the sender has itself installed a snapshot from another node.
    is_relayed: bool = False

    # The receiver's commit index when the offer arrived.
    receiver_commit_index: int = 0

    # Where the receiver writes the chunks. None unless it has accepted the offer.
    incoming_snapshot: IncomingSnapshot | None = None


async def call_peer(
    server: SimServerProtocol,
    peer: NodeId,
    on_arrival: Callable[[ReplyCallback], None],
    timeout_s: float,
    *,
    connection_number: int | None = None,
    extra_delay_ms: float = 0.0,
) -> Any:
    """Simulate a remote call to ``peer``, and return its result or raise its error.

    The request takes ``extra_delay_ms`` longer than usual. When it reaches ``peer``, ``on_arrival`` is called
    with a callback that sends the response.

    Raises ``TimeoutError`` if a message is lost, or if the connection ``connection_number`` has broken. The
    default is the link's current connection.
    """
    network = server.context.network
    request_link = (server.name, peer)
    response_link = (peer, server.name)
    if connection_number is None:
        connection_number = network.links[request_link].connection_number
    future = server.loop.create_future()

    def reply(result: object, error: Exception | None = None) -> None:
        network.send_stream_chunk(
            response_link,
            connection_number,
            extra_delay_ms=0.0,
            on_arrival=partial(server.loop.post_external_callback, resolve_future, future, result, error),
        )

    network.send_stream_chunk(request_link, connection_number, extra_delay_ms, partial(on_arrival, reply))
    async with asyncio.timeout(timeout_s):
        return await future


class SimPeerTransport:
    """One process's connections to its peers. Implements ``server.environment.PeerTransport``."""

    def __init__(
        self, server: PeerTransportServerProtocol, local_hello: Hello, callbacks: PeerCallbacks
    ) -> None:
        self.server = server
        self._context = server.context
        self.callbacks = callbacks
        # The simulated network, not the registry, decides when the node notices a lost connection.
        registry_callbacks = replace(callbacks, on_peer_lost=lambda peer: None)
        self.registry = PeerRegistry(local_hello, registry_callbacks, clock_s=server.loop.time)
        self._addresses: dict[NodeId, str] = {}

        # The incoming connection that last passed the handshake, by sender.
        self._accepted_connections: dict[NodeId, _ConnectionId] = {}
        # The unprocessed messages of each snapshot that is being received.
        self._incoming_snapshots: dict[
            _SnapshotTransferState, asyncio.Queue[tuple[SnapshotMessage, ReplyCallback]]
        ] = {}

    async def start(self) -> None:
        self._dial_stopped_peers()

    async def close(self) -> None:
        """Do nothing: there are no sockets to close."""

    def get_rejections(self) -> Mapping[NodeId, tuple[CloseCode, str]]:
        return dict(self.registry.rejections_by_peers)

    def forget_rejections(self) -> None:
        self.registry.forget_rejections()

    def has_link_to_member(self, node: NodeId) -> bool:
        return self.registry.has_link_to_member(node)

    def last_connected_with_directory_id(self, node: NodeId, directory: str) -> bool:
        return self.registry.last_connected_with_directory_id(node, directory)

    def set_peers(
        self,
        peers: Mapping[NodeId, str],
        incarnations: Mapping[NodeId, Incarnation] | None = None,
    ) -> None:
        """Update the set of peers, like ``PeerNetwork.set_peers``."""
        self._addresses = dict(sorted(peers.items()))
        self.registry.set_peers(peers, incarnations or {}, self._disconnect)

    def _disconnect(self, node: NodeId) -> None:
        """Close the connections to and from ``node``, and notify that node."""
        local_name = self.server.name
        remote_transport = self.server.servers[node].peer_transport
        if node in self._accepted_connections or (
            remote_transport is not None and local_name in remote_transport._accepted_connections
        ):
            self._context.network.disconnect(local_name, node, notified=(node,))
        self._accepted_connections.pop(node, None)
        self.registry.remove_peer(node)

    def send(self, envelopes: Sequence[Envelope]) -> None:
        envelopes = [envelope for envelope in envelopes if envelope.receiver in self.registry]
        if envelopes and not self.server.loop.is_closed():
            # No node accepts messages from a server with a detectably replaced disk, so they aren't checked.
            if not self.server.has_detectably_replaced_disk:
                self._context.safety_checker.check_sent_messages(self.server.name, envelopes)
            self._context.network.send(envelopes)

    def publish_status(self, status: Mapping[str, Any]) -> None:
        name = self.server.name
        network = self._context.network
        if self._context.world.now_ms < self._context.plan.upgraded_at_ms:
            status = {**status, "supported_level": OLDEST_LEVEL}
        for peer in self._addresses:
            if peer in self.server.servers:
                receive = partial(self.server.servers[peer].receive_status, name, status)
                connection_number = network.links[name, peer].connection_number
                network.send_stream_chunk(
                    (name, peer), connection_number, extra_delay_ms=0.0, on_arrival=receive
                )
        self._dial_stopped_peers()

    def _dial_stopped_peers(self) -> None:
        """Learn which hosts refuse connections. Other connections are only made when a message is sent."""
        network = self._context.network
        for peer in self._addresses:
            if peer in self.server.servers and self.server.servers[peer].refuses_connections:
                link = (peer, self.server.name)
                if not network.links[self.server.name, peer].cut_count:
                    on_refusal = partial(self.server.loop.post_external_callback, self._on_refusal, peer)
                    network.send_stream_chunk(link, network.links[link].connection_number, 0.0, on_refusal)

    def _on_refusal(self, peer: NodeId) -> None:
        if self.server.servers[peer].refuses_connections:
            self._context.world.probes["connection refused"] += 1
            self.registry.on_connection_refused(peer)

    def get_peer_views(self) -> list[PeerView]:
        return self.registry.get_peer_views()

    def client_url(self, node: NodeId) -> str | None:
        # Every simulated node serves clients on port 2.
        return f"http://{self.server.context.client_host(node)}:2"

    def count_dropped_messages(self) -> dict[NodeId, int]:
        return {}

    def try_accept_peer(self, sender: NodeId) -> bool:
        """Return whether to accept a message from ``sender``. Perform the handshake on a new connection."""
        remote = self.server.servers[sender]
        link = self._context.network.links[sender, self.server.name]
        connection_id = _ConnectionId(remote.process_number, link.connection_number)
        if self._accepted_connections.get(sender) == connection_id:
            return True
        if remote.peer_transport is None or not remote.peer_transport.try_handshake(self):
            return False

        # Check that a member which has lost its data is never accepted as if nothing had happened.
        if remote.has_detectably_replaced_disk and self._must_detect_data_loss(sender):
            raise InvariantViolation(f"identity: {self.server.name} accepts {sender} with another disk")
        self._accepted_connections[sender] = connection_id
        return True

    def _must_detect_data_loss(self, peer: NodeId) -> bool:
        """Return whether this node must reject ``peer`` if all members can detect that it has lost data."""
        node = self.server.consensus
        # If this server's own disk was replaced too, its log may be too old to detect the loss.
        if node is None or self.server.has_replaced_disk or peer not in node.membership.members:
            return False
        # Corruption may have cost it the entry that registers the peer. It can't lead until that is back.
        if node.is_repairing_log:
            return False
        # A non-voter needn't, unless its log registers its own data directory
        # (docs/internals/design.md#member-identity-and-fencing).
        registered = node.membership.get_incarnation(node.node_id)
        is_registered = (
            registered is not None and registered.directory_id == self.registry.local_hello.directory_id
        )
        return is_registered or node.node_id in node.membership.all_voters

    def try_handshake(self, listener: SimPeerTransport) -> bool:
        """Dial ``listener`` from this node, and return whether both sides accept each other's ``Hello``."""
        dialer_name = self.server.name
        listener_name = listener.server.name
        dialer_registry = self.registry
        listener_registry = listener.registry

        # The listener validates this node.
        dialer_hello = dialer_registry.build_hello(listener_name)
        allowed_nodes = (dialer_name,) if listener_registry.can_admit_peer(dialer_hello) else ()
        rejection = listener_registry.validate_hello(
            dialer_hello, allowed_nodes, listener_registry.snapshot_known_peer_states()
        )
        if rejection is not None:
            dialer_registry.on_link_rejected(listener_name, rejection, by_peer=True)
            self._context.world.trace(f"{listener_name} rejects {dialer_name}: {rejection.reason}")
            return False

        # This node validates the listener.
        listener_hello = listener_registry.build_hello(dialer_name)
        allowed_nodes = (listener_name,)
        rejection = dialer_registry.validate_hello(
            listener_hello, allowed_nodes, dialer_registry.snapshot_known_peer_states()
        )
        if rejection is not None:
            return False
        listener_registry.on_link_up(LinkDirection.IN, dialer_hello)
        dialer_registry.on_link_up(LinkDirection.OUT, listener_hello)
        # A simulated bulk link has no handshake of its own. Report it only for peers that have restarted.
        if listener.server.process_number > 1:
            self.server.loop.post_external_callback(self.callbacks.on_bulk_link_up, listener_name)
        return True

    def on_connection_lost(self, peer: NodeId) -> None:
        """Handle a broken connection to ``peer``, which may already have been replaced by a new one."""
        local_name = self.server.name
        links = self._context.network.links
        incoming_id = self._accepted_connections.get(peer)
        is_incoming_up = (
            incoming_id is not None
            and incoming_id.connection_number == links[peer, local_name].connection_number
        )
        if not is_incoming_up:
            self._accepted_connections.pop(peer, None)
            self.registry.on_link_down(peer, LinkDirection.IN, "lost")

        remote = self.server.servers[peer].peer_transport
        outgoing_id = _ConnectionId(self.server.process_number, links[local_name, peer].connection_number)
        is_outgoing_up = remote is not None and remote._accepted_connections.get(local_name) == outgoing_id
        if not is_outgoing_up:
            self.registry.on_link_down(peer, LinkDirection.OUT, "lost")
        self.callbacks.on_peer_lost(peer)

    async def query_archive(self, peer: NodeId, request: bytes) -> bytes:
        """Send a query to the peer's on-disk history of keys, and return the response."""
        if not any(view.node == peer and view.connected for view in self.get_peer_views()):
            raise OSError("it isn't connected")
        remote = self.server.servers[peer]

        def on_arrival(reply: ReplyCallback) -> None:
            if remote.peer_transport is not None:
                remote.loop.spawn(partial(remote.peer_transport.handle_archive_query, request, reply))

        response: bytes = await call_peer(self.server, peer, on_arrival, ARCHIVE_TIMEOUT_S)
        self._record_coverage("archive asked by a peer")
        return response

    async def handle_archive_query(self, request: bytes, reply: ReplyCallback) -> None:
        try:
            response = await self.callbacks.on_archive_request(request)
        except Exception as error:
            self._context.world.fail(error)
        else:
            if response is None:
                reply(None, OSError("it can't answer now"))
            else:
                reply(response)

    async def query_snapshot_transfer(self, peer: NodeId, transfer_id: str) -> TransferStatus:
        """Ask the peer for its offset. Raises ``SnapshotTransferError``."""
        if peer not in self.server.servers:
            raise SnapshotTransferError(f"{peer} can't be found")
        remote = self.server.servers[peer]

        def on_arrival(reply: ReplyCallback) -> None:
            if remote.peer_transport is not None:
                get_offset = remote.peer_transport.callbacks.get_snapshot_offset
                remote.loop.post_external_callback(lambda: reply(get_offset(transfer_id)))

        try:
            offset = await call_peer(
                self.server, peer, on_arrival, self._context.plan.snapshots.timeout_ms / 1000
            )
        except TimeoutError:
            raise SnapshotTransferError(f"{peer} doesn't respond") from None
        return TransferStatus(TransferPosition(transfer_id, offset))

    async def send_snapshot(
        self,
        peer: NodeId,
        offer: SnapshotOffer,
        chunks: AsyncIterator[Sequence[bytes]],
        status: TransferStatus,
    ) -> str:
        """Send a snapshot, and return ``_SNAPSHOT_INSTALLED`` or ``_SNAPSHOT_NOT_NEEDED``.

        Raises ``SnapshotTransferError``, and whatever ``chunks`` raises.
        """
        server = self.server
        connection_number = self._context.network.links[server.name, peer].connection_number
        transfer = _SnapshotTransferState(
            server,
            offer,
            status.position,
            connection_number,
            is_relayed=server.expected_disk.has_installed_snapshot,
        )
        meta = offer.meta
        self._context.world.trace(f"{server.name}@{offer.term} → {peer} snapshot {meta.index}@{meta.term}")
        response = await self._send_snapshot_message(peer, transfer, offer)
        if response != _CONTINUE_TRANSFER:
            return response
        async for chunk_group in chunks:
            for chunk in chunk_group:
                await self._send_snapshot_message(peer, transfer, chunk)
        return await self._send_snapshot_message(peer, transfer, message=None)  # marks the end

    async def _send_snapshot_message(
        self, peer: NodeId, transfer: _SnapshotTransferState, message: SnapshotMessage
    ) -> str:
        """Send one message, and return ``_CONTINUE_TRANSFER`` or the peer's final response.

        Raises ``SnapshotTransferError`` if the peer rejects the message or doesn't respond.
        """
        plan = self._context.plan.snapshots
        receiver = self.server.servers[peer]
        delay_ms = self._context.world.random.expovariate(1 / plan.chunk_delay_ms)

        def on_arrival(reply: ReplyCallback) -> None:
            if receiver.peer_transport is not None:
                receiver.loop.post_external_callback(
                    receiver.peer_transport.receive_snapshot_message, transfer, message, reply
                )

        self._maybe_inject_transfer_fault()
        is_last_message = message is None
        timeout_factor = LAST_MESSAGE_TIMEOUT_FACTOR if is_last_message else 1
        timeout_s = timeout_factor * plan.timeout_ms / 1000
        try:
            response: str = await call_peer(
                self.server,
                peer,
                on_arrival,
                timeout_s,
                connection_number=transfer.connection_number,
                extra_delay_ms=delay_ms,
            )
        except TimeoutError:
            if transfer.has_acknowledged_message:
                self._record_coverage("stream cut in the middle")
            raise SnapshotTransferError(f"{peer} took nothing in time") from None
        transfer.has_acknowledged_message = True
        return response

    def _maybe_inject_transfer_fault(self) -> None:
        """Give the fault injector a chance to disrupt this server during a snapshot transfer."""
        is_transfer = True
        self._context.on_snapshot_step(self.server.name, is_transfer)

    def receive_snapshot_message(
        self, transfer: _SnapshotTransferState, message: SnapshotMessage, reply: ReplyCallback
    ) -> None:
        """Pass a message to the task that receives ``transfer``. An offer from an accepted peer starts it."""
        if isinstance(message, SnapshotOffer) and self.try_accept_peer(transfer.sender.name):
            self._incoming_snapshots[transfer] = asyncio.Queue()
            self.server.loop.create_task(self._receive_snapshot(transfer))
        if transfer in self._incoming_snapshots:
            self._incoming_snapshots[transfer].put_nowait((message, reply))
        else:
            self._reject_snapshot(reply, "it was given up")

    def _reject_snapshot(self, reply: ReplyCallback, reason: str) -> None:
        reply(None, SnapshotTransferError(f"{self.server.name} refuses it: {reason}"))

    async def _receive_snapshot(self, transfer: _SnapshotTransferState) -> None:
        """Process the messages of one transfer until it completes, is rejected or times out."""
        queue = self._incoming_snapshots[transfer]
        timeout_s = RECEIVER_TIMEOUT_FACTOR * self._context.plan.snapshots.timeout_ms / 1000
        if len(self._incoming_snapshots) > 1:
            self._record_coverage("snapshot offered during another")
        is_interrupted = False
        try:
            expects_more = True
            while expects_more:
                async with asyncio.timeout(timeout_s):
                    message, reply = await queue.get()
                expects_more = await self._handle_snapshot_message(transfer, message, reply)
        except TimeoutError:
            is_interrupted = True
        except Exception as error:
            # Nothing awaits this task, so a violated invariant would go unnoticed.
            self._context.world.fail(error)
        finally:
            del self._incoming_snapshots[transfer]
            if transfer.incoming_snapshot is not None and is_interrupted:
                transfer.incoming_snapshot.suspend()
            elif transfer.incoming_snapshot is not None:
                transfer.incoming_snapshot.abort()

    async def _handle_snapshot_message(
        self, transfer: _SnapshotTransferState, message: SnapshotMessage, reply: ReplyCallback
    ) -> bool:
        """Process one message and reply to it. Return whether the transfer continues."""
        try:
            if isinstance(message, SnapshotOffer):
                transfer.incoming_snapshot = self._handle_snapshot_offer(transfer)
            else:
                assert transfer.incoming_snapshot is not None
                await _write_chunk_or_finish(transfer.incoming_snapshot, message)
        except SnapshotRejected as error:
            node = self.server.consensus
            if node is not None and transfer.offer.term < node.current_term:
                self._record_coverage("stale-term stream refused")
            self._reject_snapshot(reply, str(error))
            return False

        is_offer_declined = transfer.incoming_snapshot is None
        if is_offer_declined:
            was_committed = transfer.offer.meta.index <= transfer.receiver_commit_index
            self._record_coverage("snapshot not needed" if was_committed else "snapshot matched the log")
            reply(_SNAPSHOT_NOT_NEEDED)
            return False

        is_last_message = message is None
        if is_last_message:
            if transfer.is_relayed:
                self._record_coverage("installed snapshot sent on")
            reply(_SNAPSHOT_INSTALLED)
            return False

        reply(_CONTINUE_TRANSFER)
        self._maybe_inject_transfer_fault()
        return True

    def _handle_snapshot_offer(self, transfer: _SnapshotTransferState) -> IncomingSnapshot | None:
        """Pass the transfer's offer to the node. Return None if the node doesn't need the snapshot."""
        if self.server.consensus is not None:
            transfer.receiver_commit_index = self.server.consensus.commit_index
        return self.callbacks.on_snapshot_offer(transfer.sender.name, transfer.offer, transfer.position)

    def _record_coverage(self, situation: str) -> None:
        """Record that the simulation has reached ``situation`` (see ``sim/probes.py``)."""
        self._context.world.probes[situation] += 1


async def _write_chunk_or_finish(incoming: IncomingSnapshot, message: bytes | None) -> None:
    """Write a chunk, or finish the snapshot if ``message`` marks the end."""
    if message is None:
        await incoming.finish()
    else:
        await incoming.write_chunk(message)
