"""Invariants checked after every step of a test cluster: Raft's Figure 3, and the core's guarantees.

Unlike any node, the checks have a global view of the cluster. A failed check raises ``InvariantViolation``.
"""

from collections.abc import Collection, Mapping, Sequence

from raftkv.consensus import ConsensusNode, Log
from raftkv.consensus.invariants import (
    check_commit_monotonic,
    check_durability,
    check_election_safety,
    check_leader_completeness,
    check_log_matching,
    check_state_machine_safety,
)
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.messages import AppendEntriesReply, Envelope, RequestVote, RequestVoteReply
from raftkv.consensus.ready import ReadGrant
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import (
    Entry,
    EntryKind,
    HardState,
    Index,
    InvariantViolation,
    Membership,
    NodeId,
    Term,
)
from tests.support.consensus.members import check_membership_transition, check_single_pending_change

DurableLogs = Mapping[NodeId, Sequence[Entry]]
"""The durable log entries of each server."""


class InvariantChecker:
    """The invariant checks for one cluster, and the history that they need."""

    def __init__(self, initial: Membership) -> None:
        self.membership = initial  # the latest committed membership
        self.voter_sets: tuple[tuple[NodeId, ...], ...] = initial.voter_sets  # as of the latest commit
        self.leaders: dict[Term, NodeId] = {}
        self.committed: list[Entry] = []  # entries committed by any node, from index 1
        self.commit_terms: list[Term] = []  # the committing node's term, for each of those entries
        self.applied: dict[Index, Entry] = {}
        self.votes: dict[tuple[Term, NodeId], NodeId] = {}  # every vote ever sent
        self.read_floors: dict[int, int] = {}  # global commit index when each read was requested
        self.granted: set[int] = set()
        self._active_memberships: dict[NodeId, Membership] = {}  # at the end of each node's last turn
        self._commits: dict[NodeId, Index] = {}  # commit index in each node's current incarnation
        self._tails: dict[NodeId, tuple[int, int]] = {}  # (last index, last term) at the last check

    def node_restarted(self, node_id: NodeId) -> None:
        """Discard the state of a restarting node, whose commit index is volatile and may go back."""
        self._commits.pop(node_id, None)
        self._active_memberships.pop(node_id, None)
        self._tails.pop(node_id, None)

    def read_requested(self, read_id: int) -> None:
        self.read_floors[read_id] = len(self.committed)

    def read_granted(self, grant: ReadGrant) -> None:
        floor = self.read_floors[grant.read_id]
        if grant.index < floor:
            raise InvariantViolation(
                f"linearizable reads: {floor} was committed before read {grant.read_id} was asked, "
                f"which is granted at {grant.index}"
            )
        self.granted.add(grant.read_id)

    def entry_applied(self, entry: Entry) -> None:
        check_state_machine_safety(self.applied, entry)

    def turn_ended(self, node: ConsensusNode, others: Collection[ConsensusNode], disks: DurableLogs) -> None:
        """Check every invariant that one node's turn could have violated."""
        if isinstance(node.role, Leader):
            check_election_safety(self.leaders, node.node_id, node.current_term)
            if node.current_term not in self.leaders:
                self.leaders[node.current_term] = node.node_id
                # A delayed election winner doesn't need the entries that later terms have committed.
                earlier = [
                    entry
                    for entry, term in zip(self.committed, self.commit_terms, strict=True)
                    if term < node.current_term
                ]
                check_leader_completeness(node.log, earlier)
        tail = (node.log.last_index, node.log.last_term)
        tail_changed = self._tails.get(node.node_id) != tail
        if tail_changed:
            self._tails[node.node_id] = tail
            for other in others:
                if other is not node:
                    check_log_matching(node.log, other.log)
        self._check_commit_index(node, disks)
        self._active_memberships[node.node_id] = node.membership
        if tail_changed:
            entries = node.log.slice(Index(node.log.boundary.index + 1))
            check_single_pending_change(node.node_id, entries, len(self.committed))

    def check_leases(self, nodes: Collection[ConsensusNode], remaining_ms: Mapping[NodeId, float]) -> None:
        """Check that no node holds a lease while a later term has a leader.

        ``remaining_ms`` is each node's remaining lease time, according to its local clock.
        """
        leader_term = max(node.current_term for node in nodes if isinstance(node.role, Leader))
        for node in nodes:
            if remaining_ms[node.node_id] > 0 and node.current_term < leader_term:
                raise InvariantViolation(
                    f"lease: {node.node_id} has one of term {node.current_term} for another "
                    f"{remaining_ms[node.node_id]} ms, and term {leader_term} has a leader"
                )

    def _check_commit_index(self, node: ConsensusNode, disks: DurableLogs) -> None:
        old_commit = self._commits.get(node.node_id, Index(0))
        new_commit = node.commit_index
        check_commit_monotonic(node.node_id, old_commit, new_commit)
        if new_commit == old_commit:
            return
        self._commits[node.node_id] = new_commit
        first = max(old_commit, node.log.boundary.index) + 1  # a restart may begin after a snapshot
        entries = node.log.slice(Index(first), stop=new_commit)
        for entry in entries:
            if entry.index > len(self.committed):
                self.committed.append(entry)
                self.commit_terms.append(node.current_term)
                # Use the previous turn's membership: a commit may activate the next one in the same turn.
                self.voter_sets = self._active_memberships.get(node.node_id, node.membership).voter_sets
                if entry.kind is EntryKind.CONFIG:
                    before = self.membership
                    self.membership = decode_membership(entry.data)
                    check_membership_transition(before, self.membership)
            elif self.committed[entry.index - 1] != entry:
                raise InvariantViolation(
                    f"{node.node_id} commits {entry}, {self.committed[entry.index - 1]} was"
                )
        self.disk_changed(disks)

    def disk_changed(self, disks: DurableLogs) -> None:
        """Check that the last committed entry is still durable on a quorum, despite any overwrites.

        That requires a majority of each voter set in the membership under which it was committed.
        """
        for voters in self.voter_sets if self.committed else ():
            check_durability(self.committed[-1], [disks[voter] for voter in voters])

    def message_sent(self, envelope: Envelope, hard_state: HardState, durable: list[Entry]) -> None:
        """Check that a message sent without waiting for the disk reports only durable state."""
        match envelope.message:
            case AppendEntriesReply() | RequestVote() | RequestVoteReply(granted=True):
                self.vote_or_ack_sent(envelope, hard_state, durable)
            case _:
                pass

    def vote_or_ack_sent(self, envelope: Envelope, hard_state: HardState, durable: list[Entry]) -> None:
        """Check that a vote or ack is backed by its sender's durable state at the time it is sent."""
        message = envelope.message
        sender = envelope.sender
        term = envelope.term
        if hard_state.current_term < term:
            raise InvariantViolation(f"{sender} votes or acks in term {term}, its disk is at {hard_state}")
        match message:
            case AppendEntriesReply():
                if message.match_index > len(durable):
                    raise InvariantViolation(f"{sender} acknowledges {message.match_index} of {len(durable)}")
            case RequestVote():
                self._check_vote(term, sender, sender, hard_state)
                log = Log(durable)
                if (log.last_index, log.last_term) != (message.last_log_index, message.last_log_term):
                    raise InvariantViolation(f"{sender} stands with a log that its disk doesn't have")
            case RequestVoteReply():
                self._check_vote(term, sender, envelope.receiver, hard_state)
            case _:
                raise InvariantViolation(f"{message} is not a vote or ack")

    def _check_vote(self, term: Term, voter: NodeId, candidate: NodeId, hard_state: HardState) -> None:
        if hard_state != HardState(term, candidate):
            raise InvariantViolation(f"{voter} votes for {candidate} in {term}, its disk says {hard_state}")
        first_vote = self.votes.setdefault((term, voter), candidate)
        if first_vote != candidate:
            raise InvariantViolation(f"{voter} votes for {first_vote} and {candidate} in term {term}")
