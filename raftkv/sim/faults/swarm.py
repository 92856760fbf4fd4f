"""Generates a random ``SimulationPlan`` (cluster size, limits, faults and workload) from a seed.

This is swarm testing (Groce et al., 2012): each run omits most kinds of faults and exaggerates the others, so
that rare combinations occur. ``draw_plan`` starts with a base plan, and each ``maybe_add_...`` function
extends it for a fraction of the seeds. A value that is repeated among the choices is more likely.
"""

from dataclasses import replace
from random import Random

from raftkv.consensus.types import RaftLimits, RaftTiming
from raftkv.replica.pending import ReplicaLimits
from raftkv.server.environment import TaskIntervals
from raftkv.sim.world.plan import (
    FAULTS,
    FeaturesPlan,
    NetworkPlan,
    SimulationPlan,
    SnapshotPlan,
    parse_algorithms,
)
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT, RANGE_COST
from raftkv.state_machine.store.slices import SLICE_ROWS

# (kind of fault, faults per second) pairs.
_FaultRates = tuple[tuple[str, float], ...]

CLUSTER_SIZES = (1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7)

# Kinds of faults that the ``maybe_add_...`` functions add. Each is implemented by a method ``inject_<kind>``.
GRAY_FAULTS = ("hung_disk", "limit_bandwidth")
DISK_REPLACEMENT_FAULTS = ("lost_disk", "restore_old_disk")
LOG_TAIL_FAULTS = ("shortened_segment", "missing_segment", "zeros_after_stop")
BOOTSTRAP_FAULT = "fail_initial_member"
MEMBER_CHANGE_FAULT = "change_members"
CORRUPT_SNAPSHOT_FAULT = "send_damaged_snapshot"
MINORITY_READS_FAULT = "minority_reads"
SCRAMBLED_ELECTION_FAULT = "scramble_election"
DISK_SHORTAGE_FAULTS = ("tight_disk", "disk_full", "slow_disk")

# The faults that may be tested in isolation at the end of a run (``trials.py``).
GRAY_FAILURE_TRIALS = (*GRAY_FAULTS, "disk_full")
# Both a kind of fault and a trial.
THROTTLE_UPLINK = "throttle_uplink"
# The bandwidth of a throttled uplink's connections. Simulated heartbeats need a small part of it.
THROTTLED_BYTES_PER_MS = 2.0
SLOW_MEMBER_TRIAL = "slow_member"

# A node's total memory in low-memory runs. The log's share of it is 20 kB.
LOW_MEMORY_BYTES = 480_000

# Choices for ``FeaturesPlan.work_limits``, which cap how much one command may read and change, in steps
# (``cost.py``). A range operation costs ``RANGE_COST`` plus the cost of its rows.
WORK_LIMIT_CHOICES = (
    (DEFAULT_WORK_LIMIT,),  # allows every command
    (50, RANGE_COST + 60),  # allows few or no range operations
    (RANGE_COST + 30, RANGE_COST + 80, 2 * RANGE_COST + 100),  # allows one or two range operations
    (RANGE_COST + 60, DEFAULT_WORK_LIMIT),  # mixes a low limit with the default
)

# Minimum disk timeout, as a multiple of the mean fsync time. With a shorter timeout, healthy disks would
# occasionally be considered slow.
_MIN_DISK_TIMEOUT_FSYNCS = 15

# A heartbeat may queue behind other messages for this fraction of the delay that followers tolerate.
_MAX_HEARTBEAT_DELAY_FRACTION = 0.4

# Nodes are configured to expect links this many times slower than a bandwidth-limited link.
_SLOWEST_LINK_FACTOR = 5


