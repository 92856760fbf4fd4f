"""The I/O interfaces that are needed to run a replica: ``Storage`` and ``Transport``.

The server implements them with a real disk and network. The tests and the simulator use fakes.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from raftkv.consensus.messages import Envelope
from raftkv.consensus.types import NodeId, StorageWrite
from raftkv.protocol.diagnosis import RejectedData


class Storage(Protocol):
    """A write queue for the node's durable state. Writes complete in order. See ``WalWriterThread``."""

    def write(self, write: StorageWrite, on_durable: Callable[[], None]) -> None:
        """Queue ``write`` without blocking.

        ``on_durable`` runs on the caller's thread once this write and all earlier writes are durable. A
        storage failure is fatal: it is reported once, and no further callbacks run.
        """
        ...


class Transport(Protocol):
    """Best-effort message delivery to peers. Raft's retries make loss safe. See ``PeerNetwork``."""

    def send(self, envelopes: Sequence[Envelope]) -> None:
        """Queue each envelope (an addressed message) for its receiver without blocking.

        Envelopes are dropped if the queue is full or the connection is down. Those marked ``bulk`` use a
        separate connection for large messages, and order is preserved only within each connection.
        Heartbeats, their replies and lease grants may also arrive a second time, earlier or later.
        """
        ...


@dataclass(frozen=True, slots=True)
class PeerView:
    """This node's view of a peer. ``status`` is the peer's latest status report."""

    node: NodeId

    # The host:port for node-to-node traffic.
    address: str

    # Whether both the inbound and outbound connections are up.
    connected: bool

    # The peer's advertised URL; None until the peer has connected.
    client_url: str | None

    status: Mapping[str, Any] | None
    status_age_ms: float | None

    # The reason if either side rejected the connection; otherwise empty.
    rejection_reason: str = ""

    # Set while this node keeps rejecting the data directory of a process with the peer's id.
    rejected_data: RejectedData | None = None

    # Whether a connection was refused, or a handshake rejected, since the peer's last link came up.
    is_connection_refused: bool = False
