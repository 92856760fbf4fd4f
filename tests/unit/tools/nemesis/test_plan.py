"""Random plans of faults."""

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


def test_a_seed_determines_the_plan() -> None:
    assert drawn(1) == drawn(1)
    assert drawn(1) != drawn(2)


def test_all_kinds_are_drawn_before_any_is_repeated() -> None:
    copies = {kind: count for kind, count in COPIES.items() if kind in ONE_GROUP}
    deck = len(ONE_GROUP) + sum(count - 1 for count in copies.values())
    drawn_kinds = [fault.kind for fault in faults(drawn(3))][:deck]
    assert len(drawn_kinds) == deck
    assert set(drawn_kinds) == ONE_GROUP
    assert {kind: drawn_kinds.count(kind) for kind in copies} == copies


@pytest.mark.parametrize("nodes", [3, 5])
def test_ranks(nodes: int) -> None:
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


def test_a_bridge_needs_five_nodes() -> None:
    assert Kind.BRIDGE not in {fault.kind for fault in faults(drawn(5, nodes=3))}
    assert Kind.BRIDGE in {fault.kind for fault in faults(drawn(5, nodes=5))}


def test_only_possible_kinds_are_drawn() -> None:
    kinds = {fault.kind for fault in faults(drawn(6, capabilities=frozenset()))}
    assert kinds == ONE_GROUP - REQUIRED.keys()


def test_a_kind_stays_in_the_deck_until_it_is_possible() -> None:
    """If rounds have three and five nodes in turn, those with five must have bridges."""
    planner = Planner(7)
    drawn_kinds = [planner.round(nodes, 60.0, ALL) for _ in range(6) for nodes in (3, 5)]
    assert any(fault.kind is Kind.BRIDGE for windows in drawn_kinds[1::2] for fault in faults(windows))


@pytest.mark.parametrize("capabilities", [ALL, frozenset()])
def test_two_minutes_have_all_membership_faults(capabilities: frozenset[Capability]) -> None:
    """With the default options: a round of three nodes, and one of five."""
    planner = Planner(1)
    windows = [window for nodes in (3, 5) for window in planner.round(nodes, 60.0, capabilities)]
    assert {fault.kind for fault in faults(windows)} >= MEMBERSHIP_FAULTS


def test_selected_kinds() -> None:
    windows = Planner(12, MEMBERSHIP_FAULTS).round(3, 60.0, ALL)
    assert {fault.kind for fault in faults(windows)} == MEMBERSHIP_FAULTS
    windows = Planner(12, {Kind.BRIDGE}).round(3, 30.0, ALL)  # impossible with three nodes
    assert windows
    assert not faults(windows)


def test_times() -> None:
    for window in drawn(8, rounds=10):
        starts = [fault.start_s for fault in window.faults]
        assert all(start < window.duration_s for start in starts)
        gaps = [later - earlier for earlier, later in pairwise(starts)]
        assert all(GAP_S[0] <= gap <= GAP_S[1] for gap in gaps)
        assert all(DURATION_S[0] <= fault.duration_s <= DURATION_S[1] for fault in window.faults)


def test_some_faults_overlap() -> None:
    windows = drawn(9)
    pairs = [pair for window in windows for pair in pairwise(window.faults)]
    assert any(one.start_s + one.duration_s > other.start_s for one, other in pairs)


def test_the_leader_is_preferred() -> None:
    on_leader = [
        fault.ranks[0] == 0 for fault in faults(drawn(10, rounds=30)) if fault.kind in NETWORK_FAULTS
    ]
    assert sum(on_leader) > 1.5 * len(on_leader) / 5


def test_the_length_of_a_round() -> None:
    windows = Planner(11).round(3, 60.0, ALL)
    whole = sum(window.duration_s + window.calm_s for window in windows)
    assert 60.0 <= whole < 60.0 + windows[-1].calm_s + 1e-6


def test_a_majority_always_has_disk_space() -> None:
    def most_in_a_window(nodes: int) -> int:
        windows = [window for seed in range(30) for window in drawn(seed, nodes)]
        kinds = [[fault.kind for fault in window.faults] for window in windows]
        assert set().union(*kinds) >= {Kind.FULL_DISK, Kind.REMOVE_MEMBER}
        return max(each.count(Kind.FULL_DISK) + each.count(Kind.REMOVE_MEMBER) for each in kinds)

    assert most_in_a_window(nodes=3) == 1
    assert most_in_a_window(nodes=5) > 1
