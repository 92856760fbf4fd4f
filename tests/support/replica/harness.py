"""A single-threaded cluster of real replicas and state machines, for testing batches, barriers and deadlines.

The test advances the clock, disk writes complete immediately, and messages go through a queue. Faults in
consensus itself are tested in ``tests/unit/consensus``.
"""

import random
from collections import deque
from collections.abc import Iterable
from typing import Any

from raftkv.consensus import ConsensusNode, Envelope, Log
from raftkv.consensus.messages import Message
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import (
    NO_MEMBERS,
    NO_SNAPSHOT,
    Entry,
    HardState,
    Membership,
    NodeId,
    RaftLimits,
    SnapshotMeta,
    Term,
)
from raftkv.replica.pending import ReplicaLimits
from raftkv.replica.replica import Replica
from raftkv.state_machine.commands.interface import SnapshotRestorer
from raftkv.state_machine.commands.results import Result
from raftkv.state_machine.engine.machine import KvMachine
from tools.harness.encoded import encode_put

Snapshot = tuple[SnapshotMeta, tuple[bytes, ...]]


def feed_chunks(restorer: SnapshotRestorer, chunks: Iterable[bytes]) -> SnapshotRestorer:
    for chunk in chunks:
        restorer.feed(chunk)
    return restorer


class ReplicaServer:
    """A replica with an in-memory disk. ``results`` maps each ticket to its results, in order of arrival."""

    def __init__(self, cluster: ReplicaCluster, name: str, membership: Membership) -> None:
        """Start the server with ``membership`` as its initial membership."""
        self.cluster = cluster
        self.membership = membership  # later, the membership of the latest snapshot
        self.name = NodeId(name)
        self.hard_state = HardState(Term(0), None)
        self.entries: list[Entry] = []
        self.boundary = NO_SNAPSHOT
        self.snapshot: Snapshot = (NO_SNAPSHOT, ())
        self.incarnation = 0
        self.results: dict[Any, list[Any]] = {}
        self.alive = False
        self.stops_after_a_slice = False  # lets time pass between the slices of a large command
        self.start()

    def start(self) -> None:
        self.incarnation += 1
        self.alive = True
        self.machine = KvMachine()
        meta, chunks = self.snapshot
        if chunks:
            feed_chunks(self.machine.create_restorer(), chunks).finish()
        node = ConsensusNode(
            self.name,
            self.membership,
            uniform=self.cluster.random.uniform,
            now_ms=self.cluster.now_ms,
            hard_state=self.hard_state,
            log=Log(self.entries, self.boundary),
            last_applied=meta.index,
            limits=self.cluster.node_limits,
        )
        self.replica = Replica(
            node,
            self.machine,
            incarnation=self.incarnation,
            last_applied=meta.index,
            limits=self.cluster.replica_limits,
        )

    def run_until_idle(self) -> None:
        """Run turns until the replica can make no more progress without its peers."""
        while True:
            self.replica.tick(self.cluster.now_ms)
            ready = self.replica.take_ready()
            if ready.write is not None:
                self.hard_state = ready.write.hard_state or self.hard_state
                if ready.write.boundary is not None:
                    assert ready.write.boundary == self.snapshot[0], "the snapshot wasn't durable"
                    self.boundary = ready.write.boundary
                    self.entries = []
                if ready.write.entries:
                    first = ready.write.entries[0].index - self.boundary.index - 1
                    self.entries[first:] = ready.write.entries
            for envelope in (*ready.messages, *ready.messages_after_persist):
                self.cluster.send(envelope)
            self.cluster.snapshots_due += [(self.name, peer) for peer in ready.snapshot_targets]
            for ticket, result in self.replica.apply(ready):
                self.results.setdefault(ticket, []).append(result)
            if ready.write is not None:
                self.replica.node.on_persisted(ready.write_id)
            elif not self.replica.needs_another_turn or (
                self.stops_after_a_slice and self.replica.has_partly_applied_entry
            ):
                return

    def take_snapshot(self) -> None:
        """Persist a snapshot, and compact the log that it covers, both in memory and on disk."""
        meta, chunks = self.replica.capture_snapshot()
        self.snapshot = meta, tuple(chunks)
        self.membership = self.replica.node.membership_at(meta.index)
        self.replica.node.compact(meta.index)
        boundary = self.replica.node.log.boundary
        self.entries = self.entries[boundary.index - self.boundary.index :]
        self.boundary = boundary

    def receive_snapshot(self, sender: ReplicaServer) -> None:
        restorer = feed_chunks(self.replica.create_snapshot_restorer(), sender.snapshot[1])
        self.snapshot = sender.snapshot
        self.membership = sender.membership
        term = sender.replica.node.current_term
        self.replica.install_snapshot(sender.name, term, sender.snapshot[0], sender.membership, restorer)
        self.run_until_idle()
        sender.replica.node.on_snapshot_send_done(self.name)

    def put(self, key: bytes, value: bytes = b"v", *, ticket: Any = None, timeout_ms: float = 5000) -> None:
        deadline_ms = self.cluster.now_ms + timeout_ms
        self.replica.writes.enqueue(encode_put(key, value), key if ticket is None else ticket, deadline_ms)

    def add_read_barrier(self, ticket: Any, timeout_ms: float = 5000) -> None:
        self.replica.add_read_barrier(ticket, self.cluster.now_ms + timeout_ms)

    def get_result(self, ticket: Any) -> Result | Exception | None:
        """Return the result for ``ticket``, asserting that there is exactly one."""
        assert len(self.results.get(ticket, [])) == 1, f"{ticket!r} got {self.results.get(ticket)}"
        return self.results[ticket][0]  # type: ignore[no-any-return]


