"""Tests for the limits on batch size and on in-flight batches."""

import pytest

from raftkv.consensus.messages import AppendEntries
from raftkv.replica.pending import ReplicaLimits
from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import ReplicaCluster


def test_writes_proposed_in_same_loop_iteration_share_one_log_entry() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    before = leader.replica.node.log.last_index
    for i in range(50):
        leader.put(b"key%d" % i)
    cluster.settle()
    assert leader.replica.node.log.last_index == before + 1
    assert [leader.get_result(b"key%d" % i) for i in range(50)] == [PutResult(i + 1, 1) for i in range(50)]


def test_commands_accumulate_into_next_batch_at_inflight_limit() -> None:
    cluster = ReplicaCluster(limits=ReplicaLimits(max_inflight_batches=2))
    leader = cluster.elect()
    before = leader.replica.node.log.last_index
    cluster.dropped_types = {AppendEntries}
    for i in range(10):
        leader.put(b"key%d" % i)
        leader.run_until_idle()
    assert leader.replica.node.log.last_index == before + 2
    assert leader.replica.pending_counts["commands"] == 8
    cluster.dropped_types = set()
    cluster.advance(200)
    assert leader.replica.node.log.last_index == before + 3
    assert len(leader.results) == 10


@pytest.mark.parametrize("limits", [{"max_batch_commands": 5}, {"max_batch_bytes": 1000}], ids=str)
def test_only_full_batches_are_sent_once_inflight_limit_for_partial_batches_is_reached(
    limits: dict[str, int],
) -> None:
    cluster = ReplicaCluster(limits=ReplicaLimits(max_inflight_batches=4, max_inflight_partial=2, **limits))
    leader = cluster.elect()
    before = leader.replica.node.log.last_index
    cluster.dropped_types = {AppendEntries}
    for i in range(2 + 4):
        leader.put(b"key%d" % i, b"x" * 200)
        leader.run_until_idle()
    assert leader.replica.node.log.last_index == before + 2, "the third has room for more"
    assert leader.replica.pending_counts["commands"] == 4
    for i in range(12):
        leader.put(b"more%d" % i, b"x" * 200)
        leader.run_until_idle()
    assert leader.replica.node.log.last_index == before + 4, "two full ones, and no more than four in all"
    cluster.dropped_types = set()
    cluster.advance(500)
    assert len(leader.results) == 18


def test_batch_waits_until_as_large_as_inflight_batch() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    for puts, batches in ((3, 1), (2, 1), (1, 2)):
        for _ in range(puts):
            leader.put(b"key", b"value")
        leader.run_until_idle()
        assert leader.replica.pending_counts["batches"] == batches


def test_small_batch_stops_waiting_for_stalled_inflight_batch() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    for puts in (2, 1):
        for _ in range(puts):
            leader.put(b"key", b"value")
        leader.run_until_idle()
    cluster.advance(2 * leader.replica.node.timing.heartbeat_ms)
    assert leader.replica.pending_counts["batches"] == 2


def test_batch_size_is_limited_by_command_count_and_bytes() -> None:
    cluster = ReplicaCluster(
        limits=ReplicaLimits(max_batch_commands=3, max_batch_bytes=1000, max_inflight_batches=99)
    )
    leader = cluster.elect()
    before = leader.replica.node.log.last_index
    for i in range(6):
        leader.put(b"key%d" % i)
    cluster.settle()
    assert leader.replica.node.log.last_index == before + 2, "two batches of three commands"
    for i in range(2):
        leader.put(b"large%d" % i, b"x" * 5000)
    cluster.settle()
    assert leader.replica.node.log.last_index == before + 4, "a command over the bound goes alone"