def draw_plan(seed: int, random: Random, consensus: str = "raft") -> SimulationPlan:
    """Return the plan for ``seed``. ``random`` is the main generator, which the run continues to use."""

    # Each feature has its own generator, so that changing one leaves most runs unaffected, including the
    # seeds recorded for mutation tests. Still, a seed is only guaranteed to replay on the same commit.
    def make_random(salt: str) -> Random:
        return Random(f"{salt} of {seed}")

    plan = draw_base_plan(random)
    plan = maybe_add_spare_servers(plan, make_random(salt="members"))
    plan = maybe_add_stale_leaders(plan, make_random(salt="traps"))
    plan = maybe_add_disk_replacements(plan, make_random(salt="disks"))
    plan = maybe_add_bootstrap_faults(plan, make_random(salt="initial members"))
    plan = maybe_add_gray_failures(plan, make_random(salt="gray failures"))
    plan = _add_follower_pacing(plan, seed)
    plan = maybe_add_lost_log_tails(plan, make_random(salt="ends of logs"))
    plan = maybe_add_advanced_kv_operations(plan, make_random(salt="machine"))
    plan = maybe_add_full_and_slow_disks(plan, make_random(salt="shortages"))
    plan = maybe_add_minority_partition_reads(plan, make_random(salt="minority reads"))
    plan = maybe_add_corrupt_snapshots(plan, make_random(salt="snapshots"))
    if consensus != "raft":
        plan = maybe_add_divergent_logs(plan, make_random(salt="forks"))
    if "zab" in parse_algorithms(consensus):
        plan = maybe_add_scrambled_elections(plan, make_random(salt="elections"))
    plan = maybe_add_low_memory(plan, make_random(salt="memory"))
    plan = maybe_add_throttled_uplinks(plan, make_random(salt="uplinks"))
    plan = maybe_add_avoided_leadership(plan, make_random(salt="priorities"))
    plan = maybe_add_upgrade(plan, make_random(salt="upgrade"))
    return maybe_add_snapshot_entry_limit(plan, make_random(salt="snapshot entries"))


def _add_follower_pacing(plan: SimulationPlan, seed: int) -> SimulationPlan:
    # The interval between messages to followers that aren't needed for a quorum. 0 disables this pacing.
    pace_ms = Random(f"pace of {seed}").choice((0.0, 5.0, 5.0, plan.timing.heartbeat_ms))
    # Clients use all nodes, so followers become idle only if the idle threshold is short.
    idle_after_ms = Random(f"idleness of {seed}").choice((1.0, 1.0, 100.0, plan.timing.idle_after_ms))
    return replace(plan, timing=replace(plan.timing, pace_ms=pace_ms, idle_after_ms=idle_after_ms))


