"""Tests for the events and views that ``raftkv status --watch`` derives from successive status reports."""

import io
from typing import Any

import pytest
from rich.console import Console

from raftkv.cli.admin.cluster_observer import (
    ClusterObserver,
    ObservedNode,
    compute_apply_lag,
    diagnose_nodes,
    find_leader,
)
from raftkv.cli.admin.status_table import (
    format_plain_table,
    render_live_view,
    render_notes,
)
from tests.support.cli.reports import NODES, make_status_report


class ObserverHarness:
    """A ``ClusterObserver`` with a manual clock; ``events`` lists the text of its events."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.observer = ClusterObserver(NODES, self.now_s)

    def report_status(self, node: str, role: str, term: int, leader: str | None = None, **more: Any) -> None:
        self.observer.record_status(node, make_status_report(node, role, term, leader, **more), self.now_s)

    def lose(self, node: str) -> None:
        self.observer.record_unreachable(node, "connection refused", self.now_s)

    @property
    def events(self) -> list[str]:
        return [event.text for event in self.observer.events]


@pytest.fixture
def stable_cluster() -> ObserverHarness:
    harness = ObserverHarness()
    harness.report_status("n1", "leader", 3, "n1")
    harness.report_status("n2", "follower", 3, "n1")
    harness.report_status("n3", "follower", 3, "n1")
    return harness


def test_first_poll_emits_single_event_naming_leader(stable_cluster: ObserverHarness) -> None:
    assert stable_cluster.events == ["n1 is the leader, term 3"]


def test_commit_progress_alone_emits_no_event(stable_cluster: ObserverHarness) -> None:
    for role, node in (("leader", "n1"), ("follower", "n2"), ("follower", "n3")):
        stable_cluster.report_status(node, role, 3, "n1", commit=500)
    assert len(stable_cluster.events) == 1


def test_stuck_log_emits_one_event_and_recovers_only_with_leader(stable_cluster: ObserverHarness) -> None:
    stable_cluster.report_status("n1", "leader", 3, "n1", log_stuck=True)
    stable_cluster.report_status("n2", "follower", 3, "n1", log_stuck=True)
    stable_cluster.report_status("n3", "follower", 4)
    assert stable_cluster.events[1:] == ["the log is stuck, and writes time out", "no leader responds"]
    stable_cluster.report_status("n3", "leader", 4, "n3")
    assert stable_cluster.events[-1] == "the log is no longer stuck"


def test_former_leader_is_not_called_leader_in_unreachable_event(stable_cluster: ObserverHarness) -> None:
    stable_cluster.report_status("n1", "follower", 3)
    stable_cluster.lose("n1")
    assert stable_cluster.events[-1] == "n1 doesn't respond: connection refused"


def test_failover_emits_outage_election_new_leader_and_recovery_events(
    stable_cluster: ObserverHarness,
) -> None:
    stable_cluster.now_s += 0.25
    stable_cluster.lose("n1")
    stable_cluster.report_status("n2", "candidate", 4)
    stable_cluster.now_s += 0.25
    stable_cluster.lose("n1")
    stable_cluster.report_status("n2", "leader", 4, "n2")
    stable_cluster.now_s += 9.5
    stable_cluster.report_status("n1", "follower", 4, "n2")
    assert stable_cluster.events[1:] == [
        "n1, the leader, doesn't respond: connection refused",
        "no leader responds",
        "n2 started an election, term 4",
        "n2 is the leader, term 4 (n1 was last seen as leader 0.5 s ago)",
        "n1 is back after 9.8 s",
    ]


def test_leader_with_stale_term_is_shown_as_old_leader(stable_cluster: ObserverHarness) -> None:
    stable_cluster.report_status("n2", "leader", 4, "n2")
    stable_cluster.report_status("n1", "leader", 3, "n1")
    leader = find_leader(stable_cluster.observer.nodes)
    assert leader is not None
    assert leader.node_id == "n2"
    assert "old leader" in format_plain_table(stable_cluster.observer.nodes, stable_cluster.now_s)
    assert stable_cluster.events[1:] == ["n2 is the leader, term 4 (n1 was last seen as leader 0.0 s ago)"]


def test_no_leader_is_found_once_candidate_has_higher_term(stable_cluster: ObserverHarness) -> None:
    stable_cluster.report_status("n2", "candidate", 4)
    assert find_leader(stable_cluster.observer.nodes) is None
    assert stable_cluster.events[1:] == ["n2 started an election, term 4", "no leader responds"]


def test_looking_node_is_shown_in_table_and_events(stable_cluster: ObserverHarness) -> None:
    stable_cluster.report_status("n2", "looking", 3)
    assert "looking" in format_plain_table(stable_cluster.observer.nodes, stable_cluster.now_s)
    assert stable_cluster.events[1:] == ["n2 is looking for a leader, term 3"]


def test_node_unreachable_on_first_poll_is_reported() -> None:
    harness = ObserverHarness()
    harness.lose("n1")
    harness.report_status("n2", "follower", 3, "n3")
    harness.report_status("n3", "leader", 3, "n3")
    assert harness.events == ["n1 doesn't respond: connection refused", "n3 is the leader, term 3"]


def test_no_leader_event_is_emitted_once_across_polls() -> None:
    harness = ObserverHarness()
    for _ in range(2):
        for node in NODES:
            harness.report_status(node, "follower", 3)
    assert harness.events == ["no leader responds"]


def test_same_leader_is_announced_again_after_outage(stable_cluster: ObserverHarness) -> None:
    stable_cluster.lose("n1")
    stable_cluster.now_s += 2
    stable_cluster.report_status("n1", "leader", 3, "n1")
    assert stable_cluster.events[-2:] == [
        "n1 is back after 2.0 s",
        "n1 is the leader, term 3 (n1 was last seen as leader 2.0 s ago)",
    ]


def test_event_list_is_capped_at_200(stable_cluster: ObserverHarness) -> None:
    for _ in range(500):
        stable_cluster.lose("n2")
        stable_cluster.report_status("n2", "follower", 3, "n1")
    assert len(stable_cluster.events) == 200


@pytest.mark.parametrize(("applied", "expected"), [(10, 0), (4, 6), (12, 0)])
def test_apply_lag_is_distance_behind_leader_and_never_negative(
    stable_cluster: ObserverHarness, applied: int, expected: int
) -> None:
    stable_cluster.report_status("n2", "follower", 3, "n1", last_applied=applied)
    views = stable_cluster.observer.nodes
    assert compute_apply_lag(views[1], find_leader(views)) == expected


def test_node_that_avoids_leadership_is_noted_and_counts_as_healthy(stable_cluster: ObserverHarness) -> None:
    summary = diagnose_nodes(stable_cluster.observer.nodes)
    stable_cluster.report_status("n3", "follower", 3, "n1", avoids_leadership=True)
    nodes = stable_cluster.observer.nodes
    assert [line.plain for line in render_notes(nodes)] == ["n3 avoids leadership (--avoid-leadership)"]
    assert diagnose_nodes(nodes) == summary


def test_plain_table_has_rows_for_reachable_and_unreachable_nodes(stable_cluster: ObserverHarness) -> None:
    stable_cluster.lose("n3")
    links = {"n2": {"connected": True}, "n3": {"connected": False}}
    stable_cluster.report_status(
        "n1", "leader", 3, "n1", links=links, consensus="paxos", archive={"reach_ms": 650_000_000}
    )
    stable_cluster.report_status("n2", "follower", 3, "n1", consensus="raft", version="0.1.0")
    stable_cluster.now_s += 7
    assert format_plain_table(stable_cluster.observer.nodes, stable_cluster.now_s).splitlines() == [
        "NODE  ROLE         TERM  LEADER  COMMIT  APPLIED  LAST  LAG  REVISION  CONSENSUS  HISTORY  "
        "VERSION  LINKS",
        "n1    leader       3     n1      10      10       10    0    9         paxos      7d       "
        "-        n2 up, n3 DOWN",
        "n2    follower     3     n1      10      10       10    0    9         raft       -        "
        "0.1.0    n1 up, n3 up",
        "n3    unreachable  -     -       -       -        -     -    -         -          -        "
        "-        connection refused, 7 s ago",
    ]


def test_live_view_fits_80_columns_and_shows_newest_events(stable_cluster: ObserverHarness) -> None:
    for _ in range(20):
        stable_cluster.lose("n2")
        stable_cluster.report_status("n2", "follower", 3, "n1")
    stable_cluster.lose("n3")
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(
        render_live_view(
            stable_cluster.observer.nodes, stable_cluster.observer.events, stable_cluster.now_s, 80, 10
        )
    )
    lines = console.export_text().splitlines()
    assert lines[0].split() == [
        "NODE",
        "ROLE",
        "TERM",
        "LEADER",
        "COMMIT",
        "LAG",
        "HISTORY",
        "VERSION",
        "LINKS",
    ]
    assert lines[1].split()[-4:] == ["n2", "up,", "n3", "up"]
    assert "n3 is unreachable: connection refused, just now" in lines
    assert sum("respond" in line or "is back" in line for line in lines) == 10
    assert lines[-1].endswith("n3 doesn't respond: connection refused")


@pytest.mark.parametrize(
    ("down", "expected"),
    [
        ((), "Leader n1, term 3. 3 of 3 nodes up. The cluster tolerates the loss of 1 node."),
        (
            ("n2",),
            "Leader n1, term 3. 2 of 3 nodes up. The cluster has no node to spare.",
        ),
        (("n2", "n3"), "Leader n1, term 3. 1 of 3 nodes up. No quorum."),
    ],
)
def test_quorum_summary_states_how_many_failures_are_tolerated(down: tuple[str, ...], expected: str) -> None:
    links = {node: {"connected": node not in down} for node in ("n2", "n3")}
    view = ObservedNode("http://a", "n1", make_status_report("n1", "leader", 3, "n1", links=links), None, 0.0)
    diagnosis = diagnose_nodes([view])
    assert diagnosis.cause == expected
    assert bool(diagnosis.steps) == bool(down)
    assert all(node in diagnosis.steps[0] for node in down)


@pytest.mark.parametrize(
    ("voters", "outgoing", "down", "expected"),
    [
        ("n1 n2 n3", "", "", "5 of 5 nodes up. The cluster tolerates the loss of 1 node."),
        (
            "n1 n2 n3",
            "",
            "n4 n5",
            "3 of 5 nodes up. The cluster tolerates the loss of 1 more node.",
        ),
        ("n1 n2 n3", "", "n2 n3", "3 of 5 nodes up. No quorum."),
        (
            "n1 n2 n4",
            "n1 n2 n3",
            "n3",
            "4 of 5 nodes up. The cluster has no node to spare.",
        ),
    ],
)
def test_only_voters_count_toward_quorum_in_summary(
    voters: str, outgoing: str, down: str, expected: str
) -> None:
    links = {node: {"connected": node not in down} for node in ("n2", "n3", "n4", "n5")}
    status = make_status_report(
        "n1", "leader", 3, "n1", links=links, voters=voters.split(), outgoing=outgoing.split()
    )
    assert diagnose_nodes([ObservedNode("http://a", "n1", status, None, 0.0)]).cause.endswith(expected)


def test_malformed_status_report_is_rendered_without_error() -> None:
    observer = ClusterObserver(["e"], 0.0)
    observer.record_status("e", {"term": "x", "links": 7, "role": None, "commit_index": None}, 1.0)
    assert format_plain_table(observer.nodes, 1.0).splitlines()[1].split()[:3] == ["e", "None", "-"]


def test_catch_up_ends_only_while_the_member_is_connected() -> None:
    observer = ClusterObserver(["a"], 0)

    def poll(*, is_connected: bool, catching_up: list[str]) -> list[str]:
        report = {
            "node": "n1",
            "role": "leader",
            "term": 1,
            "links": {"n3": {"connected": is_connected}},
            "catching_up": {member: {} for member in catching_up},
        }
        return [event.text for event in observer.record_status("a", report, 1)]

    poll(is_connected=False, catching_up=[])
    assert poll(is_connected=True, catching_up=["n3"]) == ["n3 is catching up"]
    assert poll(is_connected=False, catching_up=[]) == []
    assert poll(is_connected=True, catching_up=["n3"]) == []
    assert poll(is_connected=True, catching_up=[]) == ["n3 has caught up"]
