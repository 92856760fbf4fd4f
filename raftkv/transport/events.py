"""The callbacks by which ``PeerNetwork`` talks to the node that owns it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftkv.consensus.messages import Envelope
from raftkv.consensus.types import NodeId
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer

BootstrapRequestHandler = Callable[[bytes], bytes | None]
"""Answers a request from an initial member (``server/bootstrap/rules.py``).

It returns None if it can't answer yet, and raises ``ValueError`` if the request is invalid.
"""


ArchiveRequestHandler = Callable[[bytes], Awaitable[bytes | None]]
"""Like ``BootstrapRequestHandler``, for a member that lacks history (``archive/backfill.py``)."""


async def _ignore_request(question: bytes) -> None:
    return None


class IncomingSnapshot(Protocol):
    """A snapshot that is being received. Both async methods raise ``SnapshotRejected``."""

    async def write_chunk(self, chunk: bytes) -> None:
        """Process the next chunk. May wait, which slows down the sender."""
        ...

    async def finish(self) -> None:
        """Installs the complete snapshot, and returns when it is durable and in use."""
        ...

    def abort(self) -> None:
        """Discards a snapshot that is incomplete or was rejected. Does nothing after ``finish``."""
        ...


SnapshotOfferHandler = Callable[[NodeId, SnapshotOffer], IncomingSnapshot | None]
"""Accepts an offered snapshot, or returns None if it isn't needed. Raises ``SnapshotRejected``."""


@dataclass(frozen=True, slots=True)
class PeerCallbacks:
    """Callbacks that run on the event loop. They must neither block nor raise unless stated otherwise.

    - ``on_envelopes`` gets the envelopes of each frame, in order. If it raises, the link is closed and the
      error goes to the event loop's exception handler.
    - ``on_peer_lost`` is called once when an established link to or from a peer breaks, until one is up
      again. If the peer has restarted, the call precedes the new process's envelopes (decision 139).
    - ``on_bulk_link_up`` is called for each new connection for large messages. Earlier messages may be lost.
    - ``on_link_change`` gets (node, "in" or "out", whether the link is up).
    - ``on_foreign_hello`` gets each hello of another cluster that is addressed to this node's id, before it
      is rejected. With TLS, its sender has a verified node certificate.
    - ``acknowledged_index`` returns the highest committed log index that a node has acknowledged to this process. A
      node whose log ends earlier is rejected.
    - ``last_index`` returns the last index of this node's log, or of the lost log during a repair.
    """

    on_envelopes: Callable[[Sequence[Envelope]], None]
    on_peer_lost: Callable[[NodeId], None]
    on_snapshot_offer: SnapshotOfferHandler = lambda sender, offer: None
    on_bootstrap_request: BootstrapRequestHandler = lambda question: None
    on_archive_request: ArchiveRequestHandler = _ignore_request
    on_bulk_link_up: Callable[[NodeId], None] = lambda peer: None
    on_link_change: Callable[[NodeId, str, bool], None] = lambda node, direction, up: None
    on_foreign_hello: Callable[[Hello], None] = lambda hello: None
    acknowledged_index: Callable[[NodeId], int] = lambda node: 0
    last_index: Callable[[], int] = lambda: 0