def draw_base_plan(random: Random) -> SimulationPlan:
    """Draw the cluster, its workload and its basic faults."""
    pick = random.choice
    uniform = random.uniform
    timing = _draw_timing(random)
    # Some plans imitate figure 8 of the Raft paper: a small cluster with short-lived leaders and one entry
    # per message.
    is_figure_8 = random.random() < 0.25
    has_small_limits = random.random() < (0.8 if is_figure_8 else 0.4)
    draw_fault_rates = _draw_figure_8_fault_rates if is_figure_8 else _draw_mixed_fault_rates
    return SimulationPlan(
        size=pick((3, 3, 3, 5) if is_figure_8 else CLUSTER_SIZES),
        timing=timing,
        limits=_draw_small_raft_limits(random, is_figure_8) if has_small_limits else RaftLimits(),
        replica_limits=_draw_small_replica_limits(random) if random.random() < 0.4 else ReplicaLimits(),
        network=NetworkPlan(
            min_delay_ms=uniform(0.05, 1.5),
            mean_delay_ms=uniform(0.05, timing.heartbeat_ms / 4),
            loss_rate=pick((0.0, 0.0, 0.01, 0.1, 0.3)),
            duplication_rate=pick((0.0, 0.0, 0.01, 0.2)),
            keeps_order=random.random() < 0.5,
            late_duplicate_delay_ms=uniform(0.5, 3) * timing.election_timeout_max_ms,
            max_frames_in_flight=pick((3, 20, 1000)),
        ),
        snapshots=SnapshotPlan(
            trigger_bytes=pick((0, 0, 200, 1000, 4000, 20000)),
            retained_entries=pick((0, 0, 3, 30)),
            chunk_delay_ms=pick((0.05, 1.0, 0.1 * timing.election_timeout_min_ms)),
            timeout_ms=uniform(0.5, 2) * timing.election_timeout_max_ms,
        ),
        fsync_ms=pick((0.2, 1.0, 5.0, 20.0)),
        segment_bytes=pick((1024, 4096, 16384, 1 << 20)),
        clock_drift=pick((0.0, 0.01, 0.1)),
        fault_rates=draw_fault_rates(random, timing),
        outage_ms=uniform(0.2, 2) * timing.election_timeout_max_ms,
        duration_ms=(uniform(15, 45) if is_figure_8 else uniform(5, 18)) * timing.election_timeout_max_ms,
        client_count=random.randint(1, 6),
        key_count=pick((1, 3, 10)),
        think_ms=pick((3.0, 10.0, 30.0)),
        request_timeout_ms=uniform(0.3, 4) * timing.election_timeout_max_ms,
        read_fraction=uniform(0.1, 0.7),
        lease_read_fraction=pick((0.0, 0.3, 0.9)),
        conditional_write_fraction=pick((0.0, 0.3, 0.8)),
        max_value_bytes=pick((0, 20, 2000)),
        has_replication_ack_client=random.random() < 0.25,
        # Often enough for the faults of a short run to hit it.
        intervals=TaskIntervals(commit_index_s=0.1),
    )


def _draw_timing(random: Random) -> RaftTiming:
    has_leases = random.random() < 0.5
    if random.random() < 0.4:
        return RaftTiming(lease_ms=random.choice((100.0, 300.0)) if has_leases else 0.0)
    min_timeout_ms = random.uniform(80, 400)
    return RaftTiming(
        heartbeat_ms=min_timeout_ms / random.uniform(3, 8),
        election_timeout_min_ms=min_timeout_ms,
        election_timeout_max_ms=min_timeout_ms * random.uniform(1.3, 2.5),
        fast_election_step_ms=random.uniform(1, 8),
        commit_notice_ms=random.uniform(0.5, 5),
        lease_ms=min_timeout_ms * random.uniform(0.5, 1) if has_leases else 0.0,
    )


def _draw_small_raft_limits(random: Random, is_figure_8: bool) -> RaftLimits:
    """Return limits that are low enough for a short run to reach."""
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


def _draw_fault_rate(random: Random, timing: RaftTiming, *, per_timeout: tuple[float, float]) -> float:
    """Draw a rate in faults per second, given the (min, max) number of faults per election timeout."""
    return random.uniform(*per_timeout) / timing.election_timeout_max_ms * 1000


def _draw_figure_8_fault_rates(random: Random, timing: RaftTiming) -> _FaultRates:
    """Draw frequent leader changes, failures right after an election or commit, and one other fault."""
    per_second = _draw_fault_rate(random, timing, per_timeout=(0.3, 1))
    other_kind = random.choice([kind for kind in FAULTS if kind not in ("leader_churn", "fail_on_progress")])
    return ("leader_churn", per_second), ("fail_on_progress", per_second / 2), (other_kind, per_second / 4)


def _draw_mixed_fault_rates(random: Random, timing: RaftTiming) -> _FaultRates:
    """Draw a random subset of the faults, and a rate for each.

    The total rate is at most a few faults per election timeout, because with more, the cluster would never
    make progress.
    """
    probability = random.choice((0.05, 0.15, 0.3, 0.6))
    kinds = [kind for kind in FAULTS if random.random() < probability]
    weights = [random.uniform(0.1, 1) for _ in kinds]
    total_rate = _draw_fault_rate(random, timing, per_timeout=(0.2, 3))
    return tuple(
        (kind, total_rate * weight / sum(weights)) for kind, weight in zip(kinds, weights, strict=True)
    )


