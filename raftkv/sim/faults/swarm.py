"""Draws the plan of each seed.

This is swarm testing (Groce et al., 2012): each run omits most kinds of faults and exaggerates the others, so
that rare combinations occur.

Each ``with_...`` function adds a feature to a share of the seeds. It has its own random generator, so that a
change of one feature leaves most runs as they are, and few mutants need new seeds. Nothing relies on that: a
seed is only valid for one commit.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from raftkv.consensus.types import RaftLimits, RaftTiming
from raftkv.replica.pending import ReplicaLimits
from raftkv.sim.world.plan import FAULTS, FeaturesPlan, NetworkPlan, SimulationPlan, SnapshotPlan
from raftkv.state_machine.commands.cost import MAX_WORK, RANGE_COST
from raftkv.state_machine.store.slices import SLICE_ROWS

CLUSTER_SIZES = (1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7)

# These kinds of faults exist besides those in ``plan.FAULTS``.
GRAY_FAULTS = ("hung_disk", "limit_bandwidth")
DISK_REPLACEMENTS = ("lost_disk", "restore_old_disk")
LOG_TAIL_FAULTS = ("shortened_segment", "missing_segment", "zeros_after_stop")
BOOTSTRAP_FAULT = "fail_initial_member"
MEMBER_CHANGE = "change_members"
CORRUPT_SNAPSHOT = "send_damaged_snapshot"
MINORITY_READS = "minority_reads"
DISK_SHORTAGES = ("tight_disk", "disk_full", "slow_disk")

# A run may end with a trial of one of these faults (``trials.py``).
TRIALS = (*GRAY_FAULTS, "disk_full")

# Runs with little memory end with this trial.
SLOW_MEMBER = "slow_member"

# With this much memory, the log may take 20 kB.
LOW_MEMORY_BYTES = 480_000

# These work limits, in steps, are enough for all commands, for few ranges or none, and for one range. The
# last tuple is mixed.
WORK_LIMITS = (
    (MAX_WORK,),
    (50, RANGE_COST + 60),
    (RANGE_COST + 30, RANGE_COST + 80, 2 * RANGE_COST + 100),
    (RANGE_COST + 60, MAX_WORK),
)

# With a disk timeout of fewer fsyncs, every disk would count as slow now and then.
_MIN_DISK_TIMEOUT_FSYNCS = 15

# Urgent messages may take this share of the time for which followers wait for a heartbeat.
_URGENT_SHARE = 0.4

# The slowest link that a node expects is this many times slower than a narrow link.
_SLOWEST_LINK_FACTOR = 5


def draw_plan(seed: int, random: Random, consensus: str = "raft") -> SimulationPlan:
    """Returns the plan of ``seed``. ``random`` is the generator that the run continues to use."""
    plan = with_spare_servers(draw_base_plan(random), Random(f"members of {seed}"))
    plan = with_stale_leaders(plan, Random(f"traps of {seed}"))
    plan = with_disk_replacements(plan, Random(f"disks of {seed}"))
    plan = with_bootstrap(plan, Random(f"initial members of {seed}"))
    plan = with_gray_failures(plan, Random(f"gray failures of {seed}"))
    pace_ms = Random(f"pace of {seed}").choice((0.0, 5.0, 5.0, plan.timing.heartbeat_ms))
    # Clients use all nodes, so followers only become idle if that takes little time.
    idle_after_ms = Random(f"idleness of {seed}").choice((1.0, 1.0, 100.0, plan.timing.idle_after_ms))
    plan = replace(plan, timing=replace(plan.timing, pace_ms=pace_ms, idle_after_ms=idle_after_ms))
    plan = with_lost_log_tails(plan, Random(f"ends of logs of {seed}"))
    plan = with_features(plan, Random(f"machine of {seed}"))
    plan = with_disk_shortages(plan, Random(f"shortages of {seed}"))
    plan = with_minority_reads(plan, Random(f"minority reads of {seed}"))
    plan = with_corrupt_snapshots(plan, Random(f"snapshots of {seed}"))
    if consensus != "raft":
        plan = with_divergent_logs(plan, Random(f"forks of {seed}"))
    plan = with_low_memory(plan, Random(f"memory of {seed}"))
    return with_snapshot_entries(plan, Random(f"snapshot entries of {seed}"))


def with_snapshot_entries(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add the entry count trigger to some of the plans that take automatic snapshots."""
    if not plan.snapshots.log_bytes:
        return plan
    return replace(plan, snapshots=replace(plan.snapshots, log_entries=random.choice((0, 3, 20))))


