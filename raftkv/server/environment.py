"""The interfaces between a node and the outside world, and the context that its components share.

``NodeEnvironment`` provides the clock, random numbers, the disk, peer connections, worker threads and the
client front end. ``os_environment.py`` is the real implementation. The simulator runs the same node code in a
virtual environment.
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Protocol

from raftkv.archive.file import ArchiveFile
from raftkv.base.metrics import NodeMetrics
from raftkv.config import Config
from raftkv.consensus.types import Incarnation, Index, NodeId
from raftkv.database import NodeDatabase
from raftkv.database.sharding.locator import GroupTransport
from raftkv.replica.interfaces import PeerView, Storage, Transport
from raftkv.replica.replica import Replica
from raftkv.server.driver import Driver
from raftkv.server.host.secrets import NodeSecrets
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.disk import WalWriterStatistics
from raftkv.storage.files import FileLock
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.wal import Wal
from raftkv.transport.events import PeerCallbacks
from raftkv.transport.hello import CloseCode
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer, TransferStatus


class LogWriter(Storage, Protocol):
    """The writer of the write-ahead log. Implemented by ``storage.disk.WalWriterThread``."""

    def compact_through(self, index: Index, on_done: Callable[[], None]) -> None:
        """Queue the removal of the segments that end at or before ``index``.

        Snapshots must cover the entries through ``index``, which can no longer be overwritten afterwards.
        """
        ...

    def force_discard_through(self, index: Index) -> None:
        """Free space on a full disk: remove the segments up to ``index``, although no snapshot covers them.

        No more entries are written until ``limit_appended_bytes`` is called.
        """
        ...

    def limit_appended_bytes(self, max_bytes: float) -> None:
        """Delay writes that would raise ``WalWriterStatistics.appended_bytes`` above ``max_bytes``."""
        ...

    def statistics(self) -> WalWriterStatistics: ...

    def close(self) -> None:
        """Close the log. This blocks, so call it in an executor."""
        ...


class PeerTransport(Transport, Protocol):
    """The connections to peers. Implemented by ``transport.network.PeerNetwork``."""

    async def start(self) -> None: ...

    async def close(self) -> None: ...

    def set_peers(
        self,
        peers: Mapping[NodeId, str],
        incarnations: Mapping[NodeId, Incarnation] | None = None,
    ) -> None:
        """Set the address of each peer, and connect to the new peers.

        ``incarnations`` identifies each member's latest registered start, so that old copies of a member can
        be rejected.
        """
        ...

    def get_rejections(self) -> Mapping[NodeId, tuple[CloseCode, str]]:
        """Return the close code and reason of each node that rejects this node's cluster id or data."""
        ...

    def forget_rejections(self) -> None:
        """Forget who has rejected this node so far."""
        ...

    def last_connected_with_directory_id(self, node: NodeId, directory: str) -> bool:
        """Return whether ``node`` had the data directory id ``directory`` in its latest connection."""
        ...

    def has_link_to_member(self, node: NodeId) -> bool:
        """Return whether ``node`` is a member, and the main link to it has passed the handshake and is up."""
        ...

    def publish_status(self, status: Mapping[str, Any]) -> None: ...

    def get_peer_views(self) -> list[PeerView]: ...

    def client_url(self, node: NodeId) -> str | None: ...

    def count_dropped_messages(self) -> dict[NodeId, int]: ...

    async def query_snapshot_transfer(self, peer: NodeId, transfer_id: str) -> TransferStatus:
        """Ask the peer where a transfer stands. See ``SnapshotClient.query``."""
        ...

    async def send_snapshot(
        self,
        peer: NodeId,
        offer: SnapshotOffer,
        chunks: AsyncIterator[Sequence[bytes]],
        status: TransferStatus,
    ) -> str:
        """Send a snapshot, and return the peer's response text. See ``SnapshotClient.send``."""
        ...

    async def query_archive(self, peer: NodeId, request: bytes) -> bytes:
        """Query the peer's archive (on-disk history), and return the response. Raises ``OSError``."""
        ...


