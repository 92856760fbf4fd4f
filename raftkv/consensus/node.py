"""A consensus node: inputs in, one ``Ready`` out. It has all the control flow; its parts do the work.

The node does no I/O and reads no clock. The caller passes in messages and the time, and carries out what
``take_ready`` returns; ``Ready`` describes how. A node is not thread-safe.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

from raftkv.consensus.backlog import Backlog
from raftkv.consensus.changes import MembershipChanges
from raftkv.consensus.core import Core
from raftkv.consensus.election import Election, RaftElection
from raftkv.consensus.follower import Following
from raftkv.consensus.heartbeats import Heartbeats
from raftkv.consensus.invariants import InvariantBroken
from raftkv.consensus.log import Log
from raftkv.consensus.membership import Configurations
from raftkv.consensus.messages import (
    ChangeMembers,
    LeaseRead,
    Propose,
    ReadIndex,
    TransferLeadership,
)
from raftkv.consensus.node_messages import NodeMessages
from raftkv.consensus.reads import Reads
from raftkv.consensus.ready import Ready
from raftkv.consensus.replication import Mode, Replication
from raftkv.consensus.resignation import Resignation
from raftkv.consensus.roles import Candidate, Follower, Leader, ReadRequest
from raftkv.consensus.transfer import Transfers
from raftkv.consensus.types import (
    Change,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Index,
    Limits,
    Mark,
    Membership,
    NodeId,
    Term,
    Timing,
)


class ConsensusNode(NodeMessages):
    """One node of one group.

    - ``hard_state`` and ``log`` are what was durable when the node last stopped.
    - ``applied`` is the last entry that the state machine holds: an entry of ``log``, or its boundary, which
      is the default.
    - ``membership`` is the one in force at ``applied``; later ones are read from the log.
    - ``uniform(a, b)`` returns a random number between a and b.
    - ``now_ms`` is the reading of any monotonic clock; ``clock`` and ``tick`` pass later ones.
    - ``election`` is the algorithm: ``RaftElection`` or ``PaxosElection``.
    - ``directory`` is the id of the node's data directory, by which the members recognize it.
    """

    def __init__(
        self,
        node_id: NodeId,
        membership: Membership,
        *,
        uniform: Callable[[float, float], float],
        now_ms: float,
        hard_state: HardState = HardState(Term(0), None),
        log: Log | None = None,
        applied: Index | None = None,
        group: GroupId = GroupId(0),
        timing: Timing = Timing(),
        limits: Limits = Limits(),
        election: Callable[[Core], Election] = RaftElection,
        directory: str = "",
    ) -> None:
        log = log or Log()
        applied = log.boundary.index if applied is None else applied
        if not log.boundary.index <= applied <= log.last_index:
            raise InvariantBroken(f"the state machine holds entry {applied}, which isn't adjacent to the log")
        self._core = Core(
            node_id=node_id,
            directory=directory,
            group=group,
            configurations=Configurations(membership, applied, log.slice(Index(applied + 1), 1 << 62)),
            timing=timing,
            limits=limits,
            uniform=uniform,
            log=log,
            current_term=hard_state.current_term,
            voted_for=hard_state.voted_for,
            now_ms=now_ms,
        )
        self.uniform = uniform
        self._returned_index = self._core.commit_index = applied  # the last entry returned in a Ready
        self._election = election(self._core)
        self._following = Following(self._core)
        self._replication = Replication(self._core)
        self._backlog = Backlog(self._core, self._replication)
        self._heartbeats = Heartbeats(self._core, self._replication)
        self._reads = Reads(self._core, self._replication, self._heartbeats)
        self._transfers = Transfers(self._core)
        self._changes = MembershipChanges(self._core, self._election, self._replication, self._transfers)
        self._resignation = Resignation(self._core, self._replication, self._transfers)

    @property
    def has_more(self) -> bool:
        """Whether there are committed entries that didn't fit in the last ``Ready``."""
        return self._returned_index < self._core.commit_index

    # -- inputs --------------------------------------------------------------------------------------------

    def clock(self, now_ms: float, stalled_ms: float = 0.0) -> None:
        """Set the time. Call this before ``step``, and ``tick`` at the end of the turn, so that after a pause
        the node handles the messages that arrived meanwhile before its timers expire. The caller couldn't run
        for the last ``stalled_ms``: see ``Core.set_time``.
        """
        self._core.set_time(now_ms, stalled_ms)

    def tick(self, now_ms: float) -> None:
        """Set the time and do what is due: heartbeats, elections, CheckQuorum. A late call does no harm."""
        core = self._core
        if now_ms > core.now_ms:
            self.clock(now_ms)
        if core.now_ms < self.due_ms:
            return
        if not isinstance(core.role, Leader):
            self._election.tick()
        elif not self._heartbeats.has_quorum(core.role):
            self._election.follow(core.current_term, None)
        else:
            self._replication.tick(core.role)
            self._heartbeats.tick(core.role)
            self._transfers.tick(core.role)
            if self._resignation.tick(core.role):
                self._election.follow(core.current_term, None)

    def avoid_leadership(self, source: str, reason: str | None) -> None:
        """Set why this node should not lead while another member can: ``reason`` is a clause such as "its
        disk is nearly full", or None to withdraw it. Each ``source`` has one reason. See ``fitness.py``.
        """
        self._core.fitness.avoid(source, reason)

    def peer_lost(self, peer: NodeId) -> None:
        """The connection to or from ``peer`` broke. Messages may be lost, and the peer may be down."""
        role = self._core.role
        if isinstance(role, Leader) and peer in role.progress:
            progress = role.progress[peer]
            progress.lost()
            if not progress.streaming:  # else ``snapshot_ended`` will be called
                progress.become_probe(Index(progress.match_index + 1))
            self._transfers.peer_lost(role, peer)
        elif isinstance(role, Follower) and role.leader == peer:
            self._election.leader_lost()

    def bulk_link_up(self, peer: NodeId) -> None:
        """The connection for ``Envelope.bulk`` to ``peer`` is new: earlier bulk messages may be lost."""
        role = self._core.role
        self._core.large_votes_from_ms = min(self._core.large_votes_from_ms, self._core.now_ms)
        if isinstance(role, Leader) and peer in role.progress:
            progress = role.progress[peer]
            if progress.mode is not Mode.SNAPSHOT and progress.match_index < progress.bulk_until:
                progress.become_probe(Index(progress.match_index + 1))

    def start_fast_election(self) -> None:
        """Start an election without waiting for the election timeout: this node has just joined a new cluster
        that has no leader. If there is a leader after all, its followers refuse.
        """
        if isinstance(self._core.role, Follower):
            self._election.leader_lost()

    def persisted(self, mark: Mark) -> bool:
        """The write with ``mark`` is durable. Marks of earlier terms are ignored: their entries may have been
        replaced meanwhile.

        Returns whether the caller must end a turn now. Otherwise nothing changes before the next input.
        """
        core = self._core
        pending_writes = core.fitness.pending_writes
        if pending_writes and core.now_ms - pending_writes.popleft() >= core.timing.disk_timeout_ms:
            core.fitness.write_was_slow(core.now_ms)
        if mark.term != core.current_term:
            return False
        core.vote_pending = False
        if isinstance(core.role, Leader):
            if mark.truncations != core.log.truncations:  # the written entries were replaced before we won
                return False
            core.role.durable_index = max(core.role.durable_index, mark.index)
            if self._replication.maybe_commit(core.role):
                return True
            self._replication.release_pending(core.role)
            return bool(core.role.backlog)  # there may be room now
        if not isinstance(core.role, Candidate):
            return False
        if self._election.own_vote_durable():
            self._begin_term()
        return True

    def compact(self, index: Index) -> None:
        """A durable snapshot covers the log up to ``index``: remove those entries. Followers that need them
        will be sent a snapshot (section 7).
        """
        core = self._core
        if index > self._returned_index:
            raise InvariantBroken(
                f"a snapshot covers entry {index}, but only {self._returned_index} was applied"
            )
        if isinstance(core.role, Leader):
            index = min(index, core.role.released_index)
        if index > core.log.boundary.index:
            core.log.compact(index)
            core.configurations.forget(index)

    def snapshot_ended(self, peer: NodeId) -> None:
        """The transfer of a snapshot to ``peer`` has ended, successfully or not. If ``peer`` doesn't confirm
        the snapshot before the next heartbeat, another one is sent.
        """
        self._replication.snapshot_ended(peer)

    def take_ready(self) -> Ready:
        """End the turn and return its output. See ``Ready`` for what the caller must do with it."""
        core = self._core
        if isinstance(core.role, Leader):
            self._changes.end_turn(core.role)
        if isinstance(core.role, Leader):  # still
            core.role.paced_due_ms = inf
            self._reads.end_turn(core.role)
            self._backlog.append_waiting(core.role)
            self._replication.end_turn(core.role)
            self._transfers.end_turn(core.role)
        write, mark = core.take_write()
        installed, core.installed = core.installed, None
        if installed is not None:
            self._returned_index = installed.index
        # NB: drop promises of a term that ended within this turn: the log they cover may be truncated
        # already.
        promises = tuple([each for each in core.promises if each.term == core.current_term])
        committed: tuple[Entry, ...] = ()
        if self._returned_index < core.commit_index:
            committed = core.log.slice(
                Index(self._returned_index + 1), core.limits.max_apply_bytes, core.commit_index
            )
            self._returned_index = committed[-1].index
        ready = Ready(
            tuple(core.messages),
            write,
            promises,
            mark,
            committed,
            tuple(core.grants),
            installed,
            tuple(core.snapshots_for),
            core.take_membership(),
            tuple(core.change_replies),
            tuple(core.transfer_rejections),
        )
        core.messages, core.promises, core.grants, core.snapshots_for = [], [], [], []
        core.change_replies, core.transfer_rejections = [], []
        return ready

    # -- requests ------------------------------------------------------------------------------------------

    @property
    def accepts_proposals(self) -> bool:
        """Whether there is a leader, and no leadership transfer, as far as this node knows."""
        role = self._core.role
        return role.transfer is None if isinstance(role, Leader) else self.leader is not None

    def is_bulk(self, batch: bytes) -> bool:
        """Whether ``batch`` is forwarded on the bulk connection. Only a few smaller ones may be in flight."""
        return len(batch) > self._core.limits.max_urgent_bytes // 4

    def propose(self, batches: Sequence[bytes]) -> bool:
        """Ask the leader to append ``batches``.

        Returns False, and does nothing, if there is no known leader, during a leadership transfer, or if too
        many bytes are uncommitted. True is no guarantee: batches are decided when they come back as committed
        entries, and may be lost before that.
        """
        core = self._core
        if isinstance(core.role, Leader):
            if core.role.backlog:
                return self._backlog.add_own(core.role, batches)
            if not self._replication.accepts_entries(core.role):
                return False
            for batch in batches:
                self._replication.append(core.role, EntryKind.BATCH, batch)
            return True
        leader = self.leader
        if leader is None:
            return False
        core.send(leader, Propose(tuple(batches)), bulk=any(map(self.is_bulk, batches)))
        return True

    def read(self, read_id: int, *, by_lease: bool = False) -> bool:
        """Ask for the index that must be applied before reads that arrived before this call are answered.

        The answer is a ``ReadGrant`` in a later ``Ready``. ``read_id`` must be unique over all runs of this
        node (R3). With ``by_lease`` the leader may answer under its lease, without a round of heartbeats. NB:
        then the last ``clock`` must have been read after the reads arrived.

        Returns False without a known leader. True is no guarantee: retry with another id if the leader
        changes or no grant comes.
        """
        core = self._core
        if isinstance(core.role, Leader):
            return self._reads.register(core.role, ReadRequest(None, read_id, by_lease))
        leader = self.leader
        if leader is None:
            return False
        core.send(leader, LeaseRead(read_id) if by_lease else ReadIndex(read_id))
        return True

    @property
    def lease_until_ms(self) -> float:
        """Until when this node may answer reads under its lease, by its own clock; -inf without a lease."""
        role = self._core.role
        return self._reads.lease_until_ms(role) if isinstance(role, Leader) else float("-inf")

    def transfer(self, target: NodeId | None, context: int = 0) -> str:
        """Ask for a leadership transfer to ``target``, or to the fittest member if it is None.

        Returns why the transfer can't begin, or "". It may still fail: ``leader`` shows who leads, and
        ``transfer_target`` whether the transfer is under way. If another node leads and rejects the request,
        a later ``Ready`` has a ``TransferRejected`` with ``context``.
        """
        core = self._core
        leader = self.leader
        if leader is None:
            return "no leader is known"
        if isinstance(core.role, Leader):
            return self._transfers.begin(core.role, target)
        core.send(leader, TransferLeadership(target, context))
        return ""

    def change_members(self, context: int, change: Change, *, force: bool) -> bool:
        """Ask for a membership change. A ``ChangeReply`` with ``context`` may follow.

        ``context`` must be unique over all runs of this node. Returns False without a known leader. True is
        no guarantee: retry if the leader changes or no reply comes. A repeated request is harmless.
        """
        core = self._core
        message = ChangeMembers(context, change, force)
        if isinstance(core.role, Leader):
            self._changes.request(core.role, None, message)
            return True
        leader = self.leader
        if leader is None:
            return False
        core.send(leader, message)
        return True