def draw_base_plan(random: Random) -> SimulationPlan:
    pick = random.choice
    uniform = random.uniform
    timing = _draw_timing(random)
    # Some plans imitate figure 8 of the Raft paper: a small cluster with short leaderships and one entry per
    # message.
    is_figure_8 = random.random() < 0.25
    small = random.random() < (0.8 if is_figure_8 else 0.4)
    return SimulationPlan(
        size=pick((3, 3, 3, 5) if is_figure_8 else CLUSTER_SIZES),
        timing=timing,
        limits=_draw_small_limits(random, is_figure_8) if small else RaftLimits(),
        replica_limits=_draw_small_replica_limits(random) if random.random() < 0.4 else ReplicaLimits(),
        network=NetworkPlan(
            min_delay_ms=uniform(0.05, 1.5),
            mean_delay_ms=uniform(0.05, timing.heartbeat_ms / 4),
            loss=pick((0.0, 0.0, 0.01, 0.1, 0.3)),
            duplication=pick((0.0, 0.0, 0.01, 0.2)),
            keeps_order=random.random() < 0.5,
            replay_ms=uniform(0.5, 3) * timing.election_timeout_max_ms,
            max_frames=pick((3, 20, 1000)),
        ),
        snapshots=SnapshotPlan(
            log_bytes=pick((0, 0, 200, 1000, 4000, 20000)),
            margin=pick((0, 0, 3, 30)),
            stream_ms=pick((0.05, 1.0, 0.1 * timing.election_timeout_min_ms)),
            timeout_ms=uniform(0.5, 2) * timing.election_timeout_max_ms,
        ),
        fsync_ms=pick((0.2, 1.0, 5.0, 20.0)),
        segment_bytes=pick((1024, 4096, 16384, 1 << 20)),
        clock_drift=pick((0.0, 0.01, 0.1)),
        faults=_draw_figure_8_faults(random, timing) if is_figure_8 else _draw_faults(random, timing),
        outage_ms=uniform(0.2, 2) * timing.election_timeout_max_ms,
        duration_ms=(uniform(15, 45) if is_figure_8 else uniform(5, 18)) * timing.election_timeout_max_ms,
        clients=random.randint(1, 6),
        keys=pick((1, 3, 10)),
        think_ms=pick((3.0, 10.0, 30.0)),
        timeout_ms=uniform(0.3, 4) * timing.election_timeout_max_ms,
        reads=uniform(0.1, 0.7),
        lease_reads=pick((0.0, 0.3, 0.9)),
        conditions=pick((0.0, 0.3, 0.8)),
        value_bytes=pick((0, 20, 2000)),
        confirms=random.random() < 0.25,
    )


def _draw_timing(random: Random) -> RaftTiming:
    has_leases = random.random() < 0.5
    if random.random() < 0.4:
        return RaftTiming(lease_ms=random.choice((100.0, 300.0)) if has_leases else 0.0)
    least = random.uniform(80, 400)
    return RaftTiming(
        heartbeat_ms=least / random.uniform(3, 8),
        election_timeout_min_ms=least,
        election_timeout_max_ms=least * random.uniform(1.3, 2.5),
        fast_election_step_ms=random.uniform(1, 8),
        commit_notice_ms=random.uniform(0.5, 5),
        lease_ms=least * random.uniform(0.5, 1) if has_leases else 0.0,
    )


def _draw_small_limits(random: Random, is_figure_8: bool) -> RaftLimits:
    """Returns limits that short runs reach."""
    return RaftLimits(
        max_append_bytes=random.choice((1, 100, 3000)),
        max_append_entries=random.choice((1, 1, 3) if is_figure_8 else (1, 3, 8192)),
        max_inflight_messages=random.choice((1, 3)),
        max_inflight_bytes=random.choice((100, 5000)),
        max_pending_bytes=random.choice((300, 5000)),
        max_waiting_reads=random.choice((1, 5)),
        max_apply_bytes=random.choice((1, 300)),
    )


def _draw_small_replica_limits(random: Random) -> ReplicaLimits:
    return ReplicaLimits(
        max_batch_commands=random.choice((1, 3)),
        max_batch_bytes=random.choice((50, 1000)),
        max_inflight_batches=random.choice((1, 2, 8)),
        max_waiting_requests=random.choice((2, 100)),
        resend_ms=random.uniform(20, 300),
    )


def _draw_fault_rate(random: Random, timing: RaftTiming, least: float, most: float) -> float:
    """Returns a rate in faults per second, for between ``least`` and ``most`` faults per election timeout."""
    return random.uniform(least, most) / timing.election_timeout_max_ms * 1000


