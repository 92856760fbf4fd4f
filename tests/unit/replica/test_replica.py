"""Tests for a replica's handling of writes, read barriers and deadlines."""

import pytest

from raftkv.consensus.messages import (
    AppendEntries,
    HeartbeatReply,
    Propose,
    ReadIndex,
)
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import RaftLimits
from raftkv.errors import NoQuorum, Outcome, ShuttingDown, TimedOut, TooManyRequests
from raftkv.replica.pending import ReplicaLimits
from raftkv.state_machine.commands.results import PutResult
from tests.support.consensus.resignation import start_resignation_backoff
from tests.support.replica.harness import ReplicaCluster, ReplicaServer
from tests.support.scale import scaled


def revisions(cluster: ReplicaCluster) -> set[int]:
    return {server.machine.store.revision for server in cluster.live_servers}


def test_write_on_any_node_returns_result_after_local_apply() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    for revision, server in enumerate(cluster.live_servers, start=1):
        server.put(b"k")
        cluster.settle()
        assert server.get_result(b"k") == PutResult(revision, revision)
        assert server.machine.store.revision == revision, "answered when applied here, not before"
    cluster.advance(100)
    assert revisions(cluster) == {3}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_follower_writes_pending_at_leader_crash_are_applied_exactly_once(seed: int) -> None:
    cluster = ReplicaCluster(seed=seed)
    old = cluster.elect()
    survivors = cluster.followers
    for i in range(20):
        for server in survivors:
            server.put(b"%s-%d" % (server.name.encode(), i))
            server.run_until_idle()
        if i == seed % 20:  # some batches are committed, some appended, some still on their way
            for _ in range(cluster.random.randrange(100)):
                if cluster.queue:
                    envelope = cluster.queue.popleft()
                    cluster[envelope.receiver].replica.step(envelope)
                    cluster[envelope.receiver].run_until_idle()
            cluster.kill(old)
    cluster.advance(1000)
    for server in survivors:
        for i in range(20):
            result = server.get_result(b"%s-%d" % (server.name.encode(), i))
            assert isinstance(result, PutResult)
            assert result.created, "applied twice"
    assert revisions(cluster) == {40}


def test_lost_forwarded_batch_is_resent() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    cluster.dropped_types = {Propose}
    follower.put(b"k")
    cluster.settle()
    cluster.dropped_types = set()
    assert follower.results == {}
    cluster.advance(500)
    assert follower.get_result(b"k") == PutResult(1, 1)


def test_duplicated_batch_is_applied_once() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    follower.put(b"k")
    follower.run_until_idle()
    proposal = next(e for e in cluster.queue if isinstance(e.message, Propose))
    for _ in range(3):
        cluster.queue.append(proposal)
    cluster.settle()
    cluster.advance(100)
    assert follower.get_result(b"k") == PutResult(1, 1)
    assert leader.machine.store.revision == 1


def test_batch_from_previous_incarnation_is_dropped() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    follower.put(b"old")
    follower.run_until_idle()
    late = next(e for e in cluster.queue if isinstance(e.message, Propose))
    cluster.kill(follower)
    cluster.settle()
    follower.start()
    cluster.advance(200)
    follower.put(b"new")
    cluster.settle()
    cluster.queue.append(late)
    cluster.advance(100)
    assert follower.machine.store.get(b"new") is not None
    assert all(server.machine.store.get(b"old") is None for server in cluster.live_servers)


def isolate_all_nodes(cluster: ReplicaCluster) -> ReplicaServer:
    """Isolate every node, and return the old leader."""
    leader = cluster.leader
    cluster.partitioned = set(cluster.membership.voters)
    return leader


def test_write_on_isolated_follower_fails_as_not_applied() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    isolate_all_nodes(cluster)
    cluster.advance(1000)
    follower.put(b"k", timeout_ms=500)
    cluster.advance(600)
    error = follower.get_result(b"k")
    assert isinstance(error, NoQuorum)
    assert error.outcome is Outcome.NOT_APPLIED


def test_write_on_isolated_leader_fails_with_unknown_outcome() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    leader = isolate_all_nodes(cluster)
    leader.put(b"k", timeout_ms=2000)
    cluster.advance(2100)
    error = leader.get_result(b"k")
    assert isinstance(error, NoQuorum)
    assert error.outcome is Outcome.UNKNOWN
    assert error.retry_after_ms is None, "repeating it might do it twice"
    cluster.partitioned = set()
    cluster.advance(2000)
    assert cluster.leader.machine.store.revision <= 1, "it may be there now, but once"


