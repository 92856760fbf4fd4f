"""Tests for ``CatchUpMonitor``: which peer reports it trusts, and when it advises waiting."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.consensus.types import Membership, NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.catch_up import CatchUpMonitor

TERM = 2
PROGRESS = {"missing_entries": 9, "needs_snapshot": False, "snapshot_bytes": 0, "received_bytes": 0}


def make_monitor(
    *, leader_term: int = TERM, member_report: dict[str, Any] | None = None, member_report_age_ms: float = 0.0
) -> CatchUpMonitor:
    """Return the monitor of n2, a follower of n1. Of five voters, n3 is catching up, and two are down."""
    leader_status = {"leader": "n1", "term": leader_term, "catching_up": {"n3": PROGRESS}}
    member_status = {"leader": "n1", **(member_report or {})}
    views = [
        PeerView(NodeId("n1"), "a:1", True, None, leader_status, 0.0),
        PeerView(NodeId("n3"), "c:3", True, None, member_status, member_report_age_ms),
    ]
    membership = Membership.from_voters("n1", "n2", "n3", "n4", "n5")
    node = SimpleNamespace(
        node_id="n2", leader="n1", role=None, current_term=TERM, commit_index=100, membership=membership
    )
    context: Any = SimpleNamespace(
        replica=SimpleNamespace(node=node, disk_full_reason=""),
        network=SimpleNamespace(get_peer_views=lambda: views),
        metrics=SimpleNamespace(events=None),
    )
    snapshots: Any = None
    return CatchUpMonitor(context, snapshots)


def test_follower_repeats_the_leaders_report() -> None:
    assert set(make_monitor().build_warnings()) == {"n3/catching_up", "quorum_catching_up"}


@pytest.mark.parametrize(("last_index", "expected"), [(40, 60), (95, 9), (120, 9), ("40", 9)])
def test_member_lacks_at_least_what_follows_its_last_entry(last_index: object, expected: int) -> None:
    progress = make_monitor(member_report={"last_index": last_index}).get_progress()
    assert progress[NodeId("n3")]["missing_entries"] == expected


def test_report_from_an_earlier_term_is_ignored() -> None:
    assert make_monitor(leader_term=TERM - 1).get_progress() == {}


@pytest.mark.parametrize("fault", [{"member_report_age_ms": 3_000}, {"member_report": {"leader": None}}])
def test_silent_or_partitioned_member_is_no_spare_but_causes_no_warning(fault: dict[str, Any]) -> None:
    monitor = make_monitor(**fault)
    assert list(monitor.get_progress()) == ["n3"]
    assert monitor.build_warnings() == {}


def test_waiting_is_not_advised_for_a_member_with_a_full_disk() -> None:
    assert set(make_monitor(member_report={"disk_full": True}).build_warnings()) == {"n3/catching_up"}
