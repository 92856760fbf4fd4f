"""The randomized plan of a history simulation. A typical run omits most faults and features (swarm testing).

An *archive* is the file in which a node stores the history of its keys. The workload writes a few long-lived
keys and, in some plans, many large, short-lived keys, most of which are queue jobs.
"""

from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

# An archive of this size never needs to evict history.
LARGE_ARCHIVE_BYTES = 1 << 30
# An archive of this size evicts history only if its disk is low on space, and then retains almost nothing.
MEDIUM_ARCHIVE_BYTES = 4 << 20
# An archive of this size fits the history of long-lived keys with small values, but not the history of jobs.
SMALL_ARCHIVE_BYTES = 192 << 10
# An archive of this size fits the last ten versions of each flooded key, but not a whole flood.
FLOOD_ARCHIVE_BYTES = 512 << 10
# The memory for unwritten changes in a plan with floods. One flood overflows it.
FLOOD_BUFFER_BYTES = 128 << 10

# Clock jumps, and faults that cost a node some of its history. See ``history_faults.py``.
HISTORY_FAULTS = ("jump_clock", "flip_archive_bits", "lose_archive", "miss_changes")
# Faults from the same module that hinder an archive for only a few seconds.
TRANSIENT_FAULTS = ("short_of_space", "block_archive", "slow_archive")
# Faults that other simulations use too.
_GENERAL_FAULTS = ("power_cut", "kill", "mass_power_cut", "stop", "transfer", "pause", "isolate", "snapshot")


@dataclass(frozen=True, slots=True)
class HistoryPlan:
    """The plan of a history simulation. The default is a healthy cluster that retains its entire history."""

    duration_ms: float = 20_000.0
    # The number of nodes in the home cluster.
    node_count: int = 3

    # Archive size limits, assigned to the servers round-robin. 0 means no archive.
    archive_limits_bytes: tuple[int, ...] = (LARGE_ARCHIVE_BYTES,)
    # How long an archive retains changes.
    archive_retention_ms: float = 86_400_000.0
    # Choices for the log size that triggers a snapshot (0: never). Each group draws one.
    snapshot_bytes_choices: tuple[int, ...] = (0,)
    # The value size for plain puts of long-lived keys.
    value_bytes: int = 20

    # Whether the workload includes jobs, and keys with a lease.
    has_jobs: bool = False
    # Whether it has bursts of large writes, which arrive too suddenly to be delayed.
    has_floods: bool = False
    # Whether the workload purges (erases) the history of some keys.
    has_purges: bool = False

    # (kind, faults per second) pairs, as in ``SimulationPlan``.
    fault_rates: tuple[tuple[str, float], ...] = ()

    # Whether a second group joins the store, and takes over some shards.
    adds_second_group: bool = False

    # Whether the second group is removed from the store and then added again.
    removes_second_group: bool = False
    # Whether a group is restored from a backup.
    restores_group: bool = False

    # Whether a spare server replaces a member of the home group.
    replaces_member: bool = False

    # Whether the disks are small. If so, the nodes check their free space more often.
    has_small_disks: bool = False


class _ArchiveSizeProfile(NamedTuple):
    """Archive sizes, and the workload that goes with them. The fields are those of ``HistoryPlan``."""

    archive_limits_bytes: tuple[int, ...]
    value_bytes: int
    has_jobs: bool


def _draw_faults_per_s(random: Random, duration_ms: float, *, max_per_run: int) -> float:
    """Draw a rate at which a fault occurs, on average, between once and ``max_per_run`` times per run."""
    return random.uniform(1, max_per_run) / duration_ms * 1000


def draw_plan(random: Random) -> HistoryPlan:
    def chance(probability: float) -> bool:
        return random.random() < probability

    duration_ms = random.uniform(10_000, 30_000)
    evicts_nothing = _ArchiveSizeProfile((LARGE_ARCHIVE_BYTES,), value_bytes=20, has_jobs=False)
    evicts_jobs = _ArchiveSizeProfile(
        (SMALL_ARCHIVE_BYTES, SMALL_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES), value_bytes=20, has_jobs=True
    )
    # Some archives are disabled, or too small even for the long-lived keys.
    evicts_long_lived_keys = _ArchiveSizeProfile(
        (0, 64 << 10, 96 << 10, LARGE_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES),
        value_bytes=1_500,
        has_jobs=chance(0.3),
    )
    profile = random.choice((evicts_nothing, evicts_jobs, evicts_long_lived_keys))

    fault_kinds = [kind for kind in HISTORY_FAULTS if chance(0.4)]
    fault_kinds += [kind for kind in _GENERAL_FAULTS if chance(0.2)]
    adds_second_group = chance(0.3)
    node_count = random.choice((1, 3, 3))
    shuffled_limits_bytes = random.sample(profile.archive_limits_bytes, len(profile.archive_limits_bytes))
    return HistoryPlan(
        duration_ms=duration_ms,
        node_count=node_count,
        archive_limits_bytes=tuple(shuffled_limits_bytes),
        archive_retention_ms=6_000.0 if chance(0.1) else HistoryPlan().archive_retention_ms,
        snapshot_bytes_choices=(0, 30_000),
        value_bytes=profile.value_bytes,
        has_jobs=profile.has_jobs,
        has_purges=chance(0.5),
        fault_rates=tuple(
            (kind, _draw_faults_per_s(random, duration_ms, max_per_run=3)) for kind in fault_kinds
        ),
        adds_second_group=adds_second_group,
        removes_second_group=adds_second_group and chance(0.4),
        restores_group=chance(0.2),
        replaces_member=chance(0.25),
    )


def maybe_add_floods(plan: HistoryPlan, random: Random) -> HistoryPlan:
    """Add floods to a third of the plans with small values."""
    if plan.value_bytes != HistoryPlan().value_bytes or random.random() > 1 / 3:
        return plan
    limits_bytes = (FLOOD_ARCHIVE_BYTES, random.choice((FLOOD_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES)))
    return replace(plan, has_floods=True, archive_limits_bytes=limits_bytes)


def maybe_add_transient_faults(plan: HistoryPlan, random: Random) -> HistoryPlan:
    """Add temporary disk space shortages, and blocked or slow archives, to half of the plans."""
    if random.random() < 0.5:
        return plan
    kinds = random.sample(TRANSIENT_FAULTS, random.randint(1, len(TRANSIENT_FAULTS)))
    added_rates = tuple((kind, _draw_faults_per_s(random, plan.duration_ms, max_per_run=4)) for kind in kinds)
    return replace(
        plan,
        archive_limits_bytes=tuple(
            min(limit_bytes, MEDIUM_ARCHIVE_BYTES) for limit_bytes in plan.archive_limits_bytes
        ),
        fault_rates=plan.fault_rates + added_rates,
        has_small_disks=True,
    )
