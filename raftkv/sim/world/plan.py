"""The configuration (*plan*) of a simulation run: cluster size, limits, faults and clients.

``faults/swarm.py`` draws a random plan from the seed. The trace starts with the plan, so renaming a field or
a fault kind changes the hash of every run.
"""

from dataclasses import dataclass
from random import Random

from raftkv.consensus.types import Membership, NodeId, RaftLimits, RaftTiming
from raftkv.replica.pending import ReplicaLimits
from raftkv.server.environment import TaskIntervals
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT
from raftkv.state_machine.store.slices import SLICE_ROWS

FAULTS = (
    # A node loses power, and with it an arbitrary part of its unsynced data.
    "power_cut",
    # A node loses power between two file system calls.
    "power_cut_in_write",
    # A node gets SIGKILL. The page cache survives.
    "kill",
    # Several or all nodes lose power simultaneously.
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
    # All nodes get SIGSTOP simultaneously.
    "pause_all",
    # A leader is disconnected until it is replaced, and then elected again.
    "reelect_leader",
    # Faults of one node's disk.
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
    # Half of the nodes are clogged one by one, and unclogged in a different order.
    "swizzle",
)


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    """The latency and reliability of the links between nodes."""

    min_delay_ms: float = 0.2

    # The delay of a frame (a batch of messages) is ``min_delay_ms`` plus an exponentially distributed time
    # with this mean.
    mean_delay_ms: float = 0.3
    loss_rate: float = 0.0  # fraction of frames
    duplication_rate: float = 0.0

    # Whether links deliver frames in order, like TCP connections.
    keeps_order: bool = True

    # Mean delay of a very late duplicate.
    late_duplicate_delay_ms: float = 0.0

    # A link drops frames while this many are in flight.
    max_frames_in_flight: int = 1000


@dataclass(frozen=True, slots=True)
class SnapshotPlan:
    """Settings for taking and transferring snapshots."""

    # A snapshot is taken after this many bytes of log. 0 disables this trigger.
    trigger_bytes: int = 0

    # A small store takes a snapshot after this many entries. 0 disables this trigger.
    trigger_entries: int = 0

    # Approximate number of entries retained in memory for slow followers.
    retained_entries: int = 0

    # Mean extra delay per transferred chunk.
    chunk_delay_ms: float = 0.1

    # Timeout for a transfer that makes no progress.
    timeout_ms: float = 5_000.0


