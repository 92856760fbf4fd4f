"""The callbacks through which ``PeerNetwork`` delivers messages and events to its node.

A *link* is a one-way connection between two nodes. It starts with a *hello*, the handshake message that
identifies a node, and then carries frames of *envelopes*: messages with their sender, receiver and term.
Large messages use a *bulk* link, and all others the *main* link.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftkv.consensus.messages import Envelope
from raftkv.consensus.types import NodeId
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, TransferPosition

BootstrapRequestHandler = Callable[[bytes], bytes | None]
"""Returns the response to a request from a node that is creating the cluster (``server/bootstrap/rules.py``).

The handler returns None if the node can't respond yet, and raises ``ValueError`` if the request is invalid.
"""


ArchiveRequestHandler = Callable[[bytes], Awaitable[bytes | None]]
"""Returns the response to a member that requests missing key history (``archive/backfill.py``).

None and ``ValueError`` mean the same as for ``BootstrapRequestHandler``.
"""


async def _default_archive_request_handler(request: bytes) -> None:
    return None


class IncomingSnapshot(Protocol):
    """Receives the chunks of one request, which must end with either ``suspend`` or ``abort``.

    ``write_chunk`` and ``finish`` may raise ``SnapshotRejected``.
    """

    async def write_chunk(self, chunk: bytes) -> None:
        """Process the next chunk. Waiting here applies backpressure to the sender."""
        ...

    async def finish(self) -> None:
        """Install the complete snapshot, and return once it is durable and in use."""
        ...

    def suspend(self) -> None:
        """Report a broken connection. The chunks are kept for a while if the sender can resume."""
        ...

    def abort(self) -> None:
        """Discard an incomplete or rejected snapshot. A finished snapshot is unaffected."""
        ...


SnapshotOfferHandler = Callable[[NodeId, SnapshotOffer, TransferPosition], IncomingSnapshot | None]
"""Accepts an offered snapshot, or returns None if it isn't needed. Raises ``SnapshotRejected``."""


@dataclass(frozen=True, slots=True)
class PeerCallbacks:
    """Callbacks that run on the event loop. They must neither block nor raise unless stated otherwise.

    - ``on_envelopes`` receives the envelopes of each frame, in order. If it raises, the link is closed and
      the error goes to the event loop's exception handler.
    - ``on_peer_lost`` is called when an established main link to or from a peer breaks, and not again until a
      new one is up. If the peer has restarted, the call precedes the new process's envelopes
      (docs/internals/design.md#follower-reads).
    - ``on_bulk_link_up`` is called for each new outgoing bulk link (``link.py``). Earlier bulk messages may
      have been lost.
    - ``on_link_change`` receives the node, the direction ("in" or "out"), and whether that main link is up.
    - ``on_other_cluster_hello`` receives each hello from another cluster that is addressed to this node's id,
      before the hello is rejected. With TLS, the sender has a verified node certificate.
    - ``is_recovered_from`` returns whether ``raftkv recover`` made this node from the cluster with that id.
    - ``on_cluster_replaced`` receives a member and its address in the membership, each time that the node
      there says that it was recovered from this node's cluster. With TLS, that node's certificate was
      verified for the address.
    - ``get_acknowledged_index`` returns the highest committed log index that a node has acknowledged to this
      process. A node whose log ends before that index is rejected.
    - ``get_snapshot_offset`` returns how many chunks this node has of the transfer with the given id.
    - ``get_last_index`` returns the last index of the local log. While this node is being repaired after
      losing its log, it returns the last index of the lost log if that is greater.
    """

    on_envelopes: Callable[[Sequence[Envelope]], None]
    on_peer_lost: Callable[[NodeId], None]
    on_snapshot_offer: SnapshotOfferHandler = lambda sender, offer, position: None
    on_bootstrap_request: BootstrapRequestHandler = lambda request: None
    on_archive_request: ArchiveRequestHandler = _default_archive_request_handler
    on_bulk_link_up: Callable[[NodeId], None] = lambda peer: None
    on_link_change: Callable[[NodeId, str, bool], None] = lambda node, direction, up: None
    on_other_cluster_hello: Callable[[Hello], None] = lambda hello: None
    is_recovered_from: Callable[[str], bool] = lambda cluster_id: False
    on_cluster_replaced: Callable[[NodeId, str], None] = lambda member, address: None
    get_acknowledged_index: Callable[[NodeId], int] = lambda node: 0
    get_snapshot_offset: Callable[[str], int] = lambda transfer_id: 0
    get_last_index: Callable[[], int] = lambda: 0
