"""Tests for the promotions that wait until the learner's release and the cluster's level are known."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.consensus.types import NodeId
from raftkv.replica.interfaces import PeerView
from raftkv.server.membership.level_guard import LevelGuard
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL

N2 = NodeId("n2")
ADDED_INDEX = 10


@pytest.mark.parametrize(
    ("status", "last_applied", "waits"),
    [
        (None, ADDED_INDEX, True),
        ({"supported_level": FEATURE_LEVEL - 1}, ADDED_INDEX - 1, True),
        ({"supported_level": FEATURE_LEVEL - 1}, ADDED_INDEX, False),
        ({"supported_level": FEATURE_LEVEL}, ADDED_INDEX - 1, False),
    ],
)
def test_promotion_waits_while_learner_may_be_too_old(
    status: dict[str, Any] | None, last_applied: int, waits: bool
) -> None:
    node = SimpleNamespace(
        node_id="n1", membership_index=ADDED_INDEX, set_member_admission_check=lambda _: None
    )
    context: Any = SimpleNamespace(
        replica=SimpleNamespace(node=node, last_applied=last_applied),
        machine=SimpleNamespace(feature_level=FEATURE_LEVEL - 1),
        network=SimpleNamespace(get_peer_views=lambda: [PeerView(N2, "a:1", True, None, status, 1.0)]),
    )
    blocker = LevelGuard(context).find_promotion_blocker(N2)
    assert (blocker is not None and not blocker.is_permanent) if waits else blocker is None
