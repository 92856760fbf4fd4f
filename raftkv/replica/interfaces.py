"""The interfaces that the replica's driver uses: ``Storage`` and ``Transport``.

The server implements them with a disk and network connections; the tests and the simulator have their own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from raftkv.consensus.messages import Envelope
from raftkv.consensus.types import NodeId, StorageWrite


class Storage(Protocol):
    """The node's durable state behind a queue. Writes complete in order."""

    def write(self, write: StorageWrite, on_durable: Callable[[], None]) -> None:
        """Queue ``write``. Calls ``on_durable`` on the caller's thread when it and all earlier writes are durable.

        Never blocks. A failure is reported once and is fatal: no ``on_durable`` is called after it.
        """
        ...


class Transport(Protocol):
    """The connections to peers. Messages may be lost, as Raft resends what matters."""

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """Queue each envelope for its receiver. Never blocks: envelopes are dropped if the queue is full or
        the connection is broken. The order is kept, separately for ``bulk`` and other envelopes.
        """
        ...


@dataclass(frozen=True, slots=True)
class PeerView:
    """What this node knows about a peer. ``status`` is the peer's last status report."""

    node: NodeId

    # The host:port of the peer's port for other nodes.
    address: str

    # Whether the connections in both directions are up.
    connected: bool

    # The URL that the peer advertises. It is None until the peer has connected.
    client_url: str | None

    status: Mapping[str, Any] | None
    status_age_ms: float | None

    # Why this node and the peer can't connect, if either rejects the other.
    rejection_reason: str = ""
