"""Tests for simulations with archives, and for the model that checks their point-in-time reads."""

import asyncio
from collections import Counter
from functools import partial

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import RevisionCompacted
from raftkv.sim import simulate_seed
from raftkv.sim.history.clients import RelativeTime
from raftkv.sim.history.model import (
    HistoryModel,
    KeyVersionRecord,
    ObservedVersion,
    ObservedWatchEvent,
    PendingRollback,
)
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.history.run import HistorySimulation
from raftkv.sim.history.workload import LONG_LIVED_KEYS, LONG_LIVED_SELECTOR
from raftkv.sim.probes import HISTORY_PROBES, PROBES
from raftkv.sim.report import run_and_report
from raftkv.sim.world.world import SimWorld
from raftkv.state_machine.commands.operations import Put
from tests.support.scale import scaled

KEY = b"color"
RED = ObservedVersion(1, b"red")
BLUE = ObservedVersion(2, b"blue")


@pytest.fixture
def model() -> HistoryModel:
    """The key became red at 10 ms, and blue at 20 ms. It is 30 ms now."""
    world = SimWorld(0)
    model = HistoryModel(world)
    for revision, value in (RED, BLUE):
        world.run(10.0 * revision)
        model.record_version(
            KEY, "cluster", KeyVersionRecord(revision, value, "ada", proposed_at_ms=world.now_ms)
        )
    world.run(30.0)
    return model


@pytest.mark.slow
def test_fault_free_simulation_serves_history_without_compacted_errors() -> None:
    report = run_and_report(HistorySimulation(0, plan=HistoryPlan(duration_ms=4_000.0)))
    assert report.failure is None, report.trace
    assert report.probes["member knows the past"]
    assert not report.outcomes["compacted"]


@pytest.mark.deep
def test_history_simulations_match_model_and_hit_every_history_coverage_probe() -> None:
    probes = Counter[str]()
    for seed in range(100):
        if seed >= scaled(8) and all(probes[name] for name in HISTORY_PROBES):
            break
        report = simulate_seed(seed, test_history=True)
        assert report.failure is None, f"seed {seed}: {report.failure}\n{report.trace}"
        probes.update(report.probes)
    assert [name for name in HISTORY_PROBES if not probes[name]] == []
    assert set(+probes) <= set(PROBES)


@pytest.mark.deep
def test_simulate_command_enables_history_by_default_for_eighth_seed() -> None:
    def hash_of(*options: str) -> str:
        result = CliRunner().invoke(
            main, ["simulate", "--seeds", "1", "--from", "7", "--jobs", "1", *options]
        )
        assert result.exit_code == 0, result.output
        return result.stdout.split()[-1]

    assert hash_of() == hash_of("--history") != hash_of("--no-history")


@pytest.mark.parametrize("shown", [None, BLUE, ObservedVersion(1, b"rod")])
def test_model_detects_wrong_version_in_point_in_time_read(
    model: HistoryModel, shown: ObservedVersion | None
) -> None:
    model.check_observed_version("n1", model.make_point_in_time_range("then", 15, 15), KEY, RED, 30)
    with pytest.raises(InvariantViolation, match="at then, not"):
        model.check_observed_version("n1", model.make_point_in_time_range("then", 15, 15), KEY, shown, 30)


def test_model_detects_members_that_disagree_about_ambiguous_point_in_time(model: HistoryModel) -> None:
    point_in_time = model.make_point_in_time_range("then", 15, 25)
    model.check_observed_version("n1", point_in_time, KEY, BLUE, 30)
    with pytest.raises(InvariantViolation, match="others"):
        model.check_observed_version("n2", point_in_time, KEY, RED, 30)


def test_model_detects_purged_version_in_responses_and_files(model: HistoryModel) -> None:
    model.record_purge(KEY, 25)
    model.check_observed_version(
        "n1", model.make_point_in_time_range("then", 15, 15), KEY, RED, 29
    )  # requested before the purge finished
    model.check_purged_values_erased("n1", b"..blue..")
    with pytest.raises(InvariantViolation, match="purged"):
        model.check_observed_version("n1", model.make_point_in_time_range("then", 15, 15), KEY, RED, 31)
    with pytest.raises(InvariantViolation, match="purged"):
        model.check_purged_values_erased("n1", b"..red..")