class ReplicaCluster:
    def __init__(
        self,
        size: int = 3,
        *,
        seed: int = 0,
        limits: ReplicaLimits = ReplicaLimits(),
        node_limits: RaftLimits = RaftLimits(),
    ) -> None:
        self.random = random.Random(seed)
        self.now_ms = 0.0
        self.replica_limits = limits
        self.node_limits = node_limits
        self.membership = Membership.from_voters(*(f"n{i}" for i in range(1, size + 1)))
        self.queue: deque[Envelope] = deque()
        self.dropped_types: set[type[Message]] = set()  # message types to drop
        self.partitioned: set[str] = set()  # nodes that are partitioned from all others
        self.snapshots_due: list[tuple[NodeId, NodeId]] = []  # (sender, receiver)
        self.servers = {name: ReplicaServer(self, name, self.membership) for name in self.membership.voters}

    def __getitem__(self, name: str) -> ReplicaServer:
        return self.servers[NodeId(name)]

    def join(self, name: str) -> ReplicaServer:
        """Start a server with an empty membership, ready to be added to the cluster."""
        server = self.servers[NodeId(name)] = ReplicaServer(self, name, NO_MEMBERS)
        return server

    @property
    def live_servers(self) -> list[ReplicaServer]:
        return [server for server in self.servers.values() if server.alive]

    @property
    def leader(self) -> ReplicaServer:
        leaders = [
            server
            for server in self.live_servers
            if isinstance(server.replica.node.role, Leader) and server.name not in self.partitioned
        ]
        return max(leaders, key=lambda server: server.replica.node.current_term)

    @property
    def followers(self) -> list[ReplicaServer]:
        return [
            server
            for server in self.live_servers
            if server is not self.leader and server.name not in self.partitioned
        ]

    def send(self, envelope: Envelope) -> None:
        if (
            type(envelope.message) not in self.dropped_types
            and not {envelope.sender, envelope.receiver} & self.partitioned
        ):
            self.queue.append(envelope)

    def settle(self) -> None:
        """Run turns and deliver messages until none is in flight, without advancing the clock."""
        for server in self.live_servers:
            server.run_until_idle()
        while self.queue:
            envelope = self.queue.popleft()
            server = self.servers[envelope.receiver]
            if server.alive:
                server.replica.step(envelope)
                server.run_until_idle()

    def advance(self, ms: float, step_ms: float = 2.0) -> None:
        end = self.now_ms + ms
        while self.now_ms < end:
            self.now_ms += step_ms
            self.settle()

    def elect(self) -> ReplicaServer:
        self.advance(1500)
        return self.leader

    def kill(self, server: ReplicaServer) -> None:
        """Simulate ``kill -9``: break the links and drop in-flight messages, but keep the disk."""
        server.alive = False
        self.queue = deque(e for e in self.queue if server.name not in (e.sender, e.receiver))
        for other in self.live_servers:
            other.replica.on_peer_lost(server.name)
