"""Tests for ``NodeRejectionMonitor``, which stops a node that was removed or that a majority rejects."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.consensus.clock import LeaderClusterClock
from raftkv.consensus.log import Log
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.progress import Progress
from raftkv.consensus.roles import Follower, Leader
from raftkv.consensus.types import Entry, EntryKind, HardState, Incarnation, Index, Membership, NodeId, Term
from raftkv.errors import FatalNodeError
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.rejection import NodeRejectionMonitor
from raftkv.transport.hello import CloseCode
from tests.support.virtual_time import advance

N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")
WRONG_DATA = (CloseCode.DATA_DIR_CONFLICT, "older copy")


class MonitorHarness:
    def __init__(self, *voters: str, node: ConsensusNode | None = None) -> None:
        incarnations = tuple(
            (NodeId(voter), Incarnation(f"disk of {voter}", 1, "x")) for voter in sorted(voters)
        )
        membership = Membership(Membership.from_voters(*voters).voters, incarnations=incarnations)
        self.node: Any = node or SimpleNamespace(
            node_id=N1, membership=membership, join_index=5, leader=None, role=Follower(None)
        )
        self.rejecting: dict[NodeId, tuple[CloseCode, str]] = {}
        self.statuses: dict[NodeId, dict[str, Any]] = {}
        self.failures: list[FatalNodeError] = []
        self.removed = 0
        replica = SimpleNamespace(node=self.node, on_removal_reported=lambda index: None)
        core: Any = SimpleNamespace(replica=replica, network=self)
        self.monitor = NodeRejectionMonitor(core, self.failures.append, self._on_removed)

    def _on_removed(self) -> None:
        self.removed += 1

    def get_rejections(self) -> dict[NodeId, tuple[CloseCode, str]]:
        return self.rejecting

    def forget_rejections(self) -> None:
        self.rejecting = {}

    def get_peer_views(self) -> list[PeerView]:
        return [PeerView(node, "a:1", True, None, status, 0.0) for node, status in self.statuses.items()]

    async def check_for(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.25)):
            self.monitor.check()
            await advance(250)


async def test_node_stops_only_when_majority_rejects_its_data_directory() -> None:
    process = MonitorHarness("n1", "n2", "n3")
    process.rejecting[N2] = WRONG_DATA
    await process.check_for(60)
    assert (process.failures, process.monitor.rejected_by) == ([], {"n2": "older copy"})
    process.rejecting[N3] = WRONG_DATA
    await process.check_for(1)
    (failure,) = process.failures
    assert failure.exit_code == 65
    assert "raftkv member replace n1" in str(failure)


async def test_only_rejections_since_the_node_was_added_stop_it() -> None:
    process = MonitorHarness("n1", "n2", "n3")
    # The log is at an old membership, which lists the former member with this node's id.
    process.node.join_index = None
    process.rejecting = {N2: WRONG_DATA, N3: WRONG_DATA}
    await process.check_for(5)
    process.node.join_index = 9
    await process.check_for(5)
    assert (process.failures, process.monitor.rejected_by) == ([], {})
    process.rejecting = {N2: WRONG_DATA, N3: WRONG_DATA}
    await process.check_for(1)
    assert len(process.failures) == 1


async def test_wrong_cluster_and_non_member_rejections_do_not_count_toward_stopping_node() -> None:
    process = MonitorHarness("n1", "n2", "n3")
    process.rejecting = {
        N2: (CloseCode.WRONG_CLUSTER, "of cluster c2"),
        N3: WRONG_DATA,
        NodeId("n9"): WRONG_DATA,
    }
    await process.check_for(5)
    assert process.failures == []


async def test_node_considers_itself_removed_only_if_leaderless_and_not_in_newest_peer_membership() -> None:
    process = MonitorHarness("n1", "n2", "n3")
    process.statuses[N2] = {"members_index": 5, "members": ["n2", "n3"]}  # not later
    await process.check_for(10)
    process.statuses[N2] = {"members_index": 9, "members": ["n1", "n2"]}
    await process.check_for(10)
    process.statuses[N2] = {"members_index": 9, "members": ["n2", "n3"]}
    process.statuses[N3] = {"members_index": 12, "members": ["n1", "n2", "n3"]}
    await process.check_for(10)  # it was added again, and n2 is behind
    del process.statuses[N3]
    await process.check_for(2)
    process.node.leader = N2  # it was added again, and has a leader
    await process.check_for(10)
    assert process.removed == 0
    process.node.leader = None
    await process.check_for(10)
    assert (process.removed, process.failures) == (1, [])


WITH = Membership.from_voters("n1", "n2", "n3")
WITHOUT = Membership.from_voters("n2", "n3")
WITH_EARLIER_N1 = Membership(WITH.voters, incarnations=((N1, Incarnation("lost", 1, "x")),))


@pytest.mark.parametrize(
    ("memberships", "removed"),
    [
        pytest.param([WITH, WITHOUT], 1, id="its removal, not known to be committed"),
        pytest.param([WITH, WITH, WITH], 1, id="its own changes as a leader that was cut off"),
        pytest.param([WITH, WITHOUT, WITH], 0, id="its return, which the peer doesn't know yet"),
        pytest.param([WITH_EARLIER_N1], 0, id="an earlier node with its id"),
        pytest.param([WITHOUT], 0, id="nothing about it"),
    ],
)
async def test_peer_reported_removal_counts_only_if_newer_than_nodes_own_join(
    memberships: list[Membership], removed: int
) -> None:
    entries = [
        Entry(Index(index), Term(1), EntryKind.CONFIG, 0, encode_membership(membership))
        for index, membership in enumerate(memberships, start=1)
    ]
    state = HardState(Term(1), None)
    node = ConsensusNode(
        N1, WITHOUT, uniform=min, now_ms=0, hard_state=state, log=Log(entries), directory_id="own"
    )
    process = MonitorHarness("n1", node=node)
    process.statuses[N2] = {"members_index": 2, "members": ["n2", "n3"]}
    await process.check_for(10)
    assert process.removed == removed


async def test_peer_acknowledged_index_survives_step_down_and_resets_if_peer_data_directory_changes() -> None:
    process = MonitorHarness("n1", "n2", "n3")
    progress = {
        N2: Progress(Index(1), now_ms=0.0),
        N3: Progress(Index(1), now_ms=0.0),
    }
    progress[N2].match_index = Index(30)
    progress[N3].match_index = Index(10)
    process.node.role = Leader(progress, Index(1), 0.0, 0.0, LeaderClusterClock(0.0, 0.0))
    process.node.commit_index = Index(20)
    process.monitor.check()
    process.node.role = Follower(None)  # step down
    assert (process.monitor.acknowledged_index(N2), process.monitor.acknowledged_index(N3)) == (20, 10)
    incarnations = ((N2, Incarnation("new disk", 1, "x")),)
    process.node.membership = Membership(process.node.membership.voters, incarnations=incarnations)
    assert process.monitor.acknowledged_index(N2) == 0
