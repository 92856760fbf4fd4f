"""Tests for the consensus core from MIT 6.5840's Raft lab 3C: restarts, Figure 8, message loss, churn.

Disks either write instantly or queue their writes. A crash loses the queued writes.
"""

from dataclasses import dataclass, field

import pytest

from raftkv.consensus.types import RaftLimits
from tests.support.conformance.lab import ELECTION_MS, LabCluster
from tests.support.scale import scaled

seeds = pytest.mark.parametrize("seed", range(scaled(4)))


def restart(lab: LabCluster, *names: str) -> None:
    for name in names:
        lab.crash(name)
    for name in names:
        lab.restart(name)


@seeds
def test_committed_entries_survive_restart_of_cluster_leader_or_follower(seed: int) -> None:
    """TestPersist13C."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"11", 3)
    restart(lab, *lab.names)
    lab.commit_one(b"12", 3)
    leader = lab.leader()
    restart(lab, leader)
    lab.commit_one(b"13", 3)
    leader = lab.leader()
    lab.crash(leader)
    lab.commit_one(b"14", 2)
    lab.restart(leader)
    lab.commit_one(b"15", 3)
    follower = lab.others(lab.leader())[0]
    lab.crash(follower)
    lab.commit_one(b"16", 2)
    lab.restart(follower)
    lab.commit_one(b"17", 3)
    for server in lab.live_servers:
        assert [e.data for e in server.applied if e.data] == [b"%d" % n for n in range(11, 18)]


@seeds
def test_committed_entries_survive_alternating_minority_and_majority_crashes(seed: int) -> None:
    """TestPersist23C: of five, two crash, then the other three; the first two and one of those come back."""
    lab = LabCluster(5, seed=seed)
    expected = []
    for number in range(5):
        expected += [b"%d a" % number, b"%d b" % number, b"%d c" % number]
        lab.commit_one(expected[-3], 5)
        leader = lab.leader()
        one, two, three, four = lab.others(leader)
        lab.crash(one)
        lab.crash(two)
        lab.commit_one(expected[-2], 3)
        for name in (leader, three, four):
            lab.crash(name)
        lab.restart(one)
        lab.restart(two)
        lab.run(ELECTION_MS)
        assert lab.find_connected_leader() is None, "two of five"
        lab.restart(four)
        lab.run(ELECTION_MS)
        lab.commit_one(expected[-1], 3)
        lab.restart(three)
        lab.restart(leader)
    lab.commit_one(b"1000", 5)
    for server in lab.live_servers:
        assert [e.data for e in server.applied if e.data] == [*expected, b"1000"]


@seeds
def test_entry_missed_by_partitioned_follower_survives_crash_of_other_nodes(seed: int) -> None:
    """TestPersist33C: the follower that missed the entry must not become the leader."""
    lab = LabCluster(3, seed=seed)
    lab.commit_one(b"101", 3)
    leader = lab.leader()
    one, other = lab.others(leader)
    lab.disconnect(other)
    lab.commit_one(b"102", 2)
    lab.crash(leader)
    lab.crash(one)
    lab.connect()
    lab.restart(leader)
    lab.commit_one(b"103", 2)
    lab.restart(one)
    lab.commit_one(b"104", 3)
    for server in lab.live_servers:
        assert [e.data for e in server.applied if e.data] == [b"101", b"102", b"103", b"104"]


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("seed", range(scaled(8)))
def test_logs_converge_after_repeated_leader_crashes_of_figure_8(seed: int, consensus: str) -> None:
    """TestFigure83C: leaders crash right after a proposal, usually before it is persisted.

    Entries are sent one at a time, so that an old entry can reach a majority before the new term's entry
    does.
    """
    lab = LabCluster(
        5, seed=seed, limits=RaftLimits(max_append_bytes=1, max_inflight_messages=1), consensus=consensus
    )
    lab.commit_one(b"first", 1)
    for server in lab.live_servers:
        server.disk.slow = True
    for number in range(1000):
        leader = lab.find_connected_leader()
        if leader is not None:
            lab.propose(leader, b"entry %d" % number)
        if lab.random.random() < 0.1:
            lab.run(lab.random.uniform(0, ELECTION_MS))
        else:
            lab.run(lab.random.uniform(0, 13))
        complete_random_writes(lab)
        if leader is not None and lab.servers[leader].node is not None and lab.random.random() < 0.5:
            lab.crash(leader, written=lab.random.randrange(3))
        if len(lab.live_servers) < 3:
            dead = [name for name, server in lab.servers.items() if server.node is None]
            lab.restart(lab.random.choice(dead))
    assert len(lab.checks.leaders) > 10, "leaders changed"
    for server in lab.servers.values():
        server.disk.slow = False
        if server.node is None:
            lab.restart(server.node_id)
        lab.turn(server)
    lab.commit_one(b"last", 5)
    assert len({tuple(server.disk.entries) for server in lab.live_servers}) == 1


def complete_random_writes(lab: LabCluster) -> None:
    """Complete up to three queued writes on each disk."""
    for server in list(lab.live_servers):
        for _ in range(lab.random.randrange(4)):
            if server.disk.queue and server.node is not None:
                lab.complete_write(server.node_id)


@pytest.mark.slow
@seeds
def test_all_nodes_apply_all_proposals_on_unreliable_network(seed: int) -> None:
    """TestUnreliableAgree3C: thirty rounds of five concurrent proposals."""
    lab = LabCluster(5, seed=seed, reliable=False)
    expected = []
    for number in range(30):
        batches = [b"%d.%d" % (number, i) for i in range(5)]
        expected += batches
        lab.commit_all(batches, 1)
    lab.commit_one(b"last", 5)
    for server in lab.live_servers:
        assert {e.data for e in server.applied if e.data} == {*expected, b"last"}


@pytest.mark.parametrize("seed", range(scaled(8)))
def test_logs_converge_after_repeated_leader_partitions_on_unreliable_network(seed: int) -> None:
    """TestFigure8Unreliable3C: from round 40, most replies arrive seconds late and out of order."""
    lab = LabCluster(5, seed=seed, reliable=False)
    lab.commit_one(b"first", 1)
    for number in range(120):
        if number == 40:
            lab.long_reordering = True
        leader = lab.find_connected_leader()
        for name in lab.names:
            lab.propose(name, b"%d at %s" % (number, name.encode()))
        if lab.random.random() < 0.1:
            lab.run(lab.random.uniform(0, ELECTION_MS))
        else:
            lab.run(lab.random.uniform(0, 13))
        if leader is not None and lab.random.random() < 0.5:
            lab.disconnect(leader)
        if len(lab.connected) < 3:
            lab.connect(lab.random.choice(sorted(lab.disconnected)))
    lab.connect()
    lab.long_reordering = False
    lab.commit_one(b"last", 5)
    assert max(lab.checks.leaders) > 1, "leaders changed"
    assert len({tuple(server.disk.entries) for server in lab.live_servers}) == 1


@dataclass
class Churner:
    """A client that proposes values to random servers, with retries, and records the applied values."""

    lab: LabCluster
    name: bytes
    number: int = 0
    due_ms: float = 0.0
    seen: list[bytes] = field(default_factory=list)

    def step(self) -> None:
        if self.lab.count_applied(self.value):
            self.seen.append(self.value)
            self.number += 1
            self.due_ms = 0.0
        if self.lab.now_ms >= self.due_ms and self.lab.live_servers:
            self.lab.propose(self.lab.random.choice(self.lab.live_servers).node_id, self.value)
            self.due_ms = self.lab.now_ms + 100

    @property
    def value(self) -> bytes:
        return b"%s %d" % (self.name, self.number)


@pytest.mark.deep
@pytest.mark.parametrize("reliable", [True, False], ids=["TestReliableChurn3C", "TestUnreliableChurn3C"])
@seeds
def test_applied_values_survive_random_crashes_and_partitions(reliable: bool, seed: int) -> None:
    lab = LabCluster(5, seed=seed, reliable=reliable)
    clients = [Churner(lab, b"%d" % number) for number in range(3)]
    for _ in range(20):
        victim = lab.random.choice(lab.names)
        if lab.random.random() < 0.2:
            lab.disconnect(victim)
        elif lab.random.random() < 0.5:
            lab.connect(victim)
            if lab.servers[victim].node is None:
                lab.restart(victim)
        elif len(lab.live_servers) > 3 and lab.servers[victim].node is not None:
            lab.crash(victim)
        for _ in range(10):
            for client in clients:
                client.step()
            lab.run(lab.random.uniform(5, ELECTION_MS / 8))
    for name, server in lab.servers.items():
        if server.node is None:
            lab.restart(name)
    lab.connect()
    lab.commit_one(b"last", 5)
    seen = {value for client in clients for value in client.seen}
    assert len(seen) >= 10
    for server in lab.live_servers:
        assert seen <= {entry.data for entry in server.applied}
