"""Tests for delayed promises in Paxos elections."""

import pytest

from raftkv.consensus import Envelope
from raftkv.consensus.messages import Heartbeat, Promise, RequestVote
from raftkv.consensus.types import HardState, Index, NodeId, RaftLimits, Term
from tests.support.consensus.harness import ConsensusCluster, entries


@pytest.mark.parametrize("last", [2, 3], ids=["within the promise", "just after the promise"])
def test_late_paxos_promise_does_not_overwrite_acknowledged_or_committed_entry(last: int) -> None:
    """n3 campaigned in term 4, and n2's promise has an obsolete log with a higher last term.

    The promise arrives when n1 leads term 5, and n3 has acknowledged the entry ``last``, of term 2, to it.
    """
    log = entries(1, 2, 2)[:last]
    logs = dict.fromkeys(("n1", "n4", "n5"), log) | {"n2": entries(1, 3), "n3": entries(1)}
    names = sorted(logs)
    states = {name: HardState(Term(4), NodeId("n3") if name in ("n2", "n3") else None) for name in names}
    limits = RaftLimits(max_append_entries=1)
    cluster = ConsensusCluster(names, logs=logs, hard_states=states, limits=limits, paxos=names)
    promise = Promise(True, prev_log_index=Index(1), prev_log_term=Term(1), entries=tuple(entries(1, 3)[1:]))
    late = Envelope(NodeId("n2"), NodeId("n3"), Term(4), promise)
    node = cluster.node("n3")
    cluster.isolate("n2")
    cluster.campaign("n1")
    while node.log.last_index < last:
        for link, queue in sorted(cluster.links.items()):
            if queue and link not in cluster.cuts:
                cluster.deliver(link)
    cluster.heal()
    cluster.receive(late)
    assert node.log.last_term == 2

    # n3 learns that it is committed, but gets no entry of n1's term. Then an election for term 6 starts.
    cluster.cut("n1", "n3")
    cluster.settle()
    cluster.links.clear()
    leader = cluster.node("n1")
    assert leader.commit_index == last + 1
    heartbeat = Heartbeat(leader.commit_index, Index(last), 2)
    for message, term in ((heartbeat, 5), (RequestVote(Index(0), Term(0), True), 6)):
        cluster.heal()
        cluster.receive(Envelope(NodeId("n1"), NodeId("n3"), Term(term), message))
    assert (node.commit_index, node.current_term) == (last, 6)
    cluster.receive(late)
    assert node.log.last_term == 2


def test_late_paxos_promise_does_not_overwrite_entry_that_may_have_been_acknowledged_before_restart() -> None:
    names = ("n1", "n2", "n3")
    states = {"n3": HardState(Term(5), None)}
    cluster = ConsensusCluster(names, logs={"n3": entries(1, 2)}, hard_states=states, paxos=names)
    promise = Promise(True, prev_log_index=Index(1), prev_log_term=Term(1), entries=tuple(entries(1, 3)[1:]))
    cluster.receive(Envelope(NodeId("n2"), NodeId("n3"), Term(4), promise))
    assert cluster.node("n3").log.last_term == 2
