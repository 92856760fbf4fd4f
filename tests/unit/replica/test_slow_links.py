"""Tests for replicating large values over slow links, without elections or needless resends."""

import pytest

from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import ReplicaServer
from tests.support.replica.slow_links import SlowLinkCluster
from tests.support.scale import sample_case_rows

MIB = 1 << 20


def write_repeatedly(cluster: SlowLinkCluster, server: ReplicaServer, value: bytes, *, for_ms: float) -> int:
    """Put ``value`` repeatedly, with a 5 s timeout per attempt. Return the number of successes."""
    done = 0
    number = 0
    end_ms = cluster.now_ms + for_ms
    while cluster.now_ms < end_ms:
        number += 1
        ticket = (server.name, number)
        server.put(b"large", value, ticket=ticket)
        while ticket not in server.results:
            cluster.advance(10, step_ms=10)
        done += isinstance(server.get_result(ticket), PutResult)
    return done


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["leader", "follower"])
@pytest.mark.parametrize(("mbit_per_s", "size"), sample_case_rows([(10, MIB), (5, MIB), (10, 4 * MIB)], 3))
def test_large_values_cause_no_election(mbit_per_s: float, size: int, asked: str) -> None:
    cluster = SlowLinkCluster(mbit_per_s)
    leader = cluster.elect()
    term = leader.replica.node.current_term
    server = leader if asked == "leader" else cluster.followers[0]
    done = write_repeatedly(cluster, server, b"x" * size, for_ms=30_000)
    assert cluster.leader is leader
    assert {member.replica.node.current_term for member in cluster.live_servers} == {term}
    if (mbit_per_s, size) == (10, MIB):
        assert done >= 5


def test_large_values_cause_election_if_they_share_connection_with_heartbeats() -> None:
    """Control for the test above: this is why the second connection exists."""
    cluster = SlowLinkCluster(10, connections=1)
    term = cluster.elect().replica.node.current_term
    write_repeatedly(cluster, cluster.leader, b"x" * MIB, for_ms=5_000)
    assert max(server.replica.node.current_term for server in cluster.live_servers) > term


@pytest.mark.slow
@pytest.mark.parametrize("asked", ["leader", "follower"])
def test_large_value_crosses_each_link_at_most_once(asked: str) -> None:
    cluster = SlowLinkCluster(5)
    leader = cluster.elect()
    server = leader if asked == "leader" else cluster.followers[0]
    cluster.sent_bytes.clear()
    server.put(b"large", b"x" * MIB, ticket="large", timeout_ms=30_000)
    for number in range(100):  # small writes must not overtake it, which would look like a loss
        leader.put(b"small", ticket=number)
        cluster.advance(150, step_ms=10)
    assert isinstance(server.get_result("large"), PutResult)
    copies = {link: sent // MIB for link, sent in cluster.sent_bytes.items() if sent >= MIB}
    expected = {(leader.name, follower.name): 1 for follower in cluster.followers}
    if server is not leader:
        expected[server.name, leader.name] = 1
    assert copies == expected


@pytest.mark.slow
def test_batch_resent_during_congestion_is_appended_once() -> None:
    """The follower resends the batch, because it can't know how much other data is in flight."""
    cluster = SlowLinkCluster(10)
    leader = cluster.elect()
    before = leader.replica.node.log.last_index
    for number in range(8):
        leader.put(b"large", b"x" * MIB, ticket=number, timeout_ms=60_000)
        cluster.advance(10, step_ms=10)
    for follower in cluster.followers:
        follower.put(b"large", b"x" * MIB, ticket="large", timeout_ms=60_000)
    cluster.sent_bytes.clear()
    cluster.advance(40_000, step_ms=10)
    for follower in cluster.followers:
        assert isinstance(follower.get_result("large"), PutResult)
        assert cluster.sent_bytes[follower.name, leader.name] > 2 * MIB, "it was handed on once"
    assert leader.replica.node.log.last_index == before + 10


def test_small_writes_overflowing_to_connection_for_large_messages_cause_few_resends() -> None:
    """An entry that arrived out of order would be rejected, and resent with all later entries."""
    cluster = SlowLinkCluster(10)
    leader = cluster.elect()
    cluster.sent_bytes.clear()
    for number in range(300):
        leader.put(b"k", b"x" * 1_000, ticket=number)
        cluster.advance(1, step_ms=1)
    cluster.advance(3_000, step_ms=10)
    assert all(isinstance(leader.get_result(number), PutResult) for number in range(300))
    for follower in cluster.followers:
        assert cluster.sent_bytes[leader.name, follower.name] < 1.25 * 300 * 1_000


def test_reconnected_follower_receives_large_value_once() -> None:
    """During the transfer, heartbeats probe for lost entries."""
    cluster = SlowLinkCluster(10)
    leader = cluster.elect()
    away = cluster.followers[0]
    cluster.partitioned.add(away.name)
    leader.put(b"large", b"x" * MIB, ticket="large")
    cluster.advance(5_000, step_ms=10)
    assert isinstance(leader.get_result("large"), PutResult)
    cluster.partitioned.clear()
    cluster.sent_bytes.clear()
    leader.replica.on_peer_lost(away.name)
    cluster.advance(10_000, step_ms=10)
    assert away.replica.last_applied == leader.replica.last_applied
    assert cluster.sent_bytes[leader.name, away.name] < 2 * MIB


def test_small_writes_queued_behind_large_write_succeed() -> None:
    cluster = SlowLinkCluster(10)
    leader = cluster.elect()
    leader.put(b"large", b"x" * MIB, ticket="large")
    cluster.advance(10, step_ms=10)
    for server in cluster.live_servers:
        server.put(b"small", ticket=f"small {server.name}")
    cluster.advance(2_500, step_ms=10)
    for server in cluster.live_servers:
        assert isinstance(server.get_result(f"small {server.name}"), PutResult)


def test_lost_large_write_is_resent_when_connection_for_large_messages_reconnects() -> None:
    """Both the leader's entries and a follower's proposal."""
    cluster = SlowLinkCluster(10)
    leader = cluster.elect()
    follower = cluster.followers[0]
    for writer in (leader, follower):
        writer.put(b"large", b"x" * MIB, ticket="large")
        cluster.advance(100, step_ms=10)
        cluster.break_bulk_connections()
        for server in cluster.live_servers:
            for other in cluster.live_servers:
                if server is not other:
                    server.replica.on_bulk_connection_up(other.name)
        cluster.advance(4_500, step_ms=10)
        assert isinstance(writer.get_result("large"), PutResult)