# -- additions to the base plan ---------------------------------------------------------------------------


def _flip_coin(random: Random, *, probability: float) -> bool:
    return random.random() < probability


def maybe_add_spare_servers(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add spare servers and membership changes.

    Disk corruption is excluded, because the nodes with corrupt disks could become a majority as the voters
    change.
    """
    if not _flip_coin(random, probability=0.3):
        return plan
    membership_changes = MEMBER_CHANGE_FAULT, _draw_fault_rate(random, plan.timing, per_timeout=(0.3, 3))
    return replace(
        plan,
        spare_count=random.randint(1, 3),
        fault_rates=(*_exclude_corruption_faults(plan), membership_changes),
    )


def _exclude_corruption_faults(plan: SimulationPlan) -> _FaultRates:
    return tuple((kind, rate) for kind, rate in plan.fault_rates if kind != "flipped_bit")


def maybe_add_stale_leaders(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add leaders that are replaced without noticing (``leader_faults.py``)."""
    has_leases = plan.timing.lease_ms > 0
    if not _flip_coin(random, probability=0.6 if has_leases else 0.3):
        return plan
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.1, 0.4))
    faults = (*plan.fault_rates, ("stale_leader", per_second))
    lease_read_fraction = plan.lease_read_fraction
    if has_leases and not lease_read_fraction:
        lease_read_fraction = random.choice((0.3, 0.9))
    return replace(plan, fault_rates=faults, lease_read_fraction=lease_read_fraction)


def maybe_add_minority_partition_reads(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add partitions that leave the leader with one peer, which clients read from (``minority_reads.py``).

    The remaining nodes must form a majority, which requires five voters, or three voters and a learner. Plans
    with a long leader lease are skipped, because the lease delays the election until the old leader steps
    down.
    """
    has_long_lease = plan.timing.lease_ms > plan.timing.election_timeout_min_ms / 2
    min_voters = 3 if plan.spare_count else 5
    if has_long_lease or plan.size < min_voters or not _flip_coin(random, probability=0.8):
        return plan
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.2, 0.6))
    return replace(plan, fault_rates=(*plan.fault_rates, (MINORITY_READS_FAULT, per_second)))


def maybe_add_disk_replacements(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add disks that are lost or restored from an old copy (``disk_replacements.py``)."""
    if plan.spare_count or plan.size < 3 or not _flip_coin(random, probability=0.4):
        return plan
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.1, 0.4))
    lost_disk, old_copy = DISK_REPLACEMENT_FAULTS

    # Old copies are drawn more often, because the preconditions for restoring one are rarely met.
    kinds = random.choice(((lost_disk, old_copy), (lost_disk,), (old_copy,), (old_copy,)))
    # Restoring an old copy must wait until all members know that the node has restarted since. Other faults
    # delay that, so half of these plans omit them.
    other_faults = plan.fault_rates if random.random() < 0.5 else ()
    replaces_members = random.random() < 0.4
    if replaces_members and other_faults:
        other_faults = _exclude_corruption_faults(plan)
    faults = (*other_faults, *((kind, per_second) for kind in kinds))
    return replace(plan, fault_rates=faults, replaces_members=replaces_members)