class IoThread(Protocol):
    """A worker thread for blocking disk I/O. Implemented by ``server.host.worker.OsIoThread``."""

    async def run[T](self, call: Callable[[], T]) -> T: ...

    def submit(self, call: Callable[[], object]) -> None:
        """Queue ``call`` without waiting for its result. The call must not raise."""
        ...

    def close(self) -> None: ...


class FrontEnd(Protocol):
    """A server for client requests. To stop it, call ``stop_accepting``, ``drain``, then ``shutdown``."""

    async def open(self) -> None:
        """Start accepting connections. Raises ``FatalNodeError``."""
        ...

    async def stop_accepting(self) -> None:
        """Stop accepting new connections. Idempotent."""
        ...

    async def drain(self, timeout_s: float) -> None:
        """Wait until all pending requests have completed, or the timeout expires."""
        ...

    async def shutdown(self) -> None:
        """Close the remaining connections."""
        ...


class NodeEnvironment(Protocol):
    """A node's external dependencies. Must be created on the node's event loop."""

    @property
    def random(self) -> Random: ...

    @property
    def secrets(self) -> NodeSecrets: ...

    @property
    def data_dir_lock(self) -> FileLock: ...

    @property
    def wall_clock(self) -> Callable[[], float] | None:
        """A function that returns the Unix time in seconds.

        If None, changes get no timestamps, no outage is counted, and the node has no archive.
        """
        ...

    @property
    def memory_bytes(self) -> int:
        """The node's memory limit; 0 means unlimited."""
        ...

    def clock(self) -> float:
        """Return the current time in seconds, on the event loop's clock.

        Leases need the time of the call, so uvloop's ``loop.time()`` is unsuitable: it returns the time at
        which the loop iteration started.
        """
        ...

    def get_suspended_s(self) -> float:
        """Return for how long the host has been suspended in total. ``clock`` stands still in that time."""
        ...

    def create_log_writer(
        self, wal: Wal, on_failure: Callable[[BaseException], None], on_fsync: Callable[[float], None]
    ) -> LogWriter:
        """Create the log writer.

        ``on_fsync`` is called with the duration of each fsync in seconds, possibly on another thread.
        """
        ...

    def create_peer_transport(self, local_hello: Hello, callbacks: PeerCallbacks) -> PeerTransport:
        """Create the peer transport from this node's handshake message, whose ``receiver`` is empty."""
        ...

    def create_io_thread(self, name: str) -> IoThread: ...

    def create_archive_file(self, path: Path, cluster_id: str) -> ArchiveFile: ...

    def create_front_end(self, database: NodeDatabase) -> FrontEnd: ...

    def create_group_transport(self) -> GroupTransport | None:
        """Create the transport to the other groups of a sharded store, or return None if unsupported."""
        ...


@dataclass(frozen=True, slots=True)
class TaskIntervals:
    """The intervals of a node's periodic tasks. Only simulations override the defaults."""

    # The interval between status reports to peers.
    status_s: float = 0.25

    # The interval of the leader's housekeeping, which bounds the delay until it notices an expired lease.
    housekeeping_s: float = 0.1

    # The interval between checks of the free disk space.
    disk_space_s: float = 0.25

    # The interval at which the commit index is stored while it advances. A crash forgets later commits.
    commit_index_s: float = 1.0


@dataclass(frozen=True, slots=True)
class NodeContext:
    """The objects that all components of a node share."""

    config: Config
    identity: NodeIdentity
    replica: Replica
    machine: KvMachine
    driver: Driver
    log_writer: LogWriter
    network: PeerTransport
    clock: Callable[[], float]  # in seconds
    metrics: NodeMetrics
    secrets: NodeSecrets

    # The node's memory limit; 0 means unlimited.
    memory_bytes: int = 0
