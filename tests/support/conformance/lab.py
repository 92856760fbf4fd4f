"""A cluster of consensus nodes on the simulated network of the MIT 6.5840 labs, in virtual time.

Servers are silently disconnected and reconnected, crash and restart. An unreliable network delays, drops and
reorders messages.

The checks in ``tests/support/consensus/checks.py`` run after every turn. They are a superset of what the labs
check on every apply.
"""

import heapq
from collections.abc import Callable, Iterable
from random import Random

from raftkv.consensus import Envelope, Ready
from raftkv.consensus.messages import AppendEntriesReply, HeartbeatReply, PreVoteReply, RequestVoteReply
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import RaftLimits, RaftTiming
from tests.support.consensus.harness import ConsensusCluster, ConsensusServer

ELECTION_MS = RaftTiming().election_timeout_max_ms
AGREEMENT_TIMEOUT_MS = 10_000.0  # time allowed for a cluster with a quorum to reach agreement
REPLY_TYPES = (AppendEntriesReply, HeartbeatReply, PreVoteReply, RequestVoteReply)


class LabCluster(ConsensusCluster):
    """A cluster of ``size`` servers named n1, n2, and so on.

    Args:
        reliable: If true, each message takes 0.5 ms. Otherwise it takes up to 26 ms, and 10% are lost.
        consensus: The election algorithm of all servers.
    """

    def __init__(
        self,
        size: int,
        *,
        seed: int = 0,
        reliable: bool = True,
        limits: RaftLimits = RaftLimits(),
        consensus: str = "raft",
    ) -> None:
        self.random = Random(seed)
        self.names = [f"n{i}" for i in range(1, size + 1)]
        self.reliable = reliable
        self.long_reordering = False  # if true, two thirds of replies arrive 0.2 to 2.2 s late
        self.disconnected: set[str] = set()
        self.applied_indexes: dict[bytes, dict[str, int]] = {}  # applied data -> server -> log index
        self._delivery_heap: list[tuple[float, int, Envelope]] = []
        self._sent_count = 0
        super().__init__(
            self.names,
            seed=seed,
            limits=limits,
            paxos=self.names if consensus == "paxos" else (),
            zab=self.names if consensus == "zab" else (),
        )
        self.on_ready = self._record_applied

    def _record_applied(self, server: ConsensusServer, ready: Ready) -> None:
        for entry in ready.committed:
            self.applied_indexes.setdefault(entry.data, {})[server.node_id] = entry.index

    # -- the network ---------------------------------------------------------------------------------------

    def send(self, envelope: Envelope) -> None:
        self.on_send(envelope)
        delay_ms = 0.5 if self.reliable else self.random.uniform(0, 26)
        if not self.reliable and self.random.random() < 0.1:
            return
        if (
            self.long_reordering
            and isinstance(envelope.message, REPLY_TYPES)
            and self.random.random() < 2 / 3
        ):
            delay_ms += 200 + self.random.randrange(1 + self.random.randrange(2000))
        if (envelope.sender, envelope.receiver) not in self.cuts:
            self._sent_count += 1
            heapq.heappush(self._delivery_heap, (self.now_ms + delay_ms, self._sent_count, envelope))

    def disconnect(self, *names: str) -> None:
        self.disconnected.update(names)
        self._apply_partitions()

    def connect(self, *names: str) -> None:
        """Reconnect the named servers, or all servers if none is named."""
        self.disconnected.difference_update(names or self.names)
        self._apply_partitions()

    def _apply_partitions(self) -> None:
        self.heal()
        for name in sorted(self.disconnected):
            self.isolate(name)

    def crash(self, name: str, written: int = 0) -> None:
        super().crash(name, written)
        for servers in self.applied_indexes.values():
            servers.pop(name, None)

    def run(
        self, ms: float, until: Callable[[], bool] = lambda: False, latency_ms: float | None = None
    ) -> bool:
        """Run for ``ms`` milliseconds, stopping early if ``until`` holds. Return whether it holds."""
        end = self.now_ms + ms
        while not until():
            due = min((s.node.tick_due_at_ms for s in self.live_servers if s.node), default=end)
            arrival = self._delivery_heap[0][0] if self._delivery_heap else end
            if min(due, arrival) >= end:
                self.now_ms = end
                return until()
            self.now_ms = max(self.now_ms, min(due, arrival))
            while self._delivery_heap and self._delivery_heap[0][0] <= self.now_ms:
                self.receive(heapq.heappop(self._delivery_heap)[2])
            for server in self.live_servers:
                if server.node is not None and server.node.tick_due_at_ms <= self.now_ms:
                    self.tick(server.node_id)
        return True

    # -- the labs' test API --------------------------------------------------------------------------------

    @property
    def connected(self) -> list[ConsensusServer]:
        return [server for server in self.live_servers if server.node_id not in self.disconnected]

    @property
    def terms(self) -> set[int]:
        return {server.node.current_term for server in self.connected if server.node}

    def find_connected_leader(self) -> str | None:
        """Return the connected leader with the highest term, or None."""
        leaders = [s.node for s in self.connected if s.node and isinstance(s.node.role, Leader)]
        return max(leaders, key=lambda node: node.current_term).node_id if leaders else None

    def leader(self) -> str:
        """Wait for a leader, and return its name."""
        assert self.run(AGREEMENT_TIMEOUT_MS, lambda: self.find_connected_leader() is not None), (
            "nobody leads"
        )
        name = self.find_connected_leader()
        assert name is not None
        return name

    def count_applied(self, data: bytes) -> int:
        """Count the servers that have applied ``data``. A crash discards what a server has applied."""
        return len(self.applied_indexes.get(data, {}))

    def commit_one(self, data: bytes, servers: int) -> int:
        """Propose ``data`` to the leader, retrying after a lost leader, until ``servers`` servers apply it.

        Returns the lowest index at which it was applied.
        """
        return self.commit_all([data], servers)[0]

    def commit_all(self, batches: Iterable[bytes], servers: int) -> list[int]:
        """Replicate batches concurrently, like ``LabCluster.commit_one``, and return their indexes."""
        wanted = list(batches)
        deadline_ms = self.now_ms + AGREEMENT_TIMEOUT_MS
        while self.now_ms < deadline_ms:
            name = self.find_connected_leader()
            missing = [batch for batch in wanted if not self.count_applied(batch)]
            if name is None or not all(self.propose(name, batch) for batch in missing):
                self.run(20)
            elif self.run(2000, lambda: all(self.count_applied(batch) >= servers for batch in wanted)):
                return [min(self.applied_indexes[batch].values()) for batch in wanted]
        raise AssertionError(
            f"no agreement: {[(batch, self.applied_indexes.get(batch)) for batch in wanted]}"
        )

    def others(self, *names: str) -> list[str]:
        return [name for name in self.names if name not in names]
