"""Tests for simulated disk replacements and faults during bootstrap."""

from pathlib import Path
from random import Random

import pytest

from raftkv.consensus.types import Entry, EntryKind, Index, Term
from raftkv.sim import simulate_seed
from raftkv.sim.faults.swarm import (
    BOOTSTRAP_FAULT,
    DISK_REPLACEMENT_FAULTS,
    draw_base_plan,
    maybe_add_bootstrap_faults,
    maybe_add_disk_replacements,
)
from raftkv.sim.run import Simulation
from raftkv.sim.world.durable import ExpectedDiskState
from raftkv.sim.world.files import SimFileSystem, TornWriteMode

NAME = Path("/data/wal-1.log")


def test_some_simulation_plans_replace_disks_but_only_with_at_least_three_nodes() -> None:
    plans = [maybe_add_disk_replacements(draw_base_plan(Random(seed)), Random(seed)) for seed in range(200)]
    swapping = [
        plan for plan in plans if {kind for kind, _ in plan.fault_rates} & set(DISK_REPLACEMENT_FAULTS)
    ]
    assert 30 < len(swapping) < 100
    assert min(plan.size for plan in swapping) == 3


def test_most_simulation_plans_get_no_disk_replacement_and_most_get_no_bootstrap_fault() -> None:
    plans = [draw_base_plan(Random(seed)) for seed in range(50)]
    assert (
        sum(maybe_add_disk_replacements(plan, Random(seed)) is plan for seed, plan in enumerate(plans)) > 25
    )
    assert sum(maybe_add_bootstrap_faults(plan, Random(seed)) is plan for seed, plan in enumerate(plans)) > 25


@pytest.mark.deep
def test_cluster_serves_clients_after_initial_members_exit_during_bootstrap() -> None:
    """Each run ends by checking that the cluster serves clients."""
    seeds = [seed for seed in range(200) if BOOTSTRAP_FAULT in dict(Simulation(seed).plan.fault_rates)][:6]
    reports = [simulate_seed(seed) for seed in seeds]
    assert [report.failure for report in reports] == [None] * 6
    assert sum(report.probes["initial member ended before it joined"] for report in reports) > 5


def test_replaced_disk_contains_only_data_that_was_durable_at_backup() -> None:
    files = SimFileSystem(Random(0))
    file = files.create(NAME)
    file.append(b"one")
    file.sync()
    files.sync_directory(NAME.parent)
    file.append(b" and two")
    backup = files.copy_durable_files()
    file.sync()
    files.on_process_death()
    files.replace_all_files(backup)
    files.lose_power(TornWriteMode.KEPT)
    assert files.read(NAME) == b"one"
    files.replace_all_files({})
    files.lose_power(TornWriteMode.KEPT)
    assert files.list_directory(NAME.parent) == []


def test_checker_counts_log_entries_of_replaced_disk_toward_majority_until_next_replacement() -> None:
    entry = Entry(Index(1), Term(1), EntryKind.NOOP, 0, b"")
    disk = ExpectedDiskState([], entries=[entry])
    disk.record_disk_replacement(ExpectedDiskState([]), lost_entries=disk.entries)
    assert disk.get_log_for_majority_check(entry) == [entry]
    disk.record_disk_replacement(ExpectedDiskState([]))
    assert disk.get_log_for_majority_check(entry) == []