@dataclass(frozen=True, slots=True)
class FeaturesPlan:
    """Settings for requests other than plain puts and deletes."""

    # The fraction of all writes that use these features.
    write_fraction: float

    # The lease TTLs to choose from.
    ttl_choices_ms: tuple[int, ...]

    # Approximate number of changes that the history retains.
    retained_changes: int

    # Mean polling interval of the watch client.
    watch_interval_ms: float

    # Limits on how much one command may read and change. Each process picks one at random.
    work_limits: tuple[int, ...] = (DEFAULT_WORK_LIMIT,)

    # A large command is applied in slices of this many keys. Each process picks one of these sizes. With a
    # small size, most commands take several slices.
    slice_rows: tuple[int, ...] = (SLICE_ROWS,)


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """The configuration of a run. The defaults describe a healthy cluster without clients."""

    # The number of initial members.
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

    # (fault kind, mean occurrences per virtual second) pairs.
    fault_rates: tuple[tuple[str, float], ...] = ()

    # Mean time for which a node stays down, partitioned or paused.
    outage_ms: float = 1000.0

    # Duration of the fault injection phase.
    duration_ms: float = 0.0
    client_count: int = 0
    key_count: int = 0

    # Mean delay between a client's requests.
    think_ms: float = 0.0

    request_timeout_ms: float = 0.0

    read_fraction: float = 0.0
    # The fraction of reads that may be served under the leader lease.
    lease_read_fraction: float = 0.0
    # The fraction of plain writes that are conditional.
    conditional_write_fraction: float = 0.0
    max_value_bytes: int = 0

    # Whether an extra client waits for all members to confirm entries, as with ``replicated=all``.
    has_replication_ack_client: bool = False

    # The number of spare servers that can be added. 0 disables random membership changes.
    spare_count: int = 0
    features: FeaturesPlan = FeaturesPlan(
        write_fraction=0.0, ttl_choices_ms=(1000,), retained_changes=1000, watch_interval_ms=1000.0
    )

    # Whether an operator replaces members that have lost their disks.
    replaces_members: bool = False

    # The initial members start within this time, and bootstrap the cluster. With 0, the cluster already
    # exists.
    bootstrap_window_ms: float = 0.0

    # The gray failure (such as a very slow disk) to test at the end of the run, or "" for none.
    gray_failure: str = ""

    # The servers that run with ``--avoid-leadership``.
    avoiding_leadership: tuple[NodeId, ...] = ()
    intervals: TaskIntervals = TaskIntervals()

    # The clusters that this cluster was restored from.
    former_cluster_ids: tuple[str, ...] = ()

    # The cluster time of the first entries. A restored cluster continues from that of its backup.
    initial_cluster_time_ms: int = 0

    # Whether nodes repair corruption at startup.
    repairs_corruption: bool = False

    # Memory per node, which limits its log and history. 0 means unlimited.
    memory_bytes: int = 0

    # Interval between scrubs (file integrity checks). 0 disables scrubbing.
    scrub_interval_ms: float = 0.0

    # The size limit of each server's archive (its on-disk history of changes), in the order of
    # ``server_names``. 0 means no archive. With an empty tuple, the nodes have neither archives nor wall
    # clocks.
    archive_limits_bytes: tuple[int, ...] = ()

    archive_retention_ms: float = 86_400_000.0

    # Until this time, the members report only the oldest feature level, at which the cluster starts. With 0,
    # it starts at the newest.
    upgraded_at_ms: float = 0.0

    @property
    def cluster_id(self) -> str:
        """An arbitrary, fixed id."""
        return "5111111111111111"

    @property
    def server_names(self) -> tuple[NodeId, ...]:
        """All servers, sorted: the initial members, then the spares."""
        return tuple(NodeId(f"n{number}") for number in range(1, self.size + self.spare_count + 1))

    @property
    def membership(self) -> Membership:
        names = self.server_names[: self.size]
        return Membership.from_voters(*names, addresses={name: f"{name}:1" for name in names})


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """One planned occurrence of a fault, such as a "kill" at 1,500 ms."""

    # Faults are numbered from 1. ``draw_fault_schedule`` numbers them chronologically.
    number: int
    at_ms: float
    kind: str

    # Each fault has its own seed, so that omitting one fault doesn't affect how the others are seeded.
    seed: int

    def __str__(self) -> str:
        return f"{self.at_ms:.3f} fault {self.number} {self.kind}"


def parse_algorithms(consensus: str) -> list[str]:
    """Return the algorithms in ``consensus``: one ("zab"), several ("raft+paxos"), or all ("mixed")."""
    return ["raft", "paxos", "zab"] if consensus == "mixed" else consensus.split("+")


def draw_fault_schedule(random: Random, plan: SimulationPlan) -> list[ScheduledFault]:
    """Draw each fault kind's times from a Poisson process, and return all faults in chronological order."""
    occurrences: list[tuple[float, str]] = []
    for kind, per_second in plan.fault_rates:
        at_ms = random.expovariate(per_second / 1000)
        while at_ms < plan.duration_ms:
            occurrences.append((at_ms, kind))
            at_ms += random.expovariate(per_second / 1000)
    numbered = enumerate(sorted(occurrences), start=1)
    return [ScheduledFault(number, at_ms, kind, random.getrandbits(32)) for number, (at_ms, kind) in numbered]