def _draw_figure_8_faults(random: Random, timing: RaftTiming) -> tuple[tuple[str, float], ...]:
    per_second = _draw_fault_rate(random, timing, 0.3, 1)
    other = random.choice([kind for kind in FAULTS if kind not in ("leader_churn", "fail_on_progress")])
    return ("leader_churn", per_second), ("fail_on_progress", per_second / 2), (other, per_second / 4)


def _draw_faults(random: Random, timing: RaftTiming) -> tuple[tuple[str, float], ...]:
    """Returns kinds of faults with their rates.

    There are only a few faults per election timeout, because with more, nothing would ever work.
    """
    share = random.choice((0.05, 0.15, 0.3, 0.6))
    chosen = [kind for kind in FAULTS if random.random() < share]
    weights = [random.uniform(0.1, 1) for _ in chosen]
    total = _draw_fault_rate(random, timing, 0.2, 3)
    return tuple((kind, total * weight / sum(weights)) for kind, weight in zip(chosen, weights, strict=True))


# -- features of some seeds --------------------------------------------------------------------------------


def with_spare_servers(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds spare servers and membership changes.

    No disks are damaged then, because damaged disks could become a majority of the changing voters.
    """
    if random.random() >= 0.3:
        return plan
    changes = MEMBER_CHANGE, _draw_fault_rate(random, plan.timing, 0.3, 3)
    return replace(plan, spares=random.randint(1, 3), faults=(*_exclude_corruption_faults(plan), changes))


def _exclude_corruption_faults(plan: SimulationPlan) -> tuple[tuple[str, float], ...]:
    return tuple(each for each in plan.faults if each[0] != "flipped_bit")


def with_stale_leaders(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds leaders that are replaced without noticing it (``leader_faults.py``)."""
    has_leases = plan.timing.lease_ms > 0
    if random.random() >= (0.6 if has_leases else 0.3):
        return plan
    faults = (*plan.faults, ("stale_leader", _draw_fault_rate(random, plan.timing, 0.1, 0.4)))
    lease_reads = plan.lease_reads or (random.choice((0.3, 0.9)) if has_leases else 0.0)
    return replace(plan, faults=faults, lease_reads=lease_reads)


def with_minority_reads(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add partitions of the leader with one peer, at which clients read (``minority_reads.py``).

    The other nodes must be a majority. That takes five voters, or three voters and a learner. Plans with a
    long leader lease are skipped, because it delays the election until the old leader steps down.
    """
    has_long_lease = plan.timing.lease_ms > plan.timing.election_timeout_min_ms / 2
    if has_long_lease or plan.size < (3 if plan.spares else 5) or random.random() >= 0.8:
        return plan
    return replace(
        plan, faults=(*plan.faults, (MINORITY_READS, _draw_fault_rate(random, plan.timing, 0.2, 0.6)))
    )


def with_disk_replacements(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds lost disks and restored copies (``disk_replacements.py``)."""
    if plan.spares or plan.size < 3 or random.random() >= 0.4:
        return plan
    per_second = _draw_fault_rate(random, plan.timing, 0.1, 0.4)
    lost, old = DISK_REPLACEMENTS

    # Old copies are drawn more often, because they can rarely be restored.
    kinds = random.choice(((lost, old), (lost,), (old,), (old,)))
    # An old copy must wait until all members know of a later start, which other faults delay. So half of
    # these plans have no other faults.
    others = plan.faults if random.random() < 0.5 else ()
    replaces_members = random.random() < 0.4
    if replaces_members and others:
        others = _exclude_corruption_faults(plan)
    faults = (*others, *((kind, per_second) for kind in kinds))
    return replace(plan, faults=faults, replaces_members=replaces_members)


def with_lost_log_tails(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds logs that lose their ends while their nodes are down (``disk_faults.py``).

    In most of these plans, nodes repair their logs.
    """
    if plan.spares or plan.replaces_members or plan.size < 3 or random.random() >= 0.2:
        return plan
    per_second = _draw_fault_rate(random, plan.timing, 0.05, 0.3)
    faults = (*plan.faults, *((kind, per_second) for kind in LOG_TAIL_FAULTS))
    return replace(plan, faults=faults, repairs=random.random() < 0.8)


def with_disk_shortages(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds disks that become tight, full and slow, and get well again (``disk_faults.py``)."""
    if random.random() >= 0.1:
        return plan
    rates = dict(plan.faults)
    for kind in DISK_SHORTAGES:
        rates[kind] = _draw_fault_rate(random, plan.timing, 0.1, 0.4)
    return replace(plan, faults=tuple(rates.items()), value_bytes=2000)


def with_corrupt_snapshots(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Makes leaders send damaged snapshots to their followers (``disk_faults.py``).

    The other faults are omitted, because the leader must stay in office until it has read the snapshot.
    """
    if plan.spares or plan.replaces_members or plan.size < 3 or random.random() >= 0.025:
        return plan
    faults = ((CORRUPT_SNAPSHOT, _draw_fault_rate(random, plan.timing, 0.3, 0.6)),)
    return replace(plan, faults=faults, snapshots=replace(plan.snapshots, margin=0))


def with_bootstrap(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Makes the initial members create the cluster while faults occur."""
    if random.random() >= 0.2:
        return plan
    bootstrap_faults = (BOOTSTRAP_FAULT, random.choice((0.5, 3.0, 10.0)))
    return replace(plan, latest_start_ms=random.uniform(1, 1000), faults=(*plan.faults, bootstrap_faults))


def with_gray_failures(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds gray failures (Huang et al., HotOS 2017): a part of a node fails while its heartbeats continue."""
    if random.random() >= 0.3:
        return plan
    timing = plan.timing
    disk_timeout_ms = random.uniform(0.5, 2) * timing.election_timeout_max_ms
    disk_timeout_ms = max(disk_timeout_ms, _MIN_DISK_TIMEOUT_FSYNCS * plan.fsync_ms)
    per_second = _draw_fault_rate(random, timing, 0.1, 0.5)
    chosen = [kind for kind in GRAY_FAULTS if random.random() < 0.5]
    # Values are small here, so messages count as large early, and links are narrow in proportion.
    limits = replace(plan.limits, max_urgent_bytes=random.choice((2_000, 10_000, 65_536)))
    slowest = min_bandwidth_bytes_per_ms(limits, timing) / _SLOWEST_LINK_FACTOR
    return replace(
        plan,
        limits=limits,
        replica_limits=replace(plan.replica_limits, slowest_link_bytes_per_ms=slowest),
        timing=replace(timing, disk_timeout_ms=disk_timeout_ms),
        faults=(*plan.faults, *((kind, per_second) for kind in chosen)),
        trial=random.choice(TRIALS),
    )


def min_bandwidth_bytes_per_ms(limits: RaftLimits, timing: RaftTiming) -> float:
    """Returns the lowest bandwidth of a connection at which large messages must not cause an election.

    It relates to the limits as 10 Mbit/s does to the defaults.
    """
    wait_ms = timing.election_timeout_min_ms - timing.heartbeat_ms
    return limits.max_urgent_bytes / (_URGENT_SHARE * wait_ms)


def with_features(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds leases, transactions, watches and reads of earlier revisions."""
    if random.random() >= 0.4:
        return plan
    timeout_ms = plan.timing.election_timeout_max_ms
    features = FeaturesPlan(
        share=random.choice((0.3, 0.6, 0.9)),
        ttl_ms=tuple(max(100, int(timeout_ms * random.uniform(0.1, times))) for times in (0.5, 1, 3, 6)),
        keep=random.choice((3, 20, 1000)),
        watch_ms=random.choice((10.0, 100.0, timeout_ms)),
        work_limits=random.choice(WORK_LIMITS),
    )
    # Nodes compact by themselves only after more changes than most runs make.
    compactions = "compact", _draw_fault_rate(random, plan.timing, 0.3, 3)
    faults = (*plan.faults, compactions)
    if random.random() < 0.4:
        features = replace(features, slice_rows=(1, 2, 1, SLICE_ROWS))
        faults += (("strike_in_slice", _draw_fault_rate(random, plan.timing, 0.3, 2)),)
    return replace(plan, features=features, faults=faults)


def with_low_memory(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds slow disks, and so little memory that logs become full while snapshots are taken."""
    if plan.trial or plan.size < 3 or not plan.snapshots.log_bytes or random.random() >= 0.15:
        return plan
    faults = (*plan.faults, ("slow_disk", _draw_fault_rate(random, plan.timing, 0.1, 0.5)))
    return replace(plan, memory_bytes=LOW_MEMORY_BYTES, value_bytes=2000, faults=faults, trial=SLOW_MEMBER)


def with_divergent_logs(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Adds forks of the log (``leader_faults.py``), for Paxos.

    They need five voters, because two of three are already a majority.
    """
    if random.random() >= 0.3:
        return plan
    others = [each for each in plan.faults if each[0] in FAULTS][:2]
    return replace(
        plan,
        size=5,
        spares=0,
        faults=(*others, ("divergent_logs", _draw_fault_rate(random, plan.timing, 0.1, 0.3))),
        snapshots=replace(plan.snapshots, log_bytes=0),
        replica_limits=ReplicaLimits(max_batch_commands=1),
    )
