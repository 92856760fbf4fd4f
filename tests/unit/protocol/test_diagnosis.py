"""Tests for the rules of a diagnosis that ``cluster/test_advice.py`` doesn't reach with running nodes."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.protocol.diagnosis import NodeReport, RejectedData, Verdict, diagnose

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
