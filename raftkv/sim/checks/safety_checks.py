"""Invariants that are checked after every step, with a view of the whole cluster: the safety properties of
the Raft paper (figure 3), durability, and valid membership changes.

The cost of a check depends on what has changed, not on the size of the logs. Log matching is proven by
induction: an (index, term) always identifies one entry and one predecessor. All checks raise
``InvariantViolation``.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence

from raftkv.consensus import messages
from raftkv.consensus.invariants import (
    check_commit_monotonic,
    check_durability,
    check_election_safety,
    check_leader_completeness,
)
from raftkv.consensus.membership import decode_membership
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.quorum import majority
from raftkv.consensus.ready import Ready
from raftkv.consensus.roles import Leader, LeaderTransfer
from raftkv.consensus.types import (
    NO_SNAPSHOT,
    Entry,
    EntryKind,
    HardState,
    Index,
    InvariantViolation,
    Membership,
    NodeId,
    SnapshotMeta,
    Term,
)
from raftkv.server.bootstrap.startup import StartupState
from raftkv.sim.checks.paxos_checks import PaxosChecker
from raftkv.sim.world.durable import DurableState, get_log_end
from raftkv.sim.world.world import SimWorld
from raftkv.storage.identity import NodeIdentity

PROMISE_MESSAGES = messages.AppendEntriesReply | messages.RequestVote | messages.RequestVoteReply


class SafetyChecker:
    """Checks the safety of one cluster. Its nodes and disks report each step to these methods."""

    def __init__(
        self,
        world: SimWorld,
        disks: Mapping[NodeId, DurableState],
        committed: list[Entry],
        initial: Membership,
    ) -> None:
        """``committed`` is extended by each entry that any node commits, from index 1."""
        self._world = world
        self._disks = disks
        self._initial_membership = initial

        # These nodes were promoted to voters by force.
        self.force_promoted: set[NodeId] = set()
        self.on_election: Callable[[NodeId], None] = lambda leader: None

        # ``on_commit`` is called with the first node that commits an entry.
        self.on_commit: Callable[[NodeId], None] = lambda node: None
        self.committed = committed

        # ``batch_counts[i]`` is the number of batches in the log up to index i.
        self.batch_counts: list[int] = [0]

        # ``_commit_terms[i - 1]`` is the term of the node that first committed index i.
        self._commit_terms: list[Term] = []

        # ``_voter_sets`` has the set of voters, or the old and the new set during a joint consensus. In each set,
        # a majority must have all committed entries.
        self._voter_sets = initial.voter_sets
        self._leaders: dict[Term, NodeId] = {}

        # ``_entries`` maps (index, term) to the entry and the term of its predecessor.
        self._entries: dict[tuple[int, int], tuple[Entry, int]] = {}
        self._paxos = PaxosChecker(world, self._entries)
        self._votes: dict[tuple[Term, NodeId], NodeId] = {}

        # ``_timeout_now_targets`` maps a term to the nodes to which its leader has sent a TimeoutNow.
        self._timeout_now_targets: dict[Term, set[NodeId]] = {}
        # The remaining fields hold what was last seen of each node.
        self._commit_indexes: dict[NodeId, Index] = {}

        # Each node's log begins after the entry that ``_boundaries`` has for the node.
        self._boundaries: dict[NodeId, SnapshotMeta] = {}
        self._memberships: dict[NodeId, Membership] = {}

        # ``_transfers`` has each leader's leadership transfer in progress, with the last index of its log.
        self._transfers: dict[NodeId, tuple[LeaderTransfer, Index]] = {}

    @property
    def election_count(self) -> int:
        """The number of elections that were won."""
        return len(self._leaders)

    @property
    def membership(self) -> Membership:
        """The last committed membership."""
        configs = (entry for entry in reversed(self.committed) if entry.kind is EntryKind.CONFIG)
        last = next(configs, None)
        return self._initial_membership if last is None else decode_membership(last.data)

    def discard_votes(self, name: NodeId) -> None:
        """Forgets the votes of a removed node. If ``name`` is added again, it is another node."""
        self._votes = {vote: candidate for vote, candidate in self._votes.items() if vote[1] != name}

    def check_admission(self, name: NodeId, identity: NodeIdentity, *, joins: bool) -> None:
        """Checks the first start of a node from a disk.

        All disks must belong to one cluster. Unless the node ``joins`` later, its data directory must be the
        one that the first entry of the log records for this member.
        """
        own = self._disks[name]
        own.cluster_id, own.directory = identity.cluster_id, identity.directory
        if len({disk.cluster_id for disk in self._disks.values() if disk.cluster_id}) > 1:
            raise InvariantViolation(f"identity: {name} is in a second cluster, {identity.cluster_id}")
        for disk in self._disks.values():
            if disk.entries:
                run = decode_membership(disk.entries[0].data).get_incarnation(name)
                if not joins and run is not None and run.directory != identity.directory:
                    raise InvariantViolation(
                        f"identity: {name} is admitted with another disk than the member's"
                    )

    def check_restart(self, name: NodeId, begin: StartupState, snapshot: SnapshotMeta | None) -> None:
        """Checks that a node has recovered what was durable, and at most the batch that was being written."""
        durable = self._disks[name]
        log = begin.log
        incarnation = begin.incarnation
        for boundary in (begin.wal_boundary, log.boundary):
            self._check_boundary(name, boundary)
        first = log.boundary.index
        entries = [*self.committed[:first], *log.slice(Index(first + 1), 1 << 62)]
        found = begin.hard_state, entries

        # A blank disk now has the first entries of the cluster, or no entries.
        if durable.is_blank and not durable.entries:
            durable.hard_state, durable.entries = found
        if incarnation <= durable.incarnation:
            raise InvariantViolation(
                f"{name} starts as incarnation {incarnation} after {durable.incarnation}"
            )
        if found != durable.predict_recovery(snapshot):
            if found != durable.with_unconfirmed_writes().predict_recovery(snapshot):
                raise InvariantViolation(
                    f"durability: {name} recovers {begin.hard_state} and {len(entries)} entries, but "
                    f"{durable.hard_state} and {len(durable.entries)} entries were durable"
                )
            self._world.probes["unsynced batch survived"] += 1
        durable.hard_state, durable.entries = found
        durable.incarnation = incarnation
        durable.unconfirmed = []
        durable.snapshot_index = snapshot.index if snapshot else Index(0)

        # Snapshots before the beginning of the log on disk can't be used for later starts. ``floor`` may only
        # be a guess so far, if the previous start was interrupted (see ``DurableState.record_interrupted_startup``).
        durable.installed_index = begin.wal_boundary.index
        self._commit_indexes.pop(name, None)
        self._memberships.pop(name, None)
        self._boundaries[name] = log.boundary
        self.on_entries_replaced()

    def check_repair(self, name: NodeId, begin: StartupState) -> None:
        """Checks a start that has found damage. Called before ``check_restart``.

        Either the node has lost nothing, or it is in a later term and knows how far its log went.
        """
        durable = self._disks[name]
        log = begin.log
        first = log.boundary.index
        entries = [*self.committed[:first], *log.slice(Index(first + 1), 1 << 62)]
        snapshot = begin.applied if begin.applied.index else None
        states = durable, durable.with_unconfirmed_writes()
        if any((begin.hard_state, entries) == each.predict_recovery(snapshot) for each in states):
            return
        if begin.hard_state.current_term <= durable.hard_state.current_term:
            raise InvariantViolation(
                f"repair: {name} continues in {begin.hard_state} after {durable.hard_state}"
            )
        known = max(get_log_end(entries), begin.lost_end)
        if known < min(get_log_end(each.entries) for each in states):
            raise InvariantViolation(
                f"repair: the log of {name} ended at {get_log_end(durable.entries)}, not {known}"
            )
        durable.record_repair(begin.hard_state, entries, begin.lost_end)
        self._world.probes["damage repaired"] += 1

    def _check_boundary(self, name: NodeId, boundary: SnapshotMeta) -> None:
        """Checks that a log begins after a committed entry."""
        at = self.committed[boundary.index - 1] if 0 < boundary.index <= len(self.committed) else None
        if boundary != (SnapshotMeta(at.index, at.term, at.time_ms) if at else NO_SNAPSHOT):
            raise InvariantViolation(f"{name} begins its log after {boundary}, which was never committed")

    def on_entries_replaced(self) -> None:
        """Checks that a majority still has the committed entries, after a disk's entries were replaced."""
        self._world.probes["conflicting suffix cut"] += 1
        if self.committed:
            self._check_durability()

    def _check_durability(self) -> None:
        last = self.committed[-1]
        for half in self._voter_sets:
            check_durability(last, [self._disks[voter].get_durable_entries(last) for voter in half])

    def check_turn(self, node: ConsensusNode, ready: Ready) -> None:
        name = node.node_id
        role = node.role
        boundary = node.log.boundary
        if isinstance(role, Leader):
            if ready.membership is not None:
                self._check_new_learners(node, role)
            check_election_safety(self._leaders, name, node.current_term)
            if node.current_term not in self._leaders:
                self._check_new_leader(node, role)
        if ready.installed_snapshot is not None and self._disks[name].has_entry(ready.installed_snapshot):
            raise InvariantViolation(
                f"{name} replaces its log by {ready.installed_snapshot}, although it has that entry"
            )
        if boundary is not self._boundaries.get(name):
            self._check_boundary(name, boundary)
            if boundary.index > self._disks[name].snapshot_index:
                raise InvariantViolation(f"{name} removes its log up to {boundary} without a snapshot")
            self._boundaries[name] = boundary
        if ready.write is not None and ready.write.entries:
            self._check_log_matching(node, ready.write.entries)
            known = max(len(self.committed), node.commit_index)
            check_membership_changes(node, ready.write.entries, known, self.force_promoted)
        self._check_commit_advance(node)
        self._memberships[name] = node.membership
        self._check_transfer(node, role.transfer if isinstance(role, Leader) else None, ready)
        for entry in ready.committed:
            self._check_committed(entry, f"state machine safety: {name} applies")

    def _check_new_learners(self, node: ConsensusNode, leader: Leader) -> None:
        """Checks that a new member has the entries that the leader counts for it.

        A removed member may have had the same id.
        """
        before = self._memberships.get(node.node_id, node.membership).members
        for name in (each.node for each in node.membership.learners if each.node not in before):
            if name in leader.progress and leader.progress[name].match_index > len(self._disks[name].entries):
                raise InvariantViolation(f"identity: {node.node_id} counts entries that the new {name} lacks")

    def _check_new_leader(self, node: ConsensusNode, leader: Leader) -> None:
        name = node.node_id
        term = node.current_term
        self._world.probes["leader replaced"] += bool(self._leaders)
        self._leaders[term] = name
        self._world.record_step(name, f"is elected leader of term {term}")
        votes = {voter: self._votes.get((term, voter)) for voter in self._disks}
        # The leader's own vote is read from its disk, because a single node sends no messages.
        votes[name] = self._disks[name].hard_state.voted_for
        # The voters are taken from the log before the leader's first entry, not from the previous turn: a
        # Paxos candidate may have learned of them in the turn in which it wins.
        check_election_quorum(name, node.membership_at(Index(leader.term_start_index - 1)), votes)
        # An election may be won late, after later terms have committed more entries. The winner needn't have
        # those entries.
        earlier = [e for e, at in zip(self.committed, self._commit_terms, strict=True) if at < term]
        check_leader_completeness(node.log, earlier)
        self.on_election(name)

    def _check_transfer(self, node: ConsensusNode, transfer: LeaderTransfer | None, ready: Ready) -> None:
        """Checks a leadership transfer (thesis 3.10).

        The leader appends nothing during the transfer, and the target must have the whole log on disk.
        """
        name = node.node_id
        last_index = node.log.last_index
        if transfer is None:
            self._transfers.pop(name, None)
        else:
            # One transfer may end and the next begin in the same turn, with new entries in between.
            known, end = self._transfers.get(name, (None, last_index))
            if known is transfer and end != last_index:
                raise InvariantViolation(f"transfer: {name} appends {last_index} during a transfer")
            self._transfers[name] = transfer, last_index
        for envelope in ready.messages:
            if isinstance(envelope.message, messages.TimeoutNow):
                self._timeout_now_targets.setdefault(envelope.term, set()).add(envelope.receiver)
                check_transfer_target(envelope, node.log.meta_at(last_index), self._disks[envelope.receiver])

    def has_sent_timeout_now(self, term: Term) -> bool:
        return term in self._timeout_now_targets

    def check_transfer_result(self, name: NodeId, result: tuple[NodeId, Term]) -> None:
        """Checks that the reported new leader really was the leader of that term."""
        leader, term = result
        self._world.probes["transfer completed"] += 1
        self._world.trace(f"{name} hears that {leader} leads term {term}")
        if self._leaders.get(term) != leader:
            raise InvariantViolation(f"transfer: {leader} was never the leader of term {term}")

    def _check_log_matching(self, node: ConsensusNode, entries: Sequence[Entry]) -> None:
        before = node.log.term_at(Index(entries[0].index - 1)) or 0
        for entry in entries:
            known = self._entries.setdefault((entry.index, entry.term), (entry, before))
            if (known[0] is not entry and known[0] != entry) or known[1] != before:
                raise InvariantViolation(
                    f"log matching: {node.node_id} has {entry} after {before}, not {known}"
                )
            before = entry.term

    def _check_committed(self, entry: Entry, what: str) -> None:
        known = self.committed[entry.index - 1]
        if known is not entry and known != entry:
            raise InvariantViolation(f"{what} {entry}, but {known} was committed")

    def _check_commit_advance(self, node: ConsensusNode) -> None:
        name = node.node_id
        after = node.commit_index
        before = self._commit_indexes.get(name, Index(0))
        if after == before:
            return
        check_commit_monotonic(name, before, after)
        self._commit_indexes[name] = after
        known = len(self.committed)
        start = max(before, node.log.boundary.index)
        for entry in node.log.slice(Index(start + 1), 1 << 62, after):
            if entry.index > len(self.committed):
                self.committed.append(entry)
                self.batch_counts.append(self.batch_counts[-1] + (entry.kind is EntryKind.BATCH))
                self._commit_terms.append(node.current_term)
                self._world.probes["members changed"] += entry.kind is EntryKind.CONFIG
            else:
                self._check_committed(entry, f"commit: {name} commits")
        if len(self.committed) < after:
            raise InvariantViolation(f"commit: {name} commits {after}, but its log ends before")
        if len(self.committed) > known:
            self._world.trace(f"{name}@{node.current_term} commits {after}")
            if self._world.has_details:
                self._world.record_step(name, f"commits entry {after}")
            # The voters of the node's previous turn count, because the commit may have changed its membership
            # in this turn.
            self._voter_sets = self._memberships.get(name, node.membership).voter_sets
            if isinstance(node.role, Leader):
                disk = self._disks[name].entries
                self._paxos.check_commit(name, node.current_term, after, disk, self._voter_sets)
            self._check_durability()
            self.on_commit(name)

    def check_sent_messages(self, sender: NodeId, envelopes: Sequence[messages.Envelope]) -> None:
        """Checks that the sender's disk has what its votes and acknowledgements promise."""
        for envelope in envelopes:
            if isinstance(envelope.message, PROMISE_MESSAGES) and getattr(envelope.message, "granted", True):
                self._check_promise(sender, envelope)

    def _check_promise(self, sender: NodeId, promise: messages.Envelope) -> None:
        durable = self._disks[sender]
        message = promise.message
        term = promise.term
        on_disk = durable.hard_state
        if on_disk.current_term < term:
            raise InvariantViolation(f"{sender} promises in term {term}, but its disk has {on_disk}")
        # A batch has the writes of several turns, so the disk may be ahead of the promise, even by terms.
        same_term = on_disk.current_term == term
        match message:
            case messages.AppendEntriesReply():
                self._paxos.record_ack(sender, term, message.match_index)
                if same_term and message.match_index > len(durable.entries):
                    raise InvariantViolation(
                        f"{sender} acknowledges {message.match_index}, which isn't on disk"
                    )
            case messages.RequestVote():
                last = durable.entries[-1] if durable.entries else None
                tail = (last.term, last.index) if last else (0, 0)
                if same_term and tail < (message.last_log_term, message.last_log_index):
                    raise InvariantViolation(f"{sender} is a candidate with a log that its disk doesn't have")
                self._check_vote(term, sender, sender, on_disk)
                if message.transfer and sender not in self._timeout_now_targets.get(Term(term - 1), ()):
                    raise InvariantViolation(f"transfer: no leader asked {sender} to lead term {term}")
            case _:
                self._check_vote(term, sender, promise.receiver, on_disk)

    def _check_vote(self, term: Term, voter: NodeId, candidate: NodeId, on_disk: HardState) -> None:
        known = self._votes.setdefault((term, voter), candidate)
        if known != candidate:
            raise InvariantViolation(f"{voter} votes for {known} and {candidate} in term {term}")
        self._paxos.record_promise(voter, term)
        if on_disk.current_term == term and on_disk.voted_for != candidate:
            raise InvariantViolation(f"{voter} votes for {candidate} in {term}, but its disk has {on_disk}")


