"""Tests for the random fault plans of the nemesis."""

from __future__ import annotations

from itertools import pairwise

import pytest

from tools.nemesis.plan import (
    COPIES,
    DURATION_S,
    GAP_S,
    MEMBERSHIP_FAULTS,
    NETWORK_FAULTS,
    ONE_GROUP,
    REQUIRED,
    Capability,
    Fault,
    Kind,
    Planner,
    Window,
)

ALL = frozenset(Capability)


def drawn(
    seed: int, nodes: int = 5, rounds: int = 6, capabilities: frozenset[Capability] = ALL
) -> list[Window]:
    planner = Planner(seed)
    return [window for _ in range(rounds) for window in planner.round(nodes, 60.0, capabilities)]


def faults(windows: list[Window]) -> list[Fault]:
    return [fault for window in windows for fault in window.faults]


def test_fault_plan_is_determined_by_seed() -> None:
    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)


def test_first_planned_faults_cover_every_kind_with_its_configured_count() -> None:
    copies = {kind: count for kind, count in COPIES.items() if kind in ONE_GROUP}
    deck = len(ONE_GROUP) + sum(count - 1 for count in copies.values())
    drawn_kinds = [fault.kind for fault in faults(drawn(3))][:deck]
    assert len(drawn_kinds) == deck
    assert set(drawn_kinds) == ONE_GROUP
    assert {kind: drawn_kinds.count(kind) for kind in copies} == copies


@pytest.mark.parametrize("nodes", [3, 5])
def test_each_fault_targets_expected_number_of_distinct_nodes(nodes: int) -> None:
    counts = {
        Kind.KILL_ALL: {nodes},
        Kind.ROLLING_RESTART: {nodes},
        Kind.PAUSE_MAJORITY: {nodes // 2 + 1},
        Kind.SPLIT: {nodes // 2},
        Kind.BRIDGE: {nodes // 2},
        Kind.CUT_PAIR: {2},
        Kind.ONE_WAY: {2},
        Kind.RESTART_STORM: set(range(2, nodes + 1)),
    }
    for fault in faults(drawn(4, nodes, rounds=20)):
        assert set(fault.ranks) <= set(range(nodes))
        assert len(set(fault.ranks)) == len(fault.ranks)
        assert len(fault.ranks) in counts.get(fault.kind, {1})


def test_bridge_fault_is_planned_for_five_nodes_but_not_three() -> None:
    assert Kind.BRIDGE not in {fault.kind for fault in faults(drawn(5, nodes=3))}
    assert Kind.BRIDGE in {fault.kind for fault in faults(drawn(5, nodes=5))}


def test_plan_omits_faults_that_need_missing_capabilities() -> None:
    kinds = {fault.kind for fault in faults(drawn(6, capabilities=frozenset()))}
    assert kinds == ONE_GROUP - REQUIRED.keys()


def test_bridge_fault_is_still_planned_when_cluster_sizes_alternate() -> None:
    """A fault kind that is impossible with three nodes stays pending until a round has five."""
    planner = Planner(7)
    drawn_kinds = [planner.round(nodes, 60.0, ALL) for _ in range(6) for nodes in (3, 5)]
    assert any(fault.kind is Kind.BRIDGE for windows in drawn_kinds[1::2] for fault in faults(windows))


@pytest.mark.parametrize("capabilities", [ALL, frozenset()])
def test_two_minute_plan_includes_all_membership_faults(capabilities: frozenset[Capability]) -> None:
    """With the default options: a round of three nodes, and one of five."""
    planner = Planner(1)
    windows = [window for nodes in (3, 5) for window in planner.round(nodes, 60.0, capabilities)]
    assert {fault.kind for fault in faults(windows)} >= MEMBERSHIP_FAULTS


def test_plan_contains_only_selected_fault_kinds() -> None:
    windows = Planner(12, MEMBERSHIP_FAULTS).round(3, 60.0, ALL)
    assert {fault.kind for fault in faults(windows)} == MEMBERSHIP_FAULTS
    windows = Planner(12, {Kind.BRIDGE}).round(3, 30.0, ALL)  # impossible with three nodes
    assert windows
    assert not faults(windows)


def test_fault_start_times_and_durations_are_within_bounds() -> None:
    for window in drawn(8, rounds=10):
        starts = [fault.start_s for fault in window.faults]
        assert all(start < window.duration_s for start in starts)
        gaps = [later - earlier for earlier, later in pairwise(starts)]
        assert all(GAP_S[0] <= gap <= GAP_S[1] for gap in gaps)
        assert all(DURATION_S[0] <= fault.duration_s <= DURATION_S[1] for fault in window.faults)


def test_plan_includes_overlapping_faults() -> None:
    windows = drawn(9)
    pairs = [pair for window in windows for pair in pairwise(window.faults)]
    assert any(earlier.start_s + earlier.duration_s > later.start_s for earlier, later in pairs)


def test_network_faults_target_leader_more_often_than_chance() -> None:
    on_leader = [
        fault.ranks[0] == 0 for fault in faults(drawn(10, rounds=30)) if fault.kind in NETWORK_FAULTS
    ]
    assert sum(on_leader) > 1.5 * len(on_leader) / 5


def test_round_lasts_requested_duration_plus_at_most_final_calm_period() -> None:
    windows = Planner(11).round(3, 60.0, ALL)
    total_s = sum(window.duration_s + window.calm_s for window in windows)
    assert 60.0 <= total_s < 60.0 + windows[-1].calm_s + 1e-6


def test_three_node_window_has_at_most_one_full_disk_or_member_removal() -> None:
    """A majority must always have disk space."""

    def most_in_a_window(nodes: int) -> int:
        windows = [window for seed in range(30) for window in drawn(seed, nodes)]
        kinds = [[fault.kind for fault in window.faults] for window in windows]
        assert set().union(*kinds) >= {Kind.FULL_DISK, Kind.REMOVE_MEMBER}
        return max(
            window_kinds.count(Kind.FULL_DISK) + window_kinds.count(Kind.REMOVE_MEMBER)
            for window_kinds in kinds
        )

    assert most_in_a_window(nodes=3) == 1
    assert most_in_a_window(nodes=5) > 1
