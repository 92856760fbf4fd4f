"""Tests for which members count as catching up, and for the membership changes that this prevents."""

import pytest

from raftkv.consensus.catch_up import find_awaited_voters
from raftkv.consensus.types import Membership, MembershipChangeStatus, NodeId, RemoveMember
from tests.support.consensus.harness import ConsensusCluster

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))


@pytest.fixture
def cluster() -> ConsensusCluster:
    cluster = ConsensusCluster([N1, N2, N3])
    cluster.elect(N1)
    return cluster


def fall_behind(cluster: ConsensusCluster, *names: str, ms: float = 6_000) -> None:
    """Make the nodes miss an entry for ``ms``, while they reply to heartbeats."""
    for name in names:
        cluster.node(name).set_replication_paused(True)
    cluster.propose(N1, b"missed")
    cluster.run(ms)


def remove(cluster: ConsensusCluster, node: NodeId, *, force: bool = False) -> MembershipChangeStatus:
    leader = cluster.leaders[-1]
    cluster.change_members(leader, RemoveMember(node), force=force)
    return cluster.servers[leader].replies[-1].reply.status


@pytest.mark.parametrize("is_idle", [True, False])
def test_member_is_catching_up_from_five_seconds_after_commit(
    cluster: ConsensusCluster, is_idle: bool
) -> None:
    fall_behind(cluster, N3, ms=500)
    for second in range(1, 7):
        if not is_idle:
            cluster.propose(N1, b"more")
        cluster.run(1_000)
        assert cluster.node(N1).members_catching_up == ([N3] if second >= 5 else [])
    cluster.node(N3).set_replication_paused(False)
    cluster.run(500)
    assert not cluster.node(N1).members_catching_up


def test_first_write_after_idle_period_leaves_no_member_catching_up(cluster: ConsensusCluster) -> None:
    cluster.run(6_000)
    assert not cluster.node(N1).members_catching_up
    fall_behind(cluster, N3, ms=100)
    assert not cluster.node(N1).members_catching_up


def test_busy_follower_is_never_catching_up(cluster: ConsensusCluster) -> None:
    for _ in range(60):
        cluster.propose(N1, b"more")
        assert not cluster.run(120, lambda: bool(cluster.node(N1).members_catching_up), latency_ms=50)


def test_compacting_entries_in_flight_leaves_no_member_catching_up(cluster: ConsensusCluster) -> None:
    fall_behind(cluster, N3, ms=200)
    fall_behind(cluster, N3, ms=200)
    cluster.snapshot(N1)
    assert not cluster.node(N1).members_catching_up

    # Now the entries must be sent again.
    cluster.peer_lost(N1, N3)
    assert cluster.node(N1).members_catching_up == [N3]


def test_new_leader_reports_no_member_that_is_up_to_date(cluster: ConsensusCluster) -> None:
    cluster.run(6_000)
    cluster.propose(N1, b"later")
    cluster.run(100)
    cluster.transfer_leadership(N1, N2)
    assert not cluster.run(1_000, lambda: bool(cluster.node(N2).members_catching_up))
    assert cluster.leaders == [N2]


def test_new_leader_that_loses_a_silent_member_does_not_start_over(cluster: ConsensusCluster) -> None:
    cluster.run(6_000)
    cluster.propose(N1, b"old")
    cluster.run(100)
    cluster.node(N3).set_replication_paused(True)
    cluster.transfer_leadership(N1, N2)
    cluster.run(100)
    cluster.snapshot(N2)
    cluster.peer_lost(N2, N3)
    assert cluster.node(N2).role.progress[N3].next_index == cluster.node(N3).log.last_index + 1


def test_new_leader_does_not_rely_on_member_whose_log_is_unknown(cluster: ConsensusCluster) -> None:
    fall_behind(cluster, N3)
    cluster.transfer_leadership(N1, N2)
    cluster.run(100)
    assert remove(cluster, N1) is MembershipChangeStatus.BUSY
    cluster.node(N3).set_replication_paused(False)
    assert cluster.run(500, lambda: cluster.node(N2).members_catching_up == [N3])


def test_removal_whose_majority_needs_lagging_member_requires_force(cluster: ConsensusCluster) -> None:
    fall_behind(cluster, N3)
    assert remove(cluster, N1) is MembershipChangeStatus.REJECTED
    assert remove(cluster, N2) is MembershipChangeStatus.REJECTED
    assert remove(cluster, N2, force=True) is MembershipChangeStatus.ACCEPTED


def test_lagging_member_can_be_removed(cluster: ConsensusCluster) -> None:
    fall_behind(cluster, N3)
    assert remove(cluster, N3) is MembershipChangeStatus.ACCEPTED


def test_removal_is_accepted_if_present_majority_needs_lagging_member_too(cluster: ConsensusCluster) -> None:
    fall_behind(cluster, N3)
    cluster.crash(N2)
    cluster.peer_lost(N1, N2)
    assert remove(cluster, N2) is MembershipChangeStatus.ACCEPTED


def test_joint_quorum_awaits_voter_that_either_majority_needs() -> None:
    joint = Membership((N1, N2, N4), (N1, N2, N3))
    assert find_awaited_voters(joint, [N1, N3, N4, N5], [N3, N5]) == [N3]
    assert find_awaited_voters(joint, [N1, N3, N4], [N4]) == [N4]
    assert find_awaited_voters(joint, [N1, N2, N3, N4], [N3, N4]) == []
    assert find_awaited_voters(joint, [N1, N3], [N3]) == [], "there is no quorum to wait for"
