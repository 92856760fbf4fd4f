"""The plan of a run: the cluster, its limits, the faults and the clients. ``swarm.py`` draws it from a seed.

The trace begins with the plan, so renaming a field or a kind of fault changes the hash of every run.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from raftkv.consensus.types import Membership, NodeId, RaftLimits, RaftTiming
from raftkv.replica.pending import ReplicaLimits
from raftkv.server.environment import TaskIntervals
from raftkv.state_machine.commands.cost import MAX_WORK
from raftkv.state_machine.store.slices import SLICE_ROWS

FAULTS = (
    # A node loses power, and any part of what wasn't synced.
    "power_cut",
    # A node loses power between two calls of the file system.
    "power_cut_in_write",
    # A node gets SIGKILL. The page cache survives.
    "kill",
    # Several nodes, or all, lose power at once.
    "mass_power_cut",
    # For a while, every leader fails soon after its election.
    "leader_churn",
    # For a while, nodes fail right after they win an election or commit an entry.
    "fail_on_progress",
    # A node gets SIGTERM, and shuts down gracefully.
    "stop",
    # All nodes are restarted, one after the other.
    "rolling_restart",
    # An operator requests a leadership transfer.
    "transfer",
    # A node gets SIGSTOP.
    "pause",
    # All nodes get SIGSTOP at once.
    "pause_all",
    # A leader is disconnected until it is replaced, and then elected again.
    "reelect_leader",
    # The next six faults strike a node's disk.
    "slow_disk",
    "fsync_error",
    "write_error",
    "read_error",
    "disk_full",
    "flipped_bit",
    # An operator requests a snapshot.
    "snapshot",
    # For a while, nodes fail while they write, send or receive a snapshot.
    "fail_in_snapshot",
    # A node is disconnected from all others.
    "isolate",
    # A node is isolated until the others have removed the log entries that it lacks.
    "isolate_long",
    # A node can send, but not receive.
    "block_incoming",
    # A node can receive, but not send.
    "block_outgoing",
    # The network splits into two parts.
    "split",
    # The network splits into two parts that share one node.
    "bridge",
    # The link between two nodes is cut in both directions, or in one.
    "cut_pair",
    "one_way",
    # A connection breaks, which the peers may or may not notice.
    "lose_connection",
    # A link holds back its messages for a while.
    "clog",
    # Half of the nodes are clogged one by one, and unclogged in another order.
    "swizzle",
)


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    min_delay_ms: float = 0.2

    # A frame's delay is ``min_delay_ms`` plus an exponentially distributed time with this mean.
    mean_delay_ms: float = 0.3
    loss: float = 0.0  # share of frames
    duplication: float = 0.0

    # Links keep the order of frames, like TCP connections.
    keeps_order: bool = True

    # This is the mean delay of a very late copy.
    replay_ms: float = 0.0

    # A link drops frames while this many are in flight.
    max_frames: int = 1000


@dataclass(frozen=True, slots=True)
class SnapshotPlan:
    # A snapshot is taken after this many bytes of log. 0 disables this trigger.
    log_bytes: int = 0

    # A small store takes a snapshot after this many entries. 0 disables this trigger.
    log_entries: int = 0

    # About this many entries are kept in memory for slow followers.
    margin: int = 0

    # This is the mean additional delay of a chunk that is sent.
    stream_ms: float = 0.1

    # A transfer without progress times out after this time.
    timeout_ms: float = 5_000.0


@dataclass(frozen=True, slots=True)
class FeaturesPlan:
    """The plan for requests other than plain puts and deletes."""

    # This share of all writes uses these features.
    share: float

    # Leases get one of these TTLs.
    ttl_ms: tuple[int, ...]

    # The history keeps about this many changes.
    keep: int

    # This is the mean pause of the watching client.
    watch_ms: float

    # Each process draws one of these work limits for commands.
    work_limits: tuple[int, ...] = (MAX_WORK,)

    # Each process uses one of these sizes of slices. With few rows, most commands have several slices.
    slice_rows: tuple[int, ...] = (SLICE_ROWS,)


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """The plan of a run. The default is a healthy cluster without clients."""

    size: int = 3
    timing: RaftTiming = RaftTiming()
    limits: RaftLimits = RaftLimits()
    replica_limits: ReplicaLimits = ReplicaLimits()
    network: NetworkPlan = NetworkPlan()
    snapshots: SnapshotPlan = SnapshotPlan()
    fsync_ms: float = 1.0  # mean
    segment_bytes: int = 1 << 20

    # Clocks run at rates from 1 - clock_drift to 1 + clock_drift.
    clock_drift: float = 0.0

    # Each item is a kind of fault, and its mean number per virtual second.
    faults: tuple[tuple[str, float], ...] = ()

    # This is the mean length of an outage, a partition or a pause.
    outage_ms: float = 1000.0

    # The phase with faults lasts this long.
    duration_ms: float = 0.0
    clients: int = 0
    keys: int = 0

    # This is the mean pause of a client between requests.
    think_ms: float = 0.0

    # Requests time out after this time.
    timeout_ms: float = 0.0

    # These are the shares of requests that are reads, of reads that accept the leader's lease, and of plain
    # writes that have a condition.
    reads: float = 0.0
    lease_reads: float = 0.0
    conditions: float = 0.0
    value_bytes: int = 0  # maximum

    # A further client waits until all members confirm entries, as writes with ``replicated=all`` do.
    confirms: bool = False

    # This many servers can be added. Random membership changes only happen if there are any.
    spares: int = 0
    features: FeaturesPlan = FeaturesPlan(0.0, (1000,), 1000, 1000.0)

    # An operator replaces members whose disks were lost.
    replaces_members: bool = False

    # The initial members start within this time, and create the cluster themselves. With 0, the cluster
    # already exists.
    latest_start_ms: float = 0.0

    # The run ends with this gray failure, if there is one.
    trial: str = ""
    intervals: TaskIntervals = TaskIntervals()

    # These are the ids of the clusters that this cluster was restored from.
    former_ids: tuple[str, ...] = ()

    # Nodes repair damage when they start.
    repairs: bool = False

    # Each node has this much memory, which limits its log and its history. 0 means no limit.
    memory_bytes: int = 0

    # This is the pause between checks of the files. 0 means no checks.
    scrub_ms: float = 0.0

    # These are the size limits of the servers' archives, in the order of ``names``. 0 means no archive. If
    # the tuple is empty, there are no wall clocks.
    archives: tuple[int, ...] = ()

    # Archives keep changes for this long.
    archive_ms: float = 86_400_000.0

    @property
    def cluster_id(self) -> str:
        return "5111111111111111"

    @property
    def names(self) -> tuple[NodeId, ...]:
        """All servers, sorted: the initial members, then the spares."""
        return tuple(NodeId(f"n{number}") for number in range(1, self.size + self.spares + 1))

    @property
    def membership(self) -> Membership:
        names = self.names[: self.size]
        return Membership.from_voters(*names, addresses={name: f"{name}:1" for name in names})


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    # Faults are numbered from 1, in the order of their times.
    number: int
    at_ms: float
    kind: str

    # Each fault has its own seed for its random choices, so that leaving one out doesn't change the others.
    seed: int

    def __str__(self) -> str:
        return f"{self.at_ms:.3f} fault {self.number} {self.kind}"


def draw_fault_schedule(random: Random, plan: SimulationPlan) -> list[ScheduledFault]:
    drawn: list[tuple[float, str]] = []
    for kind, per_second in plan.faults:
        at_ms = random.expovariate(per_second / 1000)
        while at_ms < plan.duration_ms:
            drawn.append((at_ms, kind))
            at_ms += random.expovariate(per_second / 1000)
    numbered = enumerate(sorted(drawn), start=1)
    return [ScheduledFault(number, at_ms, kind, random.getrandbits(32)) for number, (at_ms, kind) in numbered]
