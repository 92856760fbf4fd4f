"""Tests for requests that wait for a read confirmation, for apply, or for capacity at the leader.

These are minimal cases of bugs that the simulator found.
"""

import pytest

from raftkv.consensus.messages import AppendEntries, Envelope, ReadIndexReply
from raftkv.consensus.types import RaftLimits
from raftkv.errors import Outcome, TimedOut
from raftkv.state_machine.commands.results import PutResult
from tests.support.replica.harness import ReplicaCluster


def test_read_index_reply_slower_than_resend_interval_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise reads would never succeed if the leader takes longer than ``resend_ms``.

    The reply only proves freshness as of the first request, since it may not cover later writes.
    """
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    send = cluster.send
    slow: list[tuple[float, Envelope]] = []

    def send_slowly(envelope: Envelope) -> None:
        if isinstance(envelope.message, ReadIndexReply):
            slow.append((cluster.now_ms + 350, envelope))
        else:
            send(envelope)

    monkeypatch.setattr(cluster, "send", send_slowly)
    requested_ms = cluster.now_ms
    follower.add_read_barrier("r")
    follower.run_until_idle()
    for _ in range(15):
        cluster.advance(100)
        while slow and slow[0][0] <= cluster.now_ms:
            send(slow.pop(0)[1])
        cluster.settle()
    assert follower.get_result("r") is None
    assert follower.replica.proven_up_to_date_at_ms == requested_ms


def test_applied_write_proves_freshness_as_of_its_submission() -> None:
    """So a follower that keeps writing needs no read barriers to check credentials."""
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    submitted_ms = cluster.now_ms
    follower.put(b"k", ticket="w")
    follower.run_until_idle()
    assert follower.replica.proven_up_to_date_at_ms < submitted_ms
    cluster.advance(100)
    assert isinstance(follower.get_result("w"), PutResult)
    assert follower.replica.proven_up_to_date_at_ms == submitted_ms


def test_restarted_follower_is_stale_until_committed_entries_are_applied() -> None:
    cluster = ReplicaCluster()
    cluster.elect()
    for i in range(5):
        cluster.leader.put(b"%d" % i, b"x" * 100)
        cluster.settle()
    follower = cluster.followers[0]
    cluster.node_limits = RaftLimits(max_apply_bytes=1)
    follower.start()
    assert follower.replica.up_to_date_at_ms == float("-inf")
    started_ms = cluster.now_ms
    while follower.replica.node.up_to_date_at_ms < started_ms:
        cluster.now_ms += 1
        for server in cluster.live_servers:
            if server is not follower:
                server.run_until_idle()
        while cluster.queue:
            envelope = cluster.queue.popleft()
            cluster[envelope.receiver].replica.step(envelope)
    replica = follower.replica
    while True:
        replica.apply(replica.take_ready())
        if not replica.needs_another_turn:
            break
        assert replica.up_to_date_at_ms == float("-inf"), (
            f"{replica.last_applied} of {replica.node.commit_index}"
        )
    assert replica.up_to_date_at_ms == replica.node.up_to_date_at_ms >= started_ms
    assert follower.machine.store.revision == 5


def test_timed_out_write_in_appended_batch_reports_unknown_and_still_applies() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    leader.put(b"impatient", timeout_ms=100)
    leader.put(b"patient")
    cluster.advance(200)
    cluster.dropped_types = set()
    cluster.advance(1000)
    assert leader.get_result(b"patient") == PutResult(2, 1)
    assert leader.machine.store.get(b"impatient") is not None
    answer = leader.get_result(b"impatient")
    assert isinstance(answer, TimedOut)
    assert answer.outcome is Outcome.UNKNOWN


def test_write_timing_out_while_leader_is_at_pending_bytes_limit_is_not_applied() -> None:
    cluster = ReplicaCluster(node_limits=RaftLimits(max_pending_bytes=100))
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    leader.put(b"large", b"x" * 200)
    cluster.settle()
    leader.put(b"impatient", timeout_ms=100)
    leader.put(b"patient")
    cluster.advance(200)
    cluster.dropped_types = set()
    cluster.advance(1000)
    assert leader.get_result(b"patient") == PutResult(2, 1)
    assert leader.machine.store.get(b"impatient") is None
    answer = leader.get_result(b"impatient")
    assert isinstance(answer, TimedOut)
    assert answer.outcome is Outcome.NOT_APPLIED


def test_large_write_blocked_by_pending_bytes_limit_commits_soon_after_capacity_frees_up() -> None:
    """Regression: it waited for the resend timeout of a forwarded batch, which is 8 s for 1 MiB."""
    cluster = ReplicaCluster(node_limits=RaftLimits(max_pending_bytes=100))
    leader = cluster.elect()
    cluster.dropped_types = {AppendEntries}
    leader.put(b"first", b"x" * 200)
    cluster.settle()
    leader.put(b"large", b"x" * (1 << 20))
    cluster.advance(100)
    cluster.dropped_types = set()
    cluster.advance(1000)
    assert isinstance(leader.get_result(b"large"), PutResult)


def test_no_follower_starves_when_leader_accepts_one_batch_at_a_time() -> None:
    """If the followers resent in lockstep, the same follower would always be too late."""
    cluster = ReplicaCluster(7, node_limits=RaftLimits(max_pending_bytes=1))
    cluster.elect()
    writers = cluster.followers
    for follower in writers:
        follower.put(follower.name.encode(), timeout_ms=4000)
    cluster.advance(4100)
    answers = [follower.get_result(follower.name.encode()) for follower in writers]
    assert all(isinstance(answer, PutResult) for answer in answers), answers


@pytest.mark.parametrize("by_lease", [False, True])
def test_late_grant_for_earlier_read_does_not_release_later_read(
    monkeypatch: pytest.MonkeyPatch, by_lease: bool
) -> None:
    """Its read index may lack a write that was acknowledged between the two reads."""
    cluster = ReplicaCluster()
    cluster.elect()
    follower = cluster.followers[0]
    send = cluster.send
    grants: list[Envelope] = []

    def hold_grants(envelope: Envelope) -> None:
        (grants.append if isinstance(envelope.message, ReadIndexReply) else send)(envelope)

    monkeypatch.setattr(cluster, "send", hold_grants)
    follower.replica.add_read_barrier("earlier", cluster.now_ms + 5000, by_lease=by_lease)
    cluster.advance(400)
    # The request was sent again, so it has several grants.
    first_grant, *_, last_grant = grants
    send(first_grant)
    cluster.settle()
    assert follower.get_result("earlier") is None

    follower.add_read_barrier("later")
    send(last_grant)
    cluster.settle()
    assert "later" not in follower.results
