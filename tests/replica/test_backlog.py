"""Forwarded batches wait at a leader that can't append them now. Found by the simulator, seed 719879."""

from __future__ import annotations

from raftkv.consensus.messages import AppendEntries, TimeoutNow
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Limits
from raftkv.kv.results import PutResult
from tests.replica.harness import Cluster, Server

LARGE = b"x" * (1 << 20)  # a follower sends it again after 8 s


def full_leader(max_backlog_batches: int = 16) -> tuple[Cluster, Server]:
    """Nothing is committed until ``cluster.drop`` is cleared."""
    cluster = Cluster(node_limits=Limits(max_unsettled_bytes=100, max_backlog_batches=max_backlog_batches))
    leader = cluster.elect()
    cluster.drop = {AppendEntries}
    leader.put(b"first", b"x" * 200)
    cluster.settle()
    return cluster, leader


def backlog(leader: Server) -> list[str]:
    role = leader.replica.node.role
    assert isinstance(role, Leader)
    return [sender for sender, _ in role.backlog]


def test_a_large_value_is_appended_as_soon_as_the_leader_has_room() -> None:
    cluster, _ = full_leader()
    follower = cluster.followers[0]
    follower.put(b"large", LARGE)
    cluster.advance(100)
    cluster.drop = set()
    cluster.advance(1000)
    assert isinstance(follower.answer(b"large"), PutResult)


def test_a_large_value_is_appended_as_soon_as_a_transfer_has_failed() -> None:
    cluster = Cluster()
    leader = cluster.elect()
    target, follower = cluster.followers
    cluster.drop = {TimeoutNow}
    leader.replica.transfer(target.replica.node.node_id, "transfer", cluster.now_ms + 100)
    cluster.settle()
    follower.put(b"large", LARGE)
    cluster.settle()
    assert backlog(leader) == [follower.name]
    cluster.advance(2000)
    assert cluster.leader is leader
    assert isinstance(follower.answer(b"large"), PutResult)


def test_writes_keep_the_order_of_their_arrival_also_those_of_the_leader() -> None:
    cluster, leader = full_leader()
    writers = [cluster.followers[1], leader, cluster.followers[0]]
    for writer in writers:
        writer.put(writer.name.encode(), b"x" * 200)
        cluster.settle()
    cluster.drop = set()
    cluster.advance(1000)
    assert [each.answer(each.name.encode()) for each in writers] == [PutResult(n, 1) for n in (2, 3, 4)]


def test_copies_take_no_room_in_the_backlog() -> None:
    cluster, leader = full_leader()
    follower = cluster.followers[0]
    follower.put(b"small")
    cluster.advance(2000)
    assert backlog(leader) == [follower.name]


def test_each_member_has_a_limited_share_of_the_backlog() -> None:
    """Members give batches up when their requests time out, and then send new ones."""
    cluster, leader = full_leader(max_backlog_batches=2)
    busy, other = cluster.followers
    for number in range(5):
        for writer in (busy, leader):
            writer.put(b"%d" % number, timeout_ms=10)
        cluster.advance(20)
    other.put(b"other")
    cluster.settle()
    assert sorted(backlog(leader)) == sorted([busy.name, leader.name] * 2 + [other.name])
