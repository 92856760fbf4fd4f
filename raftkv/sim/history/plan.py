"""The plan of a run with archives. As in ``swarm.py``, each run leaves most things out."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

# An archive of this size never has to make room.
LARGE_ARCHIVE_BYTES = 1 << 30
# An archive of this size only has to make room if its disk is short of space, and then keeps next to nothing.
MEDIUM_ARCHIVE_BYTES = 4 << 20
# An archive of this size has room for small settings, but not for jobs.
SETTINGS_ARCHIVE_BYTES = 192 << 10

# These faults are in ``history_faults.py``.
HISTORY_FAULTS = ("jump_clock", "flip_archive_bits", "lose_archive", "miss_changes")
TRANSIENT_FAULTS = ("short_of_space", "block_archive", "slow_archive")
_OTHER_FAULTS = ("power_cut", "kill", "mass_power_cut", "stop", "transfer", "pause", "isolate", "snapshot")


@dataclass(frozen=True, slots=True)
class HistoryPlan:
    """The plan of a run with archives. The default is a healthy cluster that keeps everything."""

    duration_ms: float = 20_000.0
    # The first cluster has this many nodes.
    size: int = 3

    # The servers get these size limits for their archives, in turn. 0 means no archive.
    archives: tuple[int, ...] = (LARGE_ARCHIVE_BYTES,)
    archive_ms: float = 86_400_000.0
    # Each cluster draws one of these sizes.
    snapshot_bytes: tuple[int, ...] = (0,)
    # Settings have values of this size.
    value_bytes: int = 20

    # The workload includes jobs, and keys with a lease.
    has_jobs: bool = False
    purges: bool = False

    # These are kinds of faults with their rates, as in ``SimulationPlan``.
    faults: tuple[tuple[str, float], ...] = ()

    # A second cluster joins the store.
    joins: bool = False

    # The second cluster leaves, and joins again.
    removes: bool = False
    restores: bool = False

    # A member is replaced.
    replaces: bool = False

    # The disks are small, and the nodes measure them often.
    has_small_disks: bool = False


def draw_plan(random: Random) -> HistoryPlan:
    def chance(share: float) -> bool:
        return random.random() < share

    duration_ms = random.uniform(10_000, 30_000)
    archives, value_bytes, has_jobs = random.choice(
        (
            ((LARGE_ARCHIVE_BYTES,), 20, False),
            ((SETTINGS_ARCHIVE_BYTES, SETTINGS_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES), 20, True),
            ((0, 64 << 10, 96 << 10, LARGE_ARCHIVE_BYTES, LARGE_ARCHIVE_BYTES), 1_500, chance(0.3)),
        )
    )
    kinds = [kind for kind in HISTORY_FAULTS if chance(0.4)] + [kind for kind in _OTHER_FAULTS if chance(0.2)]
    joins = chance(0.3)
    return HistoryPlan(
        duration_ms=duration_ms,
        size=random.choice((1, 3, 3)),
        archives=tuple(random.sample(archives, len(archives))),
        archive_ms=6_000.0 if chance(0.1) else HistoryPlan().archive_ms,
        snapshot_bytes=(0, 30_000),
        value_bytes=value_bytes,
        has_jobs=has_jobs,
        purges=chance(0.5),
        faults=tuple((kind, random.uniform(1, 3) / duration_ms * 1000) for kind in kinds),
        joins=joins,
        removes=joins and chance(0.4),
        restores=chance(0.2),
        replaces=chance(0.25),
    )


def with_transient_faults(plan: HistoryPlan, random: Random) -> HistoryPlan:
    """Gives half of the plans disks that become full, tight or slow, and archives that are blocked."""
    if random.random() < 0.5:
        return plan
    kinds = random.sample(TRANSIENT_FAULTS, random.randint(1, len(TRANSIENT_FAULTS)))
    faults = tuple((kind, random.uniform(1, 4) / plan.duration_ms * 1000) for kind in kinds)
    return replace(
        plan,
        archives=tuple(min(each, MEDIUM_ARCHIVE_BYTES) for each in plan.archives),
        faults=plan.faults + faults,
        has_small_disks=True,
    )
