"""Tests of the simulator's check of the cluster time at which a new leader begins."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from raftkv.consensus.messages import Heartbeat, RequestVoteReply
from raftkv.consensus.roles import Candidate
from raftkv.consensus.types import Index, InvariantViolation, SnapshotMeta, Term
from raftkv.sim.checks.time_checks import ClusterTimeChecker


@pytest.mark.parametrize(("start_ms", "is_allowed"), [(703, True), (702, False)])
def test_later_term_from_a_lost_election_overrides_a_heartbeat(start_ms: int, is_allowed: bool) -> None:
    checker = ClusterTimeChecker(clock_drift=0)
    node = Mock(node_id="n1", current_term=13, role=Mock(Candidate), cluster_time_ms=start_ms)
    node.log.snapshot_meta_at.return_value = SnapshotMeta(Index(1), Term(13), time_ms=100)
    checker.on_message_received(node, Mock(term=13, message=Heartbeat(Index(1), Index(1), 1, time_ms=960)))
    node.current_term = 17
    vote = RequestVoteReply(granted=True, time_term=Term(15), time_ms=703)
    checker.on_message_received(node, Mock(sender="n3", term=17, message=vote))
    node.current_term = 18
    with nullcontext() if is_allowed else pytest.raises(InvariantViolation, match="before 703 ms"):
        checker.check_and_record_leader_time(Mock(), node, Mock(term_start_index=2))


@pytest.mark.parametrize("is_granted", [False, True])
def test_heartbeat_of_a_voter_counts_only_if_it_grants_its_vote(is_granted: bool) -> None:
    checker = ClusterTimeChecker(clock_drift=0)
    voter = Mock(node_id="n2", current_term=6)
    checker.on_message_received(voter, Mock(term=6, message=Heartbeat(Index(1), Index(1), 1, time_ms=645)))
    node = Mock(node_id="n1", current_term=7, role=Mock(Candidate), cluster_time_ms=524)
    node.log.snapshot_meta_at.return_value = SnapshotMeta(Index(1), Term(6), time_ms=524)
    checker.on_message_received(node, Mock(sender="n2", term=7, message=RequestVoteReply(is_granted)))
    with pytest.raises(InvariantViolation, match="before 645 ms") if is_granted else nullcontext():
        checker.check_and_record_leader_time(Mock(), node, Mock(term_start_index=2))