@pytest.mark.parametrize("disk_full_reason", ["", "The disk is full"])
def test_uncommitted_write_times_out_with_unknown_outcome(disk_full_reason: str) -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    leader.replica.disk_full_reason = disk_full_reason
    cluster.dropped_types = {AppendEntries}
    leader.put(b"k", timeout_ms=200)
    cluster.advance(250)
    error = leader.get_result(b"k")
    assert isinstance(error, TimedOut)
    assert error.outcome is Outcome.UNKNOWN


def test_timed_out_command_does_not_shift_other_results_in_its_batch() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    leader.put(b"a", ticket="a")
    leader.put(b"b", ticket="b", timeout_ms=100)
    leader.put(b"c", ticket="c")
    cluster.advance(150)
    assert isinstance(leader.get_result("b"), TimedOut)
    cluster.dropped_types = set()
    cluster.advance(200)
    assert leader.get_result("a") == PutResult(1, 1)
    assert leader.get_result("c") == PutResult(3, 1)
    assert set(leader.results) == {"a", "b", "c"}


def test_queued_write_times_out_after_earlier_write_did() -> None:
    cluster = ReplicaCluster(limits=ReplicaLimits(max_inflight_batches=1))
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    leader.put(b"in flight")
    cluster.settle()
    leader.put(b"first", timeout_ms=50)
    leader.put(b"second", timeout_ms=100)
    cluster.advance(150)
    assert list(leader.results) == [b"first", b"second"]


def test_other_batch_with_same_id_does_not_acknowledge_write() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower = cluster.followers[0]
    follower.put(b"mine")
    follower.run_until_idle()
    (batch,) = cluster.queue.pop().message.batches
    assert leader.replica.node.propose((batch.replace(b"mine", b"else"),))
    cluster.advance(100)
    assert follower.machine.store.revision == 1
    assert not follower.results


def test_read_after_barrier_sees_earlier_write_on_every_node() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    for i, reader in enumerate(cluster.live_servers):
        leader.put(b"k", b"%d" % i, ticket=f"w{i}")
        cluster.settle()
        reader.add_read_barrier(f"r{i}")
        cluster.settle()
        assert reader.get_result(f"r{i}") is None
        item = reader.machine.store.get(b"k")
        assert item is not None
        assert item.value == b"%d" % i


def test_read_barrier_on_deposed_leader_fails_with_no_quorum() -> None:
    cluster = ReplicaCluster()
    old = cluster.elect()
    cluster.partitioned = {old.name}
    cluster.advance(1500)
    cluster.leader.put(b"k", b"new")
    cluster.settle()
    old.add_read_barrier("r", timeout_ms=100)
    old.run_until_idle()
    cluster.advance(200)
    error = old.get_result("r")
    assert isinstance(error, NoQuorum)
    assert error.outcome is Outcome.NOT_APPLIED


def test_read_barrier_on_newly_isolated_leader_fails_with_no_quorum() -> None:
    cluster = ReplicaCluster()
    old = cluster.elect()
    cluster.partitioned = {old.name}
    old.add_read_barrier("r", timeout_ms=50)
    old.run_until_idle()
    assert isinstance(old.replica.node.role, Leader)
    cluster.advance(60)
    assert isinstance(old.get_result("r"), NoQuorum)


def test_read_barriers_start_no_heartbeat_round_while_another_is_pending() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    cluster.dropped_types = {HeartbeatReply}
    leader.add_read_barrier("first")
    leader.run_until_idle()
    assert isinstance(leader.replica.node.role, Leader)
    first_round = leader.replica.node.role.round
    for i in range(100):
        leader.add_read_barrier(i)
        leader.run_until_idle()
    assert leader.replica.node.role.round == first_round, "the others wait for the next round"
    cluster.dropped_types = set()
    cluster.advance(100)
    assert len(leader.results) == 101


def test_lost_read_index_request_is_retried() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    cluster.dropped_types = {ReadIndex}
    follower.add_read_barrier("r")
    cluster.settle()
    cluster.dropped_types = set()
    cluster.advance(400)
    assert follower.get_result("r") is None


