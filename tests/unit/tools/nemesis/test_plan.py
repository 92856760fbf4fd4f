"""Tests for the random fault plans of the nemesis."""

from itertools import pairwise

import pytest

from tools.nemesis.plan import (
    DECK_COPIES,
    DURATION_S,
    GAP_S,
    MEMBERSHIP_FAULTS,
    NETWORK_FAULTS,
    REQUIRED_CAPABILITY,
    SINGLE_GROUP_FAULTS,
    Capability,
    Fault,
    FaultKind,
    FaultPlanner,
    FaultWindow,
)

ALL_CAPABILITIES = frozenset(Capability)


def draw_plan(
    seed: int, nodes: int = 5, rounds: int = 6, capabilities: frozenset[Capability] = ALL_CAPABILITIES
) -> list[FaultWindow]:
    planner = FaultPlanner(seed)
    return [window for _ in range(rounds) for window in planner.plan_round(nodes, 60.0, capabilities)]


def faults(windows: list[FaultWindow]) -> list[Fault]:
    return [fault for window in windows for fault in window.faults]


def test_fault_plan_is_determined_by_seed() -> None:
    assert draw_plan(1) == draw_plan(1)
    assert draw_plan(1) != draw_plan(2)


def test_first_planned_faults_cover_every_kind_with_its_configured_count() -> None:
    copies = {kind: count for kind, count in DECK_COPIES.items() if kind in SINGLE_GROUP_FAULTS}
    deck = len(SINGLE_GROUP_FAULTS) + sum(count - 1 for count in copies.values())
    drawn_kinds = [fault.kind for fault in faults(draw_plan(3))][:deck]
    assert len(drawn_kinds) == deck
    assert set(drawn_kinds) == SINGLE_GROUP_FAULTS
    assert {kind: drawn_kinds.count(kind) for kind in copies} == copies


@pytest.mark.parametrize("nodes", [3, 5])
def test_each_fault_targets_expected_number_of_distinct_nodes(nodes: int) -> None:
    counts = {
        FaultKind.KILL_ALL: {nodes},
        FaultKind.ROLLING_RESTART: {nodes},
        FaultKind.PAUSE_MAJORITY: {nodes // 2 + 1},
        FaultKind.SPLIT: {nodes // 2},
        FaultKind.BRIDGE: {nodes // 2},
        FaultKind.CUT_PAIR: {2},
        FaultKind.ONE_WAY: {2},
        FaultKind.RESTART_STORM: set(range(2, nodes + 1)),
    }
    for fault in faults(draw_plan(4, nodes, rounds=20)):
        assert set(fault.ranks) <= set(range(nodes))
        assert len(set(fault.ranks)) == len(fault.ranks)
        assert len(fault.ranks) in counts.get(fault.kind, {1})


def test_bridge_fault_is_planned_for_five_nodes_but_not_three() -> None:
    assert FaultKind.BRIDGE not in {fault.kind for fault in faults(draw_plan(5, nodes=3))}
    assert FaultKind.BRIDGE in {fault.kind for fault in faults(draw_plan(5, nodes=5))}


def test_plan_omits_faults_that_need_missing_capabilities() -> None:
    kinds = {fault.kind for fault in faults(draw_plan(6, capabilities=frozenset()))}
    assert kinds == SINGLE_GROUP_FAULTS - REQUIRED_CAPABILITY.keys()


def test_bridge_fault_is_still_planned_when_cluster_sizes_alternate() -> None:
    """A fault kind that is impossible with three nodes stays pending until a round has five."""
    planner = FaultPlanner(7)
    drawn_kinds = [planner.plan_round(nodes, 60.0, ALL_CAPABILITIES) for _ in range(6) for nodes in (3, 5)]
    assert any(fault.kind is FaultKind.BRIDGE for windows in drawn_kinds[1::2] for fault in faults(windows))


@pytest.mark.parametrize("capabilities", [ALL_CAPABILITIES, frozenset()])
def test_two_minute_plan_includes_all_membership_faults(capabilities: frozenset[Capability]) -> None:
    """With the default options: a round of three nodes, and one of five."""
    planner = FaultPlanner(1)
    windows = [window for nodes in (3, 5) for window in planner.plan_round(nodes, 60.0, capabilities)]
    assert {fault.kind for fault in faults(windows)} >= MEMBERSHIP_FAULTS


def test_plan_contains_only_selected_fault_kinds() -> None:
    windows = FaultPlanner(12, MEMBERSHIP_FAULTS).plan_round(3, 60.0, ALL_CAPABILITIES)
    assert {fault.kind for fault in faults(windows)} == MEMBERSHIP_FAULTS
    windows = FaultPlanner(12, {FaultKind.BRIDGE}).plan_round(
        3, 30.0, ALL_CAPABILITIES
    )  # impossible with three nodes
    assert windows
    assert not faults(windows)


def test_fault_start_times_and_durations_are_within_bounds() -> None:
    for window in draw_plan(8, rounds=10):
        starts = [fault.start_s for fault in window.faults]
        assert all(start < window.duration_s for start in starts)
        gaps = [later - earlier for earlier, later in pairwise(starts)]
        assert all(GAP_S[0] <= gap <= GAP_S[1] for gap in gaps)
        assert all(DURATION_S[0] <= fault.duration_s <= DURATION_S[1] for fault in window.faults)


def test_plan_includes_overlapping_faults() -> None:
    windows = draw_plan(9)
    pairs = [pair for window in windows for pair in pairwise(window.faults)]
    assert any(earlier.start_s + earlier.duration_s > later.start_s for earlier, later in pairs)


def test_network_faults_target_leader_more_often_than_chance() -> None:
    on_leader = [
        fault.ranks[0] == 0 for fault in faults(draw_plan(10, rounds=30)) if fault.kind in NETWORK_FAULTS
    ]
    assert sum(on_leader) > 1.5 * len(on_leader) / 5


def test_round_lasts_requested_duration_plus_at_most_final_quiet_period() -> None:
    windows = FaultPlanner(11).plan_round(3, 60.0, ALL_CAPABILITIES)
    total_s = sum(window.duration_s + window.quiet_period_s for window in windows)
    assert 60.0 <= total_s < 60.0 + windows[-1].quiet_period_s + 1e-6


def test_three_node_plan_has_at_most_one_full_disk_or_member_removal_per_window() -> None:
    """A majority must always have disk space."""

    def most_in_a_window(nodes: int) -> int:
        windows = [window for seed in range(30) for window in draw_plan(seed, nodes)]
        kinds = [[fault.kind for fault in window.faults] for window in windows]
        assert set().union(*kinds) >= {FaultKind.FULL_DISK, FaultKind.REMOVE_MEMBER}
        return max(
            window_kinds.count(FaultKind.FULL_DISK) + window_kinds.count(FaultKind.REMOVE_MEMBER)
            for window_kinds in kinds
        )

    assert most_in_a_window(nodes=3) == 1
    assert most_in_a_window(nodes=5) > 1
