"""The plan of a run: the cluster, its limits, the faults and the clients. ``swarm.py`` draws it from a seed.

The trace begins with the plan, so renaming a field or a kind of fault changes the hash of every run.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from raftkv.consensus.types import Limits, Membership, NodeId, Timing
from raftkv.kv.commands.cost import MAX_WORK
from raftkv.kv.store.slices import SLICE_ROWS
from raftkv.replica.waiting import ReplicaLimits
from raftkv.server.environment import Intervals

FAULTS = (
    "power_cut",  # a node loses power, and any part of what wasn't synced
    "power_cut_in_write",  # the same, between two file system calls
    "kill",  # SIGKILL: the page cache survives
    "mass_power_cut",  # several nodes or all lose power at once
    "leader_churn",  # for a while, every leader fails soon after its election
    "fail_on_progress",  # for a while, nodes fail right after they win an election or commit an entry
    "stop",  # SIGTERM: a graceful shutdown
    "rolling_restart",
    "transfer",  # a request for a leadership transfer
    "pause",  # SIGSTOP
    "pause_all",  # SIGSTOP for all processes at once
    "reelect_leader",  # a leader is disconnected until it is replaced, and then elected again
    "slow_disk",
    "fsync_error",
    "write_error",
    "read_error",
    "disk_full",
    "flipped_bit",
    "snapshot",  # a request for a snapshot
    "fail_in_snapshot",  # for a while, nodes fail while they write, send or receive a snapshot
    "isolate",
    "isolate_long",  # until the others have removed the log entries that the node lacks
    "block_incoming",  # a node can send, but not receive
    "block_outgoing",  # a node can receive, but not send
    "split",
    "bridge",  # two halves that share one node
    "cut_pair",
    "one_way",
    "lose_connection",  # noticed by the peers or not
    "clog",
    "swizzle",  # half of the nodes are clogged one by one, and unclogged in another order
)


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    min_delay_ms: float = 0.2
    mean_delay_ms: float = 0.3  # of an exponential distribution, added to the minimum
    loss: float = 0.0  # share of frames
    duplication: float = 0.0
    keeps_order: bool = True  # like a TCP connection
    replay_ms: float = 0.0  # mean delay of a very late copy
    max_frames: int = 1000  # in flight on a link; more are dropped


@dataclass(frozen=True, slots=True)
class SnapshotPlan:
    log_bytes: int = 0  # a snapshot is taken after so many bytes of log; 0: only on request
    margin: int = 0  # entries kept in memory for slow followers
    chunk_ms: float = 0.1  # unused, but part of the hash
    stream_ms: float = 0.1  # mean additional delay of a chunk that is sent
    timeout_ms: float = 5_000.0  # timeout of a transfer without progress


@dataclass(frozen=True, slots=True)
class FeaturesPlan:
    """Requests other than plain puts and deletes."""

    share: float  # of all writes
    ttl_ms: tuple[int, ...]  # of leases
    keep: int  # approximate number of changes in the history
    watch_ms: float  # mean pause of the watching client
    work_limits: tuple[int, ...] = (MAX_WORK,)  # of commands; each process draws one
    slice_rows: tuple[int, ...] = (SLICE_ROWS,)  # processes differ. With few, most commands have slices


@dataclass(frozen=True, slots=True)
class Plan:
    """By default, a healthy cluster without clients."""

    size: int = 3
    timing: Timing = Timing()
    limits: Limits = Limits()
    replica_limits: ReplicaLimits = ReplicaLimits()
    network: NetworkPlan = NetworkPlan()
    snapshots: SnapshotPlan = SnapshotPlan()
    fsync_ms: float = 1.0  # mean
    segment_bytes: int = 1 << 20
    clock_drift: float = 0.0  # clocks run at rates from 1 - this to 1 + this
    faults: tuple[tuple[str, float], ...] = ()  # (kind, mean number per virtual second)
    outage_ms: float = 1000.0  # mean length of an outage, partition or pause
    duration_ms: float = 0.0  # of the phase with faults
    clients: int = 0
    keys: int = 0
    think_ms: float = 0.0  # mean pause of a client between requests
    timeout_ms: float = 0.0  # of requests
    reads: float = 0.0  # share of requests
    lease_reads: float = 0.0  # share of reads that accept the leader's lease
    conditions: float = 0.0  # share of writes
    value_bytes: int = 0  # maximum
    spares: int = 0  # servers that can be added; members only change if there are any
    features: FeaturesPlan = FeaturesPlan(0.0, (1000,), 1000, 1000.0)
    replaces_members: bool = False  # an operator replaces members whose disks were lost
    latest_start_ms: float = 0.0  # of members that create the cluster themselves; 0: it already exists
    trial: str = ""  # the gray failure that the run ends with, if any
    intervals: Intervals = Intervals()
    former_ids: tuple[str, ...] = ()  # of the clusters that it was restored from
    # Not in the trace, because few seeds or none draw them:
    repairs: bool = field(default=False, repr=False)  # nodes repair damage when they start
    scrub_ms: float = field(default=0.0, repr=False)  # pause between checks of the files; 0: none
    # The size limits of the servers' archives, by name; 0: none. Without any, there are no wall clocks.
    archives: tuple[int, ...] = field(default=(), repr=False)
    archive_ms: float = field(default=86_400_000.0, repr=False)  # how long they keep changes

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
        return Membership.of(*names, addresses={name: f"{name}:1" for name in names})


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    number: int  # from 1, by time
    at_ms: float
    kind: str
    seed: int  # of the fault's own random choices, so that leaving one out doesn't change the others

    def __str__(self) -> str:
        return f"{self.at_ms:.3f} fault {self.number} {self.kind}"


def draw_schedule(random: Random, plan: Plan) -> list[ScheduledFault]:
    drawn: list[tuple[float, str]] = []
    for kind, per_second in plan.faults:
        at_ms = random.expovariate(per_second / 1000)
        while at_ms < plan.duration_ms:
            drawn.append((at_ms, kind))
            at_ms += random.expovariate(per_second / 1000)
    numbered = enumerate(sorted(drawn), start=1)
    return [ScheduledFault(number, at_ms, kind, random.getrandbits(32)) for number, (at_ms, kind) in numbered]
