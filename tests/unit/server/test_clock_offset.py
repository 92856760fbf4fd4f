"""Tests that ``ClockOffsetMonitor`` doesn't blame a right clock."""

import pytest

from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.clock_offset import ClockOffsetMonitor

NOW_MS = 1_800_000_000_000
NODES = [NodeId(f"n{number}") for number in range(1, 6)]


def make_peers(*ahead_s: int, age_ms: int = 100, **fields: object) -> list[PeerView]:
    """Return n2, n3 and so on, with clocks so far ahead of n1's."""
    return [
        PeerView(node, "", True, None, {"clock_ms": NOW_MS + 1000 * seconds - age_ms, **fields}, age_ms)
        for node, seconds in zip(NODES[1:], ahead_s, strict=False)
    ]


def get_warning(voters: list[NodeId], peers: list[PeerView]) -> str:
    monitor = ClockOffsetMonitor(NODES[0])
    for _ in range(20):
        monitor.check(NOW_MS, voters, peers)
    return monitor.build_warnings().get("n1/clock", "")


@pytest.mark.parametrize(
    ("voter_count", "ahead_s"),
    [(1, []), (1, [90, 90]), (3, [10, 10]), (3, [0, 90]), (3, [8, 16]), (5, [0, 0, 90, 90]), (5, [0])],
)
def test_no_warning_if_majority_or_every_reporting_voter_agrees(voter_count: int, ahead_s: list[int]) -> None:
    assert not get_warning(NODES[:voter_count], make_peers(*ahead_s))


@pytest.mark.parametrize(("voter_count", "ahead_s"), [(2, [90]), (3, [90]), (4, [90, 90, 0]), (5, [90, 90])])
def test_warning_names_both_clocks_without_majority(voter_count: int, ahead_s: list[int]) -> None:
    warning = get_warning(NODES[:voter_count], make_peers(*ahead_s))
    assert "n1 is 90s behind that of n2, and no majority shows which is wrong" in warning


@pytest.mark.parametrize("voters", [NODES[:3], NODES[1:2]], ids=["voter", "learner"])
def test_clock_that_is_ahead_of_all_others_is_found(voters: list[NodeId]) -> None:
    assert "n1 is 90s ahead of most voters" in get_warning(voters, make_peers(-90, -90, clocks_ahead=["n1"]))


def test_old_reports_are_ignored() -> None:
    assert not get_warning(NODES[:3], make_peers(90, 90, age_ms=5_000))


def test_delayed_reports_are_not_mistaken_for_fast_local_clock() -> None:
    assert not get_warning(NODES[:3], make_peers(-15, -15, clocks_ahead=[]))
    assert get_warning(NODES[:3], make_peers(-15, -15, clocks_ahead=["n1"]))


def test_backlog_of_reports_after_each_pause_is_ignored() -> None:
    monitor = ClockOffsetMonitor(NODES[0])
    for ahead_s in [-60, -30, 0] * 10:
        monitor.check(NOW_MS, NODES[:3], make_peers(ahead_s, ahead_s, clocks_ahead=["n1"]))
        assert not monitor.build_warnings()
        assert not monitor.offset_ms
