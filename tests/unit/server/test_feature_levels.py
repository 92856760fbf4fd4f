"""Tests for the common feature level of the members, and for the version report."""

from typing import Any

import pytest

from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server import housekeeping
from raftkv.server.housekeeping import build_version_report, common_feature_level
from raftkv.state_machine.commands import feature_levels as kv_levels

N2 = NodeId("n2")
N3 = NodeId("n3")


def view(node: NodeId, status: dict[str, Any] | None, *, connected: bool = True) -> PeerView:
    return PeerView(node, "a:1", connected, None, status, None if status is None else 10.0)


@pytest.fixture(autouse=True)
def _later_release(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "FEATURE_LEVEL", 3)


def test_common_feature_level_is_minimum_across_members() -> None:
    peers = [view(N2, {"supported_level": 2}), view(N3, {"supported_level": 4})]
    assert common_feature_level([N2, N3], peers) == 2
    assert common_feature_level([N3], peers) == 3
    assert common_feature_level([], peers) == 3


@pytest.mark.parametrize("status", [None, {}, {"supported_level": "3"}, {"supported_level": True}])
def test_member_without_valid_level_report_counts_as_oldest_level(status: dict[str, Any] | None) -> None:
    assert common_feature_level([N2], [view(N2, status)]) == kv_levels.OLDEST_LEVEL
    assert common_feature_level([N2], []) == kv_levels.OLDEST_LEVEL


def test_version_report_has_version_protocol_and_supported_level() -> None:
    assert build_version_report().keys() == {"version", "protocol", "supported_level"}