def test_model_detects_wrong_version_lists_diffs_watch_events_and_deletions(model: HistoryModel) -> None:
    model.check_listed_versions("n1", KEY, [KeyVersionRecord(*BLUE)], 30, complete_after_ms=15)
    with pytest.raises(InvariantViolation, match="lists"):
        model.check_listed_versions("n1", KEY, [KeyVersionRecord(*BLUE)], 30, complete_after_ms=5)
    with pytest.raises(InvariantViolation, match="no change"):
        model.check_key_omitted_from_diff(
            "n1",
            (model.make_point_in_time_range("then", 15, 15), model.make_point_during_request("now", 30)),
            KEY,
        )
    with pytest.raises(InvariantViolation, match="a watch"):
        model.check_watch_events(
            "n1", KEY, model.get_or_create_versions(KEY)[1], [ObservedWatchEvent(2, RED, BLUE)], 30
        )
    with pytest.raises(InvariantViolation, match="was deleted"):
        model.check_listed_deletion("n1", KEY, 2, 30)


def test_model_requires_rollback_to_restore_old_value_or_report_key_as_skipped(model: HistoryModel) -> None:
    rollback = PendingRollback(
        KEY.__eq__,
        model.make_point_in_time_range("then", 15, 15),
        model.make_point_during_request("now", 30),
        30,
    )
    model.pending_rollbacks += [rollback] * 3
    model.finish_and_check_rollback("n1", rollback, skipped=[KEY])
    with pytest.raises(InvariantViolation, match="reports a rollback"):
        model.finish_and_check_rollback("n1", rollback, skipped=[])
    with pytest.raises(InvariantViolation, match="wrongly changes"):
        model.record_version(KEY, "cluster", KeyVersionRecord(3, None))
    model.record_version(KEY, "cluster", KeyVersionRecord(3, b"red", proposed_at_ms=30))
    model.finish_and_check_rollback("n1", rollback, skipped=[])


class GroupRemoved(HistorySimulation):
    """A group joins, changes settings and leaves. The clocks are set back before it leaves, or afterwards."""

    def __init__(self, *, is_set_back_first: bool) -> None:
        super().__init__(0, plan=HistoryPlan(node_count=1, adds_second_group=True, duration_ms=0.0))
        self._is_set_back_first = is_set_back_first

    async def run_scenario(self) -> None:
        home = self.groups[0]
        operators = self.operators
        server = self.clusters.list_member_servers()[0]
        set_back = partial(home.faults.history.set_clock_skew, [server], -3_600_000.0)
        await asyncio.sleep(0.5)
        before = (await self.clients.fetch_and_check_diff(server, LONG_LIVED_SELECTOR, RelativeTime(1))).until
        await operators.add_second_group()
        await operators.move_random_shards_to_second_group()
        if self._is_set_back_first:
            set_back()
        for key in LONG_LIVED_KEYS:
            self.workload.submit_write(key, Put(key, self.workload.next_unique_value()))
        await asyncio.sleep(1.0)
        await operators.remove_second_group()
        if not self._is_set_back_first:
            set_back()
        await asyncio.sleep(1.0)
        with pytest.raises(RevisionCompacted, match="a group was removed"):
            await self.clients.fetch_and_check_diff(server, LONG_LIVED_SELECTOR, before)
        await self.run_final_checks()


@pytest.mark.slow
@pytest.mark.parametrize("is_set_back_first", [True, False])
def test_diff_from_before_group_removal_raises_revision_compacted_despite_clock_rewind(
    is_set_back_first: bool,
) -> None:
    report = run_and_report(GroupRemoved(is_set_back_first=is_set_back_first))
    assert report.failure is None, report.trace


class ClockSetBackDuringOutage(HistorySimulation):
    """The only node is down while its clock is set back. It can't know how long it was down."""

    def __init__(self) -> None:
        super().__init__(0, plan=HistoryPlan(node_count=1, duration_ms=0.0))

    async def run_scenario(self) -> None:
        server = self.clusters.list_member_servers()[0]
        key = LONG_LIVED_KEYS[0]
        for _ in range(2):
            await asyncio.sleep(3.0)
            self.workload.submit_write(key, Put(key, self.workload.next_unique_value()))
        await asyncio.sleep(0.5)
        self.groups[0].faults.stop()  # Or the node would be restarted early.
        server.kill()
        self.groups[0].faults.history.set_clock_skew([server], -15_000.0)
        await asyncio.sleep(6.0)
        server.start()
        await asyncio.sleep(0.2)
        diff = await self.clients.fetch_and_check_diff(server, LONG_LIVED_SELECTOR, RelativeTime(2_000))
        shown = diff.since.observed_versions[key]
        assert shown == self.clusters.model.versions_by_key[key][1].revision_and_value

        # Later, a relative time is exact again.
        self.workload.submit_write(key, Put(key, self.workload.next_unique_value()))
        await asyncio.sleep(10.0)
        assert self.clusters.were_clock_jumps_detected_since(self.world.now_ms - 5_000)


@pytest.mark.slow
def test_relative_time_may_reach_too_far_back_before_the_first_write_after_an_outage() -> None:
    report = run_and_report(ClockSetBackDuringOutage())
    assert report.failure is None, report.trace
