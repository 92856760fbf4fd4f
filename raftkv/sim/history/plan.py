"""The randomized plan of a history simulation. Each run omits most faults and features (swarm testing).

An *archive* is the file in which a node stores the history of its keys. The workload writes two main kinds of
keys: a few long-lived *settings*, and many large, short-lived *jobs*.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

# An archive of this size never needs to evict history.
LARGE_ARCHIVE_BYTES = 1 << 30
# An archive of this size evicts history only if its disk is low on space, and then retains almost nothing.
MEDIUM_ARCHIVE_BYTES = 4 << 20
# An archive of this size fits the history of small settings, but not the history of jobs.
SETTINGS_ARCHIVE_BYTES = 192 << 10

# Faults that ``history_faults.py`` implements.
HISTORY_FAULTS = ("jump_clock", "flip_archive_bits", "lose_archive", "miss_changes")
TRANSIENT_FAULTS = ("short_of_space", "block_archive", "slow_archive")
# Faults that other simulations use too.
_GENERAL_FAULTS = ("power_cut", "kill", "mass_power_cut", "stop", "transfer", "pause", "isolate", "snapshot")


@dataclass(frozen=True, slots=True)
class HistoryPlan:
    """The plan of a history simulation. The default is a healthy cluster that retains its entire history."""

    duration_ms: float = 20_000.0
    # The number of nodes in the first (home) cluster.
    node_count: int = 3

    # Archive size limits, assigned to the servers round-robin. 0 means no archive.
    archive_limits_bytes: tuple[int, ...] = (LARGE_ARCHIVE_BYTES,)
    # How long an archive retains changes.
    archive_retention_ms: float = 86_400_000.0
    # Choices for the log size that triggers a snapshot (0: never). Each cluster draws one.
    snapshot_bytes_choices: tuple[int, ...] = (0,)
    # The size of a setting's value.
    value_bytes: int = 20

    # Whether the workload includes jobs, and keys with a lease.
    has_jobs: bool = False
    # Whether the workload purges (erases) the history of some keys.
    has_purges: bool = False

    # (kind, faults per second) pairs, as in ``SimulationPlan``.
    fault_rates: tuple[tuple[str, float], ...] = ()

    adds_second_group: bool = False

    # Whether the second group (cluster) is removed from the store and then added again.
    removes_second_group: bool = False
    # Whether a group is restored from a backup.
    restores_group: bool = False

    replaces_member: bool = False

    # Whether the disks are small. If so, the nodes check their free space more often.
    has_small_disks: bool = False


def draw_plan(random: Random) -> HistoryPlan:
    def chance(probability: float) -> bool:
        return random.random() < probability

    duration_ms = random.uniform(10_000, 30_000)
    archive_limits_bytes, value_bytes, has_jobs = random.choice(
        (
            # Nothing is evicted.
            ((LARGE_ARCHIVE_BYTES,), 20, False),
            # Some archives evict the history of jobs.
            ((SETTINGS_ARCHIVE_BYTES, SETTINGS_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES), 20, True),
            # Some archives are disabled, or too small even for the settings.
            ((0, 64 << 10, 96 << 10, LARGE_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES), 1_500, chance(0.3)),
        )
    )
    kinds = [kind for kind in HISTORY_FAULTS if chance(0.4)] + [
        kind for kind in _GENERAL_FAULTS if chance(0.2)
    ]
    adds_second_group = chance(0.3)
    return HistoryPlan(
        duration_ms=duration_ms,
        node_count=random.choice((1, 3, 3)),
        archive_limits_bytes=tuple(random.sample(archive_limits_bytes, len(archive_limits_bytes))),
        archive_retention_ms=6_000.0 if chance(0.1) else HistoryPlan().archive_retention_ms,
        snapshot_bytes_choices=(0, 30_000),
        value_bytes=value_bytes,
        has_jobs=has_jobs,
        has_purges=chance(0.5),
        # On average, each kind of fault occurs one to three times per run.
        fault_rates=tuple((kind, random.uniform(1, 3) / duration_ms * 1000) for kind in kinds),
        adds_second_group=adds_second_group,
        removes_second_group=adds_second_group and chance(0.4),
        restores_group=chance(0.2),
        replaces_member=chance(0.25),
    )


def maybe_add_transient_faults(plan: HistoryPlan, random: Random) -> HistoryPlan:
    """Add temporary disk space shortages, and blocked or slow archives, to half of the plans."""
    if random.random() < 0.5:
        return plan
    kinds = random.sample(TRANSIENT_FAULTS, random.randint(1, len(TRANSIENT_FAULTS)))
    faults = tuple((kind, random.uniform(1, 4) / plan.duration_ms * 1000) for kind in kinds)
    return replace(
        plan,
        archive_limits_bytes=tuple(
            min(limit_bytes, MEDIUM_ARCHIVE_BYTES) for limit_bytes in plan.archive_limits_bytes
        ),
        fault_rates=plan.fault_rates + faults,
        has_small_disks=True,
    )
