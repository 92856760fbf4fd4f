"""Tests for the rules of a diagnosis that ``cluster/test_advice.py`` doesn't reach with running nodes."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftkv.protocol.diagnosis import NodeReport, PeerLink, RejectedData, Verdict, diagnose

VOTERS = ("n1", "n2", "n3", "n4", "n5")
WIPED = dict.fromkeys(VOTERS[:3], RejectedData(last_index=0, is_copy=False))


def make_survivor(node: str, **fields: Any) -> NodeReport:
    return NodeReport(node, "follower", voters=VOTERS, **{"rejected_peers": WIPED, **fields})


def test_repairing_node_is_never_the_survivor() -> None:
    repairing = make_survivor("n4", last_index=9, repairing=True)
    assert diagnose([repairing, make_survivor("n5", last_index=5)]).survivor == "n5"
    assert diagnose([repairing]).steps[-1] == "Otherwise, restore a backup."


def test_survivor_is_the_node_with_the_latest_term_even_if_its_log_is_shorter() -> None:
    later = make_survivor("n5", last_index=5, last_term=3)
    assert diagnose([make_survivor("n4", last_index=9, last_term=2), later]).survivor == "n5"


@pytest.mark.parametrize(
    ("data", "survivor"),
    [
        (RejectedData(5, is_copy=True), "n4"),
        (RejectedData(6, is_copy=True), ""),
        (RejectedData(1, False), ""),
    ],
)
def test_no_recovery_while_a_rejected_peer_may_be_ahead(data: RejectedData, survivor: str) -> None:
    report = make_survivor("n4", last_index=5, rejected_peers=WIPED | {"n5": data})
    assert diagnose([report]).survivor == survivor


@pytest.mark.parametrize(
    ("fields", "verdict"),
    [
        ({"store_id": "s", "group": "g2"}, Verdict.HEALTHY),
        ({}, Verdict.HEALTHY),
        ({"store_id": "s", "group": "g1"}, Verdict.TWO_CLUSTERS),
        ({"store_id": "t", "group": "g2"}, Verdict.TWO_CLUSTERS),
        ({"store_id": None}, Verdict.TWO_CLUSTERS),
    ],
)
def test_only_different_groups_of_one_store_may_respond(fields: dict[str, Any], verdict: Verdict) -> None:
    home = NodeReport("n1", "leader", term=9, cluster_id="a", store_id="s", group="g1")
    assert diagnose([home, NodeReport("n1", "leader", cluster_id="b", **fields)]).verdict is verdict


def make_members(count: int, **fields: Any) -> list[NodeReport]:
    """Return the reports of connected voters. n1 leads, unless ``fields`` has a role."""
    voters = VOTERS[:count]
    return [
        NodeReport(
            node,
            **{"role": "leader" if node == "n1" else "follower", **fields},
            voters=voters,
            links={peer: PeerLink(connected=True) for peer in voters if peer != node},
        )
        for node in voters
    ]


def test_two_leaders_of_one_term_are_clones_but_a_deposed_leader_is_not() -> None:
    n1, n2, n3 = make_members(3, term=5)
    assert diagnose([n1, replace(n2, role="leader"), n3]).verdict is Verdict.CLONED
    assert diagnose([n1, replace(n2, role="leader", term=4), n3]).is_available


@pytest.mark.parametrize("count", [1, 2, 3])
def test_cluster_without_a_spare_voter_is_healthy_and_says_how_to_grow(count: int) -> None:
    diagnosis = diagnose(make_members(count))
    assert diagnosis.verdict is Verdict.HEALTHY
    assert ("--join URL --add-self" in diagnosis.text) == (count < 3)


def test_growing_is_not_advised_if_a_member_only_lags() -> None:
    diagnosis = diagnose(make_members(3, catching_up={"n3": {}}))
    assert ("no node to spare" in diagnosis.cause, diagnosis.steps) == (True, [])


def test_corruption_that_prevents_elections_advises_silent_members_before_a_restore() -> None:
    n1, n2, _ = make_members(3, role="follower")
    links = {"n2": PeerLink(connected=True), "n3": PeerLink(connected=False)}
    reports = [replace(n1, links=links, repairing=True), replace(n2, links={"n1": PeerLink(connected=True)})]
    text = diagnose(reports, ["n3"]).text
    assert text.index("Keep all disks") < text.index("start or reconnect n3") < text.index("restore a backup")


def test_election_that_needs_no_repairing_voter_advises_no_restore() -> None:
    n1, n2, n3 = make_members(3, role="follower")
    assert "restore" not in diagnose([replace(n1, repairing=True), n2, n3]).text


@pytest.mark.parametrize("role", ["follower", "bootstrapping"])
def test_nodes_without_data_advise_to_keep_disks_before_a_restore(role: str) -> None:
    text = diagnose([NodeReport("n1", role, knows_members=False)], ["n2"]).text
    assert text.index("keep all disks") < text.index("restore a backup")


def test_node_that_waits_to_bootstrap_beside_a_cluster_is_told_to_join() -> None:
    diagnosis = diagnose([*make_members(3, cluster_id="a"), NodeReport("n4", "bootstrapping")])
    assert diagnosis.verdict is Verdict.HEALTHY
    assert "restart it with --join" in diagnosis.text
