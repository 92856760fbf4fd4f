"""Tests for pacing: a follower that the quorum doesn't need gets fewer messages, with bounded delay."""

import pytest

from raftkv.consensus.types import RaftLimits, RaftTiming
from tests.support.consensus.harness import ConsensusCluster

TIMING = RaftTiming(pace_ms=5)


@pytest.fixture
def cluster() -> ConsensusCluster:
    """n1 leads. n2 has just replied before n3, to an entry and to a round for reads."""
    made = ConsensusCluster(["n1", "n2", "n3"], timing=TIMING)
    made.elect("n1")
    made.advance(TIMING.pace_ms)
    made.propose("n1", b"first")
    made.read("n1", 1)
    made.settle()
    return made


def follower_lag(cluster: ConsensusCluster, name: str) -> int:
    return cluster.node("n1").log.last_index - cluster.node(name).log.last_index


def write(cluster: ConsensusCluster, name: str = "n1") -> bool:
    """Propose an entry on node ``name``, and return whether it commits there before any time passes."""
    cluster.propose(name, b"entry")
    cluster.settle()
    return cluster.node(name).commit_index == cluster.node("n1").log.last_index


def test_paced_follower_gets_several_entries_in_one_message(cluster: ConsensusCluster) -> None:
    for count in range(1, 6):
        assert write(cluster)
        assert follower_lag(cluster, "n3") == count
        cluster.advance(1)
    (sent,) = cluster.in_flight("n1", "n3")
    assert len(sent.message.entries) == 5


def test_follower_several_inflight_windows_behind_catches_up_in_one_pacing_interval() -> None:
    """With one window per interval, it might never catch up (seed 611676)."""
    limits = RaftLimits(max_append_entries=1, max_inflight_messages=1)
    cluster = ConsensusCluster(["n1", "n2", "n3"], timing=TIMING, limits=limits)
    cluster.elect("n1")
    cluster.advance(TIMING.pace_ms)
    for _ in range(20):
        assert write(cluster)
    assert follower_lag(cluster, "n3") > 10
    cluster.advance(TIMING.pace_ms)
    cluster.settle()
    assert not follower_lag(cluster, "n3")


def test_write_after_pause_of_one_pacing_interval_reaches_paced_follower_immediately(
    cluster: ConsensusCluster,
) -> None:
    cluster.advance(TIMING.pace_ms)
    assert write(cluster)
    assert not follower_lag(cluster, "n3")


def test_paced_follower_commits_last_write_after_commit_notice_delay(cluster: ConsensusCluster) -> None:
    assert write(cluster)
    cluster.advance(TIMING.commit_notice_ms)
    cluster.settle()
    assert cluster.node("n3").commit_index == cluster.node("n1").commit_index


def test_follower_that_acknowledges_after_commit_notice_still_learns_commit_index(
    cluster: ConsensusCluster,
) -> None:
    cluster.advance(TIMING.pace_ms)
    cluster.servers["n3"].disk.slow = True
    assert write(cluster)
    cluster.advance(TIMING.commit_notice_ms)
    cluster.settle()
    cluster.complete_write("n3")
    cluster.settle()
    assert cluster.node("n3").commit_index == cluster.node("n1").commit_index


@pytest.mark.parametrize("slow", ["n1", "n2"])
def test_hung_disk_delays_only_one_write_by_pacing_interval(cluster: ConsensusCluster, slow: str) -> None:
    started_ms = cluster.now_ms
    leader = cluster.node("n1")
    cluster.servers[slow].disk.slow = True
    assert not write(cluster)
    while leader.commit_index < leader.log.last_index:
        cluster.advance(cluster.due_ms("n1") - cluster.now_ms)
        cluster.settle()
    assert cluster.now_ms == pytest.approx(started_ms + TIMING.pace_ms)
    assert write(cluster)


def test_crashed_follower_delays_only_one_read(cluster: ConsensusCluster) -> None:
    cluster.crash("n2")
    cluster.read("n1", 2)
    assert not cluster.in_flight("n1", "n3")
    role = cluster.node("n1").role
    assert cluster.run(TIMING.pace_ms + 2, until=lambda: role.read_round is None)
    cluster.read("n1", 3)
    cluster.settle()
    assert role.read_round is None


def test_write_through_paced_follower_commits_without_delay(cluster: ConsensusCluster) -> None:
    assert write(cluster, "n3")


def test_read_on_paced_follower_updates_its_commit_index_without_delay(cluster: ConsensusCluster) -> None:
    assert write(cluster)
    cluster.read("n3", 2)
    cluster.settle()
    assert cluster.node("n3").commit_index == cluster.node("n1").commit_index


def test_leadership_transfer_to_paced_follower_is_not_delayed(cluster: ConsensusCluster) -> None:
    assert write(cluster)
    cluster.transfer_leadership("n1", "n3")
    cluster.settle()
    assert cluster.leaders == ["n3"]
