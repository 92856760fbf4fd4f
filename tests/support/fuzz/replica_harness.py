"""A harness that feeds arbitrary peer messages to one real replica.

Disk writes complete immediately. Outgoing messages are checked and then discarded.
"""

from random import Random
from typing import Any

from raftkv.consensus import ConsensusNode, Log
from raftkv.consensus import messages as m
from raftkv.consensus.election import RaftElection
from raftkv.consensus.roles import Candidate, Leader, Looking
from raftkv.consensus.types import (
    MAX_NUMBER,
    Entry,
    EntryKind,
    HardState,
    Index,
    Membership,
    MembershipChange,
    NodeId,
    Term,
)
from raftkv.consensus.variants.paxos import PaxosElection
from raftkv.replica.replica import Replica, ReplicaLimits
from raftkv.state_machine.commands.commands import BatchId, encode_batch
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.transport.wire.codec import decode_envelopes, encode_envelopes
from tools.harness.encoded import encode_put

LOCAL_NODE = NodeId("n1")
PEERS = (NodeId("n2"), NodeId("n3"))
LIMITS = ReplicaLimits(max_waiting_requests=20)


def encode_put_batch(node: str, incarnation: int, seq: int, commands: int = 1) -> bytes:
    """Encode a batch of puts with an arbitrary batch ID."""
    return encode_batch(BatchId(node, incarnation, seq, 1), [encode_put(b"k", b"v")] * commands)


def make_entry(index: int, term: int, data: bytes | None = None) -> Entry:
    data = encode_put_batch("n2", 1, index) if data is None else data
    return Entry(Index(index), Term(term), EntryKind.BATCH, 0, data)


class ReplicaHarness:
    """Replica ``n1`` of a three-node cluster. It starts in term 3, with entries of terms 1, 1, 2 and 3."""

    def __init__(self, election: type[RaftElection] = PaxosElection) -> None:
        """The default ``election`` handles a superset of a Raft candidate's messages."""
        self.now_ms = 1000.0
        self.results: dict[Any, list[Any]] = {}
        self.last_ticket = 0
        self.commit_index = 0
        self.machine = KvMachine()
        log = Log([make_entry(1, 1), make_entry(2, 1), make_entry(3, 2), make_entry(4, 3)])
        node = ConsensusNode(
            LOCAL_NODE,
            Membership.from_voters(LOCAL_NODE, *PEERS),
            uniform=Random(7).uniform,
            now_ms=self.now_ms,
            hard_state=HardState(Term(3), None),
            log=log,
            election=election,
        )
        self.replica = Replica(node, self.machine, incarnation=5, limits=LIMITS)

    @property
    def node(self) -> ConsensusNode:
        return self.replica.node

    def receive(self, message: m.Message, term: int | None = None, sender: str = "n2") -> None:
        """Deliver ``message`` from a peer, and run a turn. ``term`` defaults to the replica's term."""
        message_term = self.node.current_term if term is None else Term(term)
        self.replica.set_time(self.now_ms)
        self.replica.step(m.Envelope(NodeId(sender), LOCAL_NODE, message_term, message))
        self.run_until_idle()

    def run_until_idle(self) -> None:
        """Run turns until the replica is idle, and check the invariants after each turn."""
        while True:
            self.replica.tick(self.now_ms)
            ready = self.replica.take_ready()
            for ticket, result in self.replica.apply(ready):
                self.results.setdefault(ticket, []).append(result)
            if ready.write is not None:
                self.replica.node.on_persisted(ready.write_id)
            self._check_invariants(*ready.messages, *ready.messages_after_persist)
            if ready.write is None and not self.replica.needs_another_turn:
                return

    def _check_invariants(self, *sent: m.Envelope) -> None:
        node = self.node
        assert self.commit_index <= node.commit_index <= node.log.last_index
        assert self.replica.last_applied <= node.commit_index
        self.commit_index = node.commit_index
        assert self.replica.pending_counts["commands"] <= LIMITS.max_waiting_requests
        assert all(len(results) == 1 for results in self.results.values())
        if node.current_term < MAX_NUMBER and node.log.last_time_ms <= MAX_NUMBER:
            assert decode_envelopes(encode_envelopes(sent)) == list(sent), "what peers would refuse"

    def advance(self, ms: float) -> None:
        self.now_ms += ms
        self.run_until_idle()

    def put(self, timeout_ms: float = 5000) -> int:
        self.last_ticket += 1
        self.replica.writes.enqueue(encode_put(b"ours", b"v"), self.last_ticket, self.now_ms + timeout_ms)
        self.run_until_idle()
        return self.last_ticket

    def add_read_barrier(self, timeout_ms: float = 5000) -> int:
        self.last_ticket += 1
        self.replica.add_read_barrier(self.last_ticket, self.now_ms + timeout_ms)
        self.run_until_idle()
        return self.last_ticket

    def change_members(self, change: MembershipChange, force: bool, timeout_ms: float) -> None:
        self.last_ticket += 1
        self.replica.change_members(change, force, self.last_ticket, self.now_ms + timeout_ms)
        self.run_until_idle()

    def become_follower(self) -> None:
        """Become a follower of ``n2``, which reports that the first two entries are committed."""
        self.receive(m.Heartbeat(Index(2), Index(4), 1))
        assert self.node.leader == "n2"

    def become_candidate(self) -> None:
        """Become a candidate by timing out and winning the pre-vote, or Zab's election."""
        self.advance(700)
        role = self.node.role
        if isinstance(role, Looking):
            self.receive(m.Notification(role.round, role.vote))
            self.receive(m.FollowerInfo(role.round, self.node.current_term))
            self.advance(self.node.tick_due_at_ms - self.now_ms)
        else:
            self.receive(m.PreVoteReply(Term(self.node.current_term + 1), True))
        assert isinstance(self.node.role, Candidate)

    def become_leader(self) -> None:
        """Win an election with ``n2``'s vote. No entry of the new term is committed yet."""
        self.become_candidate()
        self.receive(m.RequestVoteReply(True))
        assert isinstance(self.node.role, Leader)
