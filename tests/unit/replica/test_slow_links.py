"""Large values on slow links cause no election, and each goes over a link once."""

from __future__ import annotations

import pytest

from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import Server
from tests.support.replica.slow_links import SlowCluster
from tests.support.scale import spread_rows

MIB = 1 << 20


def write_on(cluster: SlowCluster, server: Server, value: bytes, *, for_ms: float) -> int:
    """A client that puts ``value`` again and again, and gives each attempt 5 s. Returns the successes."""
    done = 0
    number = 0
    end_ms = cluster.now_ms + for_ms
    while cluster.now_ms < end_ms:
        number += 1
        ticket = (server.name, number)
        server.put(b"large", value, ticket=ticket)
        while ticket not in server.answers:
            cluster.advance(10, step_ms=10)
        done += isinstance(server.answer(ticket), PutResult)
    return done


@pytest.mark.parametrize("asked", ["leader", "follower"])
@pytest.mark.parametrize(("mbit_per_s", "size"), spread_rows([(10, MIB), (5, MIB), (10, 4 * MIB)], 3))
def test_large_values_cause_no_election(mbit_per_s: float, size: int, asked: str) -> None:
    cluster = SlowCluster(mbit_per_s)
    leader = cluster.elect()
    term = leader.replica.node.current_term
    server = leader if asked == "leader" else cluster.followers[0]
    done = write_on(cluster, server, b"x" * size, for_ms=30_000)
    assert cluster.leader is leader
    assert {each.replica.node.current_term for each in cluster.living} == {term}
    if (mbit_per_s, size) == (10, MIB):
        assert done >= 5


def test_on_a_single_connection_they_do() -> None:
    """What the second connection is for; so the tests above do test something."""
    cluster = SlowCluster(10, connections=1)
    term = cluster.elect().replica.node.current_term
    write_on(cluster, cluster.leader, b"x" * MIB, for_ms=5_000)
    assert max(each.replica.node.current_term for each in cluster.living) > term


@pytest.mark.parametrize("asked", ["leader", "follower"])
def test_a_large_value_goes_over_each_link_once(asked: str) -> None:
    cluster = SlowCluster(5)
    leader = cluster.elect()
    server = leader if asked == "leader" else cluster.followers[0]
    cluster.sent_bytes.clear()
    server.put(b"large", b"x" * MIB, ticket="large", timeout_ms=30_000)
    for number in range(100):  # small ones don't overtake it, which would look like a loss
        leader.put(b"small", ticket=number)
        cluster.advance(150, step_ms=10)
    assert isinstance(server.answer("large"), PutResult)
    copies = {link: sent // MIB for link, sent in cluster.sent_bytes.items() if sent >= MIB}
    expected = {(leader.name, each.name): 1 for each in cluster.followers}
    if server is not leader:
        expected[server.name, leader.name] = 1
    assert copies == expected


def test_what_waits_behind_other_nodes_values_is_appended_once() -> None:
    """Its node hands it on again, as it can't know how much else is under way."""
    cluster = SlowCluster(10)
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
        assert isinstance(follower.answer("large"), PutResult)
        assert cluster.sent_bytes[follower.name, leader.name] > 2 * MIB, "it was handed on once"
    assert leader.replica.node.log.last_index == before + 10


def test_what_no_longer_fits_beside_heartbeats_overtakes_nothing() -> None:
    """Small writes, faster than the links carry them: some go in bulk. One that came before what it follows
    would be refused, and sent again with all that followed it.
    """
    cluster = SlowCluster(10)
    leader = cluster.elect()
    cluster.sent_bytes.clear()
    for number in range(300):
        leader.put(b"k", b"x" * 1_000, ticket=number)
        cluster.advance(1, step_ms=1)
    cluster.advance(3_000, step_ms=10)
    assert all(isinstance(leader.answer(number), PutResult) for number in range(300))
    for follower in cluster.followers:
        assert cluster.sent_bytes[leader.name, follower.name] < 1.25 * 300 * 1_000


def test_a_follower_that_was_away_gets_it_once() -> None:
    """Heartbeats ask meanwhile whether something was lost."""
    cluster = SlowCluster(10)
    leader = cluster.elect()
    away = cluster.followers[0]
    cluster.cut.add(away.name)
    leader.put(b"large", b"x" * MIB, ticket="large")
    cluster.advance(5_000, step_ms=10)
    assert isinstance(leader.answer("large"), PutResult)
    cluster.cut.clear()
    cluster.sent_bytes.clear()
    leader.replica.on_peer_lost(away.name)
    cluster.advance(10_000, step_ms=10)
    assert away.replica.last_applied == leader.replica.last_applied
    assert cluster.sent_bytes[leader.name, away.name] < 2 * MIB


def test_small_writes_go_on_behind_large_ones() -> None:
    cluster = SlowCluster(10)
    leader = cluster.elect()
    leader.put(b"large", b"x" * MIB, ticket="large")
    cluster.advance(10, step_ms=10)
    for server in cluster.living:
        server.put(b"small", ticket=f"small {server.name}")
    cluster.advance(2_500, step_ms=10)
    for server in cluster.living:
        assert isinstance(server.answer(f"small {server.name}"), PutResult)


def test_what_a_broken_connection_lost_is_sent_again_at_once() -> None:
    """Both the leader's entries and a follower's proposal."""
    cluster = SlowCluster(10)
    leader = cluster.elect()
    follower = cluster.followers[0]
    for asked in (leader, follower):
        asked.put(b"large", b"x" * MIB, ticket="large")
        cluster.advance(100, step_ms=10)
        cluster.lose_bulk()
        for one in cluster.living:
            for other in cluster.living:
                if one is not other:
                    one.replica.on_bulk_connection_up(other.name)
        cluster.advance(4_500, step_ms=10)
        assert isinstance(asked.answer("large"), PutResult)
