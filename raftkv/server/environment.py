"""The environment of a node: its clock, random numbers, disk, connections to peers, worker threads, and a
front end for clients. ``os_environment.py`` has the real environment. The simulator runs the same node in a
virtual environment.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Protocol, TypeVar

from raftkv.archive.file import ArchiveFile
from raftkv.base.metrics import NodeMetrics
from raftkv.config import Config
from raftkv.consensus.types import Incarnation, Index, NodeId
from raftkv.database import NodeDatabase
from raftkv.database.sharding.locator import GroupTransport
from raftkv.replica.interfaces import PeerView, Storage, Transport
from raftkv.replica.replica import Replica
from raftkv.server.driver import Driver
from raftkv.server.secrets import NodeSecrets
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.disk import DiskStatistics
from raftkv.storage.files import FileLock
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.wal import Wal
from raftkv.transport.events import PeerCallbacks
from raftkv.transport.hello import CloseCode
from raftkv.transport.tls.reloading import CertificateReloader
from raftkv.transport.wire.control_frames import Hello
from raftkv.transport.wire.snapshot_stream import SnapshotOffer

T = TypeVar("T")


class LogWriter(Storage, Protocol):
    """Writes the log: see ``storage.disk.WalWriterThread``."""

    def drop_before(self, index: Index, then: Callable[[], None]) -> None: ...

    def discard_before(self, index: Index) -> None: ...

    def limit_size(self, max_bytes: float) -> None: ...

    def statistics(self) -> DiskStatistics: ...

    def close(self) -> None:
        """Close the log. This blocks, so call it in an executor."""
        ...


class PeerTransport(Transport, Protocol):
    """The connections to peers: see ``transport.network.PeerNetwork``."""

    async def start(self) -> None: ...

    async def close(self) -> None: ...

    def set_peers(
        self,
        peers: Mapping[NodeId, str],
        own_address: str = "",
        incarnations: Mapping[NodeId, Incarnation] | None = None,
    ) -> None: ...

    def get_rejections(self) -> Mapping[NodeId, tuple[CloseCode, str]]: ...

    def has_connected(self, node: NodeId, directory: str) -> bool: ...

    def publish_status(self, status: Mapping[str, Any]) -> None: ...

    def get_peer_views(self) -> list[PeerView]: ...

    def client_url(self, node: NodeId) -> str | None: ...

    def count_dropped_messages(self) -> dict[NodeId, int]: ...

    async def send_snapshot(
        self, peer: NodeId, offer: SnapshotOffer, chunks: AsyncIterator[Sequence[bytes]]
    ) -> str: ...

    async def query_archive(self, peer: NodeId, question: bytes) -> bytes:
        """Return the answer of the peer's archive to ``question``. Raises ``OSError``."""
        ...


class IoThread(Protocol):
    """A thread for calls that wait for a disk: see ``server.worker.ThreadWorker``."""

    async def run(self, call: Callable[[], T]) -> T: ...

    def submit(self, call: Callable[[], object]) -> None: ...

    def close(self) -> None: ...


class FrontEnd(Protocol):
    """Accepts clients' requests."""

    async def open(self) -> None:
        """Begin to accept clients. Raises ``FatalNodeError``."""
        ...

    async def close(self) -> None:
        """Accept no new clients. Idempotent."""
        ...

    async def drain(self, within_s: float) -> None:
        """Return when all pending requests are answered, or after ``within_s``."""
        ...

    async def shutdown(self) -> None:
        """Close the remaining connections."""
        ...


class NodeEnvironment(Protocol):
    """Everything that a node needs from the outside. Create it on the event loop of its node."""

    @property
    def random(self) -> Random: ...

    @property
    def secrets(self) -> NodeSecrets: ...

    @property
    def lock(self) -> FileLock:
        """The lock on the data directory."""
        ...

    @property
    def wall_clock(self) -> Callable[[], float] | None:
        """Returns the system's time in seconds since 1970. If this is None, changes get no times, and there
        is no archive.
        """
        ...

    @property
    def memory_bytes(self) -> int:
        """How much memory the node may use. 0 means that there is no limit."""
        ...

    def clock(self) -> float:
        """Return the current time in seconds, on the event loop's clock. NB: leases need the time of the
        call, whereas uvloop's own ``time`` is that of the start of the iteration.
        """
        ...

    def create_log_writer(
        self, wal: Wal, on_failure: Callable[[BaseException], None], on_fsync: Callable[[float], None]
    ) -> LogWriter:
        """Create the writer of the log. ``on_fsync`` is called with the duration of each fsync in seconds,
        perhaps on another thread.
        """
        ...

    def create_peer_transport(self, own: Hello, events: PeerCallbacks) -> PeerTransport:
        """Create the connections to peers. ``own`` is this node's hello, without a receiver."""
        ...

    def create_io_thread(self, name: str) -> IoThread: ...

    def create_archive_file(self, path: Path, cluster_id: str) -> ArchiveFile: ...

    def create_front_end(self, database: NodeDatabase) -> FrontEnd: ...

    def create_group_transport(self) -> GroupTransport | None:
        """Create the connections to the other groups of a sharded store. Returns None if there
        can't be any.
        """
        ...


@dataclass(frozen=True, slots=True)
class TaskIntervals:
    """How often a node does its periodic work. Only simulations change them."""

    # The interval of the reports to the other nodes.
    status_s: float = 0.25

    # The maximum delay after which an expired lease is noticed.
    housekeeping_s: float = 0.1

    disk_space_s: float = 0.25


@dataclass(frozen=True, slots=True)
class NodeContext:
    """What the parts of a node share."""

    config: Config
    identity: NodeIdentity
    replica: Replica
    machine: KvMachine
    driver: Driver
    disk: LogWriter
    network: PeerTransport
    clock: Callable[[], float]  # in seconds
    metrics: NodeMetrics
    certificates: CertificateReloader | None

    # See ``NodeEnvironment.memory_bytes``.
    memory_bytes: int = 0
