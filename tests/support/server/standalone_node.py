"""A standalone node with real files and no listening ports, in virtual time.

Either it is a single-node cluster, or the test supplies its peers' messages.
"""

import asyncio
import errno
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any, cast

from raftkv.base.metrics import NodeMetrics
from raftkv.config import Address, Config, parse_cluster_members
from raftkv.consensus.messages import Envelope, Message
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Membership, NodeId, Term
from raftkv.replica.interfaces import PeerView
from raftkv.replica.replica import Replica
from raftkv.server.bootstrap import startup
from raftkv.server.driver import Driver
from raftkv.server.environment import NodeContext
from raftkv.server.host.secrets import NodeSecrets
from raftkv.server.snapshots.coordinator import SnapshotCoordinator
from raftkv.state_machine.commands.results import PutResult
from raftkv.storage.bootstrap import InitialClusterState, initialize_log, load_or_create_identity
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.files import AppendFile
from tests.support.server.in_memory import FakeIoThread, FakeWalWriter
from tests.support.virtual_time import deadline_after
from tools.harness.encoded import encode_put
from tools.harness.waiting import until


class SnapshotFaultFileSystem(OsFileSystem):
    """A file system that records attempts to create snapshots, and fails them while ``is_full`` is set."""

    def __init__(self) -> None:
        self.is_full = False
        self.attempted_snapshots: list[str] = []

    def create(self, path: Path, *, preallocate_bytes: int = 0) -> AppendFile:
        if path.name.startswith("snapshot-"):
            self.attempted_snapshots.append(path.name)
            if self.is_full:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().create(path, preallocate_bytes=preallocate_bytes)


def make_config(directory: Path, **fields: Any) -> Config:
    defaults: dict[str, Any] = {
        "node_id": NodeId("n1"),
        "data_dir": directory,
        "listen": Address("127.0.0.1", 1),
        "peer_listen": Address("127.0.0.1", 2),
        "cluster": parse_cluster_members("n1=127.0.0.1:2"),
        "heartbeat_ms": 5.0,
        "election_timeout_min_ms": 10.0,
        "election_timeout_max_ms": 20.0,
        "segment_bytes": 4096,
        "snapshot_bytes": 1 << 30,
        "snapshot_margin_bytes": 0,
    }
    return Config(**(defaults | fields))


class StandaloneNode:
    def __init__(self, directory: Path, files: SnapshotFaultFileSystem, config: Config) -> None:
        loop = asyncio.get_running_loop()
        self.directory = directory
        self.fatal_errors: list[BaseException] = []
        identity = load_or_create_identity(files, directory, config.node_id)
        if not identity.cluster_id:
            identity = initialize_log(files, directory, identity, InitialClusterState("0" * 16, {}))
        state = self.startup_state = startup.load_startup_state(config, files, identity)
        self.sent: list[Message] = []
        self.machine = state.machine
        self.files = state.snapshot_store
        node = ConsensusNode(
            config.node_id,
            state.membership if state.membership.members else Membership.from_voters(*config.cluster),
            uniform=Random(1).uniform,
            now_ms=loop.time() * 1000,
            hard_state=state.hard_state,
            log=state.log,
            last_applied=state.last_applied.index,
            timing=config.timing,
        )
        self.replica = Replica(
            node, self.machine, incarnation=state.incarnation_number, last_applied=state.last_applied.index
        )
        self.disk = FakeWalWriter(state.wal)
        self.driver = Driver(
            self.replica, self.disk, self, on_fatal=self.fatal_errors.append, on_ready_processed=self._on_turn
        )
        self.worker = FakeIoThread()
        self.core = NodeContext(
            config=config,
            identity=state.identity,
            replica=self.replica,
            machine=self.machine,
            driver=self.driver,
            log_writer=self.disk,
            network=cast(Any, self),
            clock=loop.time,
            metrics=NodeMetrics(),
            secrets=NodeSecrets(config),
        )
        self.snapshots = SnapshotCoordinator(self.core, state, self.worker)

    def _on_turn(self, ready: Ready) -> None:
        self.snapshots.on_raft_ready(ready)

    def send(self, envelopes: Sequence[Envelope]) -> None:
        self.sent += [envelope.message for envelope in envelopes]

    def get_peer_views(self) -> list[PeerView]:
        return []

    def receive(self, sender: str, *messages: Message, term: int = 1) -> None:
        self.driver.on_envelopes(
            [Envelope(NodeId(sender), NodeId("n1"), Term(term), message) for message in messages]
        )

    async def put(self, key: str, value: bytes = b"v") -> None:
        result = await self.driver.propose(encode_put(key.encode(), value), deadline_after(5000))
        assert isinstance(result, PutResult)

    async def put_keys(self, first: int, last: int, value_bytes: int = 100) -> None:
        """Put the keys numbered ``first`` through ``last``, each in its own log entry."""
        for number in range(first, last + 1):
            await self.put(f"key{number:05}", bytes(value_bytes))

    def export_chunks(self) -> list[bytes]:
        return list(self.machine.export())

    def list_files(self, pattern: str = "*.snap*") -> list[str]:
        return sorted(path.name for path in self.directory.glob(pattern))


@asynccontextmanager
async def standalone_node(
    directory: Path, files: SnapshotFaultFileSystem | None = None, **fields: Any
) -> AsyncIterator[StandaloneNode]:
    """Run one incarnation of the node, and assert on exit that it had no fatal error."""
    node = StandaloneNode(directory, files or SnapshotFaultFileSystem(), make_config(directory, **fields))
    node.driver.start()
    try:
        if len(node.replica.node.membership.voters) == 1:
            await until(lambda: node.replica.node.leader is not None)
        yield node
    finally:
        node.snapshots.stop()
        node.driver.stop("the test is over")
        await node.worker.run(lambda: None)
        node.disk.close()
    assert node.fatal_errors == []