def maybe_add_lost_log_tails(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add faults that destroy the tail of a node's log while the node is down (``disk_faults.py``).

    In most of these plans, nodes repair their logs.
    """
    changes_members = plan.spare_count or plan.replaces_members
    if changes_members or plan.size < 3 or not _flip_coin(random, probability=0.2):
        return plan
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.05, 0.3))
    faults = (*plan.fault_rates, *((kind, per_second) for kind in LOG_TAIL_FAULTS))
    return replace(plan, fault_rates=faults, repairs_corruption=random.random() < 0.8)


def maybe_add_full_and_slow_disks(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add disks that are temporarily low on space, full or slow (``disk_faults.py``)."""
    if not _flip_coin(random, probability=0.1):
        return plan
    rates = dict(plan.fault_rates)
    for kind in DISK_SHORTAGE_FAULTS:
        rates[kind] = _draw_fault_rate(random, plan.timing, per_timeout=(0.1, 0.4))
    return replace(plan, fault_rates=tuple(rates.items()), max_value_bytes=2000)


def maybe_add_corrupt_snapshots(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Make leaders send corrupt snapshots to their followers (``disk_faults.py``).

    The faults drawn so far are dropped, because the sender must remain the leader until it has read the
    snapshot.
    """
    changes_members = plan.spare_count or plan.replaces_members
    if changes_members or plan.size < 3 or not _flip_coin(random, probability=0.025):
        return plan
    faults = ((CORRUPT_SNAPSHOT_FAULT, _draw_fault_rate(random, plan.timing, per_timeout=(0.3, 0.6))),)
    # The leader retains no extra entries for slow followers, so they need the snapshot.
    return replace(plan, fault_rates=faults, snapshots=replace(plan.snapshots, retained_entries=0))


def maybe_add_bootstrap_faults(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Make the initial members bootstrap the cluster while faults occur."""
    if not _flip_coin(random, probability=0.2):
        return plan
    bootstrap_faults = (BOOTSTRAP_FAULT, random.choice((0.5, 3.0, 10.0)))
    return replace(
        plan, bootstrap_window_ms=random.uniform(1, 1000), fault_rates=(*plan.fault_rates, bootstrap_faults)
    )


def maybe_add_gray_failures(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add gray failures (Huang et al., HotOS 2017): part of a node fails while its heartbeats continue."""
    if not _flip_coin(random, probability=0.3):
        return plan
    timing = plan.timing
    disk_timeout_ms = random.uniform(0.5, 2) * timing.election_timeout_max_ms
    disk_timeout_ms = max(disk_timeout_ms, _MIN_DISK_TIMEOUT_FSYNCS * plan.fsync_ms)
    per_second = _draw_fault_rate(random, timing, per_timeout=(0.1, 0.5))
    kinds = [kind for kind in GRAY_FAULTS if random.random() < 0.5]
    # Simulated values are small, so the threshold for large messages is lowered, and the bandwidth is scaled
    # down in proportion.
    limits = replace(plan.limits, max_urgent_bytes=random.choice((2_000, 10_000, 65_536)))
    slowest_bytes_per_ms = min_bandwidth_bytes_per_ms(limits, timing) / _SLOWEST_LINK_FACTOR
    return replace(
        plan,
        limits=replace(limits, slowest_link_bytes_per_ms=slowest_bytes_per_ms),
        timing=replace(timing, disk_timeout_ms=disk_timeout_ms),
        fault_rates=(*plan.fault_rates, *((kind, per_second) for kind in kinds)),
        gray_failure=random.choice(GRAY_FAILURE_TRIALS),
    )


def maybe_add_throttled_uplinks(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add uplinks that carry a node's heartbeats, but too few of its entries."""
    if plan.gray_failure or plan.size < 3 or not _flip_coin(random, probability=0.15):
        return plan
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.1, 0.5))
    return replace(
        plan, fault_rates=(*plan.fault_rates, (THROTTLE_UPLINK, per_second)), gray_failure=THROTTLE_UPLINK
    )


def maybe_add_avoided_leadership(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Run some or all servers with ``--avoid-leadership``."""
    if not _flip_coin(random, probability=0.2):
        return plan
    names = plan.server_names
    return replace(
        plan, avoiding_leadership=tuple(sorted(random.sample(names, random.randint(1, len(names)))))
    )


def min_bandwidth_bytes_per_ms(limits: RaftLimits, timing: RaftTiming) -> float:
    """Return the lowest bandwidth per connection at which large messages must not cause an election.

    The result scales with ``limits`` and ``timing``. For the defaults, it is about 5 Mbit/s, or 10 Mbit/s for
    both connections of a link.
    """
    heartbeat_tolerance_ms = timing.election_timeout_min_ms - timing.heartbeat_ms
    return limits.max_urgent_bytes / (_MAX_HEARTBEAT_DELAY_FRACTION * heartbeat_tolerance_ms)


def maybe_add_advanced_kv_operations(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add leases, transactions, watches and reads of earlier revisions."""
    if not _flip_coin(random, probability=0.4):
        return plan
    timeout_ms = plan.timing.election_timeout_max_ms
    features = FeaturesPlan(
        write_fraction=random.choice((0.3, 0.6, 0.9)),
        ttl_choices_ms=tuple(
            max(100, int(timeout_ms * random.uniform(0.1, factor))) for factor in (0.5, 1, 3, 6)
        ),
        retained_changes=random.choice((3, 20, 1000)),
        watch_interval_ms=random.choice((10.0, 100.0, timeout_ms)),
        work_limits=random.choice(WORK_LIMIT_CHOICES),
    )
    # Request compactions explicitly, because most runs make too few changes to trigger an automatic one.
    compactions = "compact", _draw_fault_rate(random, plan.timing, per_timeout=(0.3, 3))
    faults = (*plan.fault_rates, compactions)
    if random.random() < 0.4:
        # Make most processes yield after every one or two keys, and inject crashes and snapshots there.
        features = replace(features, slice_rows=(1, 2, 1, SLICE_ROWS))
        faults += (("strike_in_slice", _draw_fault_rate(random, plan.timing, per_timeout=(0.3, 2))),)
    return replace(plan, features=features, fault_rates=faults)


def maybe_add_low_memory(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add slow disks, and a memory limit so low that logs fill up while a snapshot is being taken."""
    if plan.gray_failure or plan.size < 3 or not plan.snapshots.trigger_bytes:
        return plan
    if not _flip_coin(random, probability=0.15):
        return plan
    faults = (*plan.fault_rates, ("slow_disk", _draw_fault_rate(random, plan.timing, per_timeout=(0.1, 0.5))))
    return replace(
        plan,
        memory_bytes=LOW_MEMORY_BYTES,
        max_value_bytes=2000,
        fault_rates=faults,
        gray_failure=SLOW_MEMBER_TRIAL,
    )


def maybe_add_divergent_logs(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add faults that make the logs diverge (``leader_faults.py``), for Paxos.

    These faults need five voters, because two of three are already a majority.
    """
    if not _flip_coin(random, probability=0.3):
        return plan
    # Retain at most two of the basic faults.
    other_faults = [(kind, rate) for kind, rate in plan.fault_rates if kind in FAULTS][:2]
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.1, 0.3))
    return replace(
        plan,
        size=5,
        spare_count=0,
        fault_rates=(*other_faults, ("divergent_logs", per_second)),
        snapshots=replace(plan.snapshots, trigger_bytes=0),
        replica_limits=ReplicaLimits(max_batch_commands=1),
    )


def maybe_add_scrambled_elections(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add Zab elections that choose the wrong node, or several (``election_faults.py``)."""
    if plan.size < 3 or not _flip_coin(random, probability=0.4):
        return plan
    per_second = _draw_fault_rate(random, plan.timing, per_timeout=(0.3, 1))
    return replace(plan, fault_rates=(*plan.fault_rates, (SCRAMBLED_ELECTION_FAULT, per_second)))


def maybe_add_upgrade(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Let some clusters start at the oldest feature level, and raise it while faults occur."""
    if plan.bootstrap_window_ms or random.random() >= 0.2:
        return plan
    return replace(plan, upgraded_at_ms=random.uniform(0.1, 0.7) * plan.duration_ms)


def maybe_add_snapshot_entry_limit(plan: SimulationPlan, random: Random) -> SimulationPlan:
    """Add the entry count trigger to some of the plans that take automatic snapshots."""
    if not plan.snapshots.trigger_bytes:
        return plan
    return replace(plan, snapshots=replace(plan.snapshots, trigger_entries=random.choice((0, 3, 20))))