def test_pending_read_barrier_succeeds_after_leader_failover() -> None:
    cluster = ReplicaCluster()
    old = cluster.elect()
    survivor = cluster.followers[0]
    survivor.add_read_barrier("r")
    survivor.run_until_idle()
    cluster.kill(old)
    cluster.advance(1000)
    assert survivor.get_result("r") is None


def test_requests_beyond_waiting_limits_raise_too_many_requests() -> None:
    cluster = ReplicaCluster(limits=ReplicaLimits(max_waiting_requests=2, max_waiting_bytes=1000))
    server = cluster["n1"]
    server.put(b"a")
    with pytest.raises(TooManyRequests):
        server.put(b"b", b"x" * 1000)
    server.put(b"c")
    with pytest.raises(TooManyRequests) as raised:
        server.put(b"d")
    assert raised.value.outcome is Outcome.NOT_APPLIED
    server.add_read_barrier("r1")
    server.add_read_barrier("r2")
    with pytest.raises(TooManyRequests):
        server.add_read_barrier("r3")


def test_shutdown_reports_unknown_outcome_only_for_appended_write() -> None:
    cluster = ReplicaCluster(limits=ReplicaLimits(max_inflight_batches=1))
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries, HeartbeatReply}
    leader.put(b"in the log")
    leader.run_until_idle()
    leader.put(b"not in the log")
    leader.add_read_barrier("read")
    leader.run_until_idle()
    errors = dict(leader.replica.fail_pending_requests(ShuttingDown, "stopping"))
    assert {ticket: error.outcome for ticket, error in errors.items()} == {
        b"in the log": Outcome.UNKNOWN,
        b"not in the log": Outcome.NOT_APPLIED,
        "read": Outcome.NOT_APPLIED,
    }


def test_restarted_nodes_recover_state_by_replaying_log() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    for i in range(100):
        leader.put(b"key%d" % i)
        cluster.settle()
    for server in list(cluster.live_servers):
        cluster.kill(server)
    for server in cluster.servers.values():
        server.start()
    cluster.elect()
    cluster.leader.add_read_barrier("r")
    cluster.settle()
    cluster.advance(100)
    assert revisions(cluster) == {100}
    assert cluster.leader.get_result("r") is None


def test_lost_batch_blocks_batches_beyond_sequence_number_window_until_resent() -> None:
    cluster = ReplicaCluster(limits=ReplicaLimits(max_inflight_seq_span=3))
    cluster.elect()
    follower = cluster.followers[0]
    cluster.dropped_types = {Propose}
    follower.put(b"stuck")
    cluster.settle()
    cluster.dropped_types = set()
    for i in range(10):
        follower.put(b"%d" % i)
        cluster.settle()
    assert len(follower.results) == 2, "the next two of the span"
    cluster.advance(500)
    assert len(follower.results) == 11


def test_batches_blocked_by_leaders_pending_bytes_limit_are_applied_after_failover() -> None:
    cluster = ReplicaCluster(node_limits=RaftLimits(max_pending_bytes=100))
    old = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    large = cluster.followers[0]
    large.put(b"large", b"x" * 200)  # fills the old leader, and later this node if it is elected
    cluster.settle()
    for server in cluster.followers:
        server.put(b"small-" + server.name.encode())
        cluster.settle()
    cluster.kill(old)
    cluster.advance(200)
    cluster.dropped_types = set()
    cluster.advance(2000)
    assert all(
        len(server.replica.pending_counts) and not server.replica.pending_counts["batches"]
        for server in cluster.live_servers
    )
    assert revisions(cluster) == {3}


def test_resends_of_uncommitted_batch_add_few_log_entries_and_apply_once() -> None:
    """While nothing commits, duplicates must not pile up in the leader's log."""
    cluster = ReplicaCluster()
    leader = cluster.elect()
    start_resignation_backoff(leader.replica.node)
    cluster.dropped_types = {AppendEntries}
    before = leader.replica.node.log.last_index
    cluster.followers[0].put(b"k", timeout_ms=60_000)
    cluster.advance(10_000)
    assert leader.replica.node.log.last_index - before <= 6
    cluster.dropped_types = set()
    cluster.advance(200)
    assert revisions(cluster) == {1}