def check_transfer_target(timeout_now: messages.Envelope, last: SnapshotMeta, disk: DurableState) -> None:
    """Checks that the ``disk`` of a transfer's target has the sender's ``last`` entry (thesis 3.10).

    The sender may be deposed without knowing it. Then a leader of a later term may have removed what the
    receiver had acknowledged, and the receiver ignores this message. Nor does the sender know yet if the
    receiver's disk was replaced.
    """
    if disk.is_replaced:
        return
    if disk.hard_state.current_term <= timeout_now.term and not disk.has_entry(last):
        raise InvariantViolation(
            f"transfer: {timeout_now.receiver} is the target, but lacks entry {last.index}"
        )


def check_membership_changes(
    node: ConsensusNode, entries: Sequence[Entry], committed: int, forced: Container[NodeId]
) -> None:
    """Checks the membership changes among ``entries``, which are new in the node's log.

    ``committed`` is the highest commit index of any node. ``forced`` nodes may become voters before one of
    their starts is registered.
    """
    new = [entry for entry in entries if entry.kind is EntryKind.CONFIG]
    if not new:
        return
    first = Index(max(committed, node.log.boundary.index) + 1)
    pending = [each.index for each in node.log.slice(first, 1 << 62) if each.kind is EntryKind.CONFIG]
    if len(pending) > 1:
        raise InvariantViolation(f"{node.node_id} has membership changes at {pending}, after {committed}")
    if node.membership != decode_membership(new[-1].data):
        raise InvariantViolation(f"{node.node_id} doesn't use the last membership of its log")
    role = node.role
    if (
        isinstance(role, Leader)
        and new[-1].term == node.current_term
        and node.commit_index < role.term_start_index
    ):
        raise InvariantViolation(
            f"{node.node_id} changes members before it has committed anything of its term"
        )
    for entry in new:
        before = node.membership_at(Index(entry.index - 1))
        after = decode_membership(entry.data)
        check_membership_transition(before, after)
        for voter in after.voters:
            if voter not in before.voters and after.get_incarnation(voter) is None and voter not in forced:
                raise InvariantViolation(f"identity: {voter} becomes a voter before its start is registered")


def check_election_quorum(
    leader: NodeId, membership: Membership, votes: Mapping[NodeId, NodeId | None]
) -> None:
    """Checks that a majority of the voters has voted for ``leader``.

    During a joint consensus, that must hold for both the old and the new voters. ``votes`` has the candidate
    for which each node voted in the leader's term.
    """
    for half in membership.voter_sets:
        given = [voter for voter in half if votes[voter] == leader]
        if len(given) < majority(len(half)):
            raise InvariantViolation(f"{leader} leads, but only {given} of {half} voted for it")


def check_membership_transition(before: Membership, after: Membership) -> None:
    """Checks that the voters only change through a joint membership of the old and the new voters."""
    if after.is_joint and not before.is_joint:
        is_valid = after.outgoing == before.voters
    else:
        is_valid = not after.is_joint and after.voters == before.voters
    # A joining node doesn't know the previous members, so it has no voters before its first change.
    if before.voters and not is_valid:
        was = f"{before.voters}, joint with {before.outgoing}"
        raise InvariantViolation(f"invalid membership change: voters {after.voters} after {was}")
