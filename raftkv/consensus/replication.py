"""How entries get from the leader to the other nodes, and when they are committed (sections 5.3, 5.4.2;
thesis 10.2).

Rules that other implementations have broken: a reply names what its request covered; a stale reply never
moves anything back; only entries of the current term are committed by counting replicas; the leader counts
itself only when its own disk has the entry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

from raftkv.consensus.core import Core
from raftkv.consensus.invariants import InvariantBroken
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesRefusal,
    AppendEntriesReply,
    Heartbeat,
)
from raftkv.consensus.quorum import Ordered, joint_value
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import MAX_ENTRY_BYTES, Entry, EntryKind, Index, NodeId, Timing


class Mode(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Pace:
    """How often a follower is sent one kind of message. If the last majority was reached without it, then at
    most every ``Timing.pace_ms``: one message for several requests costs less (decision 46).

    It only delays messages, as any network may, so safety doesn't depend on it.
    """

    is_needed: bool = True  # it was in the last majority
    next_ms: float = float("-inf")

    def allows(self, leader: Leader, core: Core) -> bool:
        """Whether to send now. If not, ``leader`` will have a turn when it is time."""
        if self.is_needed or core.now_ms >= self.next_ms:
            self.next_ms = core.now_ms + core.timing.pace_ms
            return True
        leader.paced_due_ms = min(leader.paced_due_ms, self.next_ms)
        return False


@dataclass(slots=True)
class Progress:
    """What the leader knows about a follower.

    There are three modes. *Probe*: it isn't known where the logs match. The leader sends one
    AppendEntries at a time and waits for the reply, or sends an empty one with a heartbeat. *Replicate*:
    the logs match up to ``match_index``. The leader pipelines entries without waiting for replies, within
    a window that is limited in messages and bytes (thesis 10.2.1). *Snapshot*: the leader's log no longer
    has the entries that the follower needs. Entries wait while a snapshot is sent, or until the next
    heartbeat starts one.

    Invariants: ``match_index`` never decreases within a term; ``next_index > match_index``.
    """

    next_index: Index  # the first entry not yet sent
    last_contact_ms: float  # when its last message in this term arrived; for CheckQuorum
    answered: bool = False  # whether any message in this term arrived since its connection last broke
    link_lost: bool = False  # its connection broke, and no message has arrived since
    unfit: str = ""  # why it should not lead, as it reports itself; "" if it may (fitness.py)
    is_slow: bool = False  # whether it reports a slow disk
    no_transfer_before_ms: float = float("-inf")  # after a failed leadership transfer to it
    match_index: Index = Index(0)  # its log is durable and equal to ours up to here
    mode: Mode = Mode.PROBE
    probing: bool = False  # a probe is in flight
    streaming: bool = False  # a snapshot is being sent
    inflight: deque[tuple[Index, int]] = field(default_factory=deque)  # (last index, bytes) of each, in order
    inflight_bytes: int = 0
    bulk_until: Index = Index(0)  # the last entry that was, or has to be, sent in bulk
    urgent_until: Index = Index(0)  # the last entry sent on the heartbeats' connection since the last probe
    entry_pace: Pace = field(default_factory=Pace)
    round_pace: Pace = field(default_factory=Pace)  # of heartbeats that confirm reads
    sent_round: int = 0  # that of the last heartbeat
    acked_round: int = 0  # the highest heartbeat round it answered
    # when the lease that it granted expires, by our clock (lease.py)
    vote_lease_expires_ms: float = float("-inf")
    commit_sent: Index = Index(0)  # the last commit index that was sent to it
    commit_wanted: Index = Index(0)  # it waits for this commit: notify it without delay
    asked: deque[Index] = field(default_factory=deque)  # entries it proposed, and may not know of yet
    match_at_heartbeat: Index = Index(0)  # match_index at the last heartbeat, to detect a lack of progress

    def record_contact(self, now_ms: float) -> None:
        self.last_contact_ms, self.answered, self.link_lost = now_ms, True, False

    def lost(self) -> None:
        """Its connection broke: until its next message, membership changes don't count on it."""
        self.answered, self.link_lost = False, True

    def is_reachable(self, now_ms: float, timing: Timing) -> bool:
        """Whether it was heard from within an election timeout, and its connection hasn't broken since."""
        return not self.link_lost and now_ms - self.last_contact_ms <= timing.election_timeout_min_ms

    def become_probe(self, next_index: Index) -> None:
        self.mode = Mode.PROBE
        self.probing = False
        self.next_index = max(next_index, Index(self.match_index + 1))
        self._forget_inflight()

    def become_snapshot(self) -> None:
        self.mode = Mode.SNAPSHOT
        self.streaming = True
        self.probing = False
        self._forget_inflight()

    def _forget_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes, self.urgent_until = 0, Index(0)

    def has_room(self, max_messages: int, max_bytes: int) -> bool:
        if self.mode is not Mode.REPLICATE:
            return self.mode is Mode.PROBE and not self.probing
        return len(self.inflight) < max_messages and self.inflight_bytes < max_bytes

    def must_wait(self, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        """Whether ``entries`` must wait: they go in bulk, and could overtake earlier ones that didn't and are
        still in flight.
        """
        if self.match_index >= self.urgent_until:
            return False
        size = sum([len(entry.data) for entry in entries])
        if self.match_index >= self.bulk_until and self.inflight_bytes + size <= max_urgent_bytes:
            return False
        self.bulk_until = max(self.bulk_until, entries[-1].index)
        return True

    def sent(self, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        """Record an AppendEntries that is about to be sent. Returns whether it goes in bulk: because more
        than ``max_urgent_bytes`` would be in flight, or to stay behind an earlier one that did.
        """
        size = sum([len(entry.data) for entry in entries])
        is_bulk = self.match_index >= self.urgent_until and (
            self.match_index < self.bulk_until or self.inflight_bytes + size > max_urgent_bytes
        )
        if is_bulk and entries:
            self.bulk_until = max(self.bulk_until, entries[-1].index)
        if self.mode is Mode.PROBE:
            self.probing = True  # next_index stays until the reply
        elif entries:
            self.inflight.append((entries[-1].index, size))
            self.inflight_bytes += size
            self.next_index = Index(entries[-1].index + 1)
            if not is_bulk:
                self.urgent_until = entries[-1].index
        return is_bulk

    def acknowledged(self, match_index: Index) -> bool:
        """Its log is durable up to ``match_index``. Returns whether that is new."""
        while self.inflight and self.inflight[0][0] <= match_index:
            self.inflight_bytes -= self.inflight.popleft()[1]
        advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        if self.mode is not Mode.REPLICATE and (advanced or match_index == self.next_index - 1):
            self.mode, self.probing = Mode.REPLICATE, False
            self.next_index = Index(self.match_index + 1)
        self.next_index = max(self.next_index, Index(self.match_index + 1))
        return advanced

    def forget_asked(self, boundary: Index) -> None:
        """Remove the entries that it has and knows to be committed, and those up to ``boundary``."""
        known = max(min(self.match_index, self.commit_sent), boundary)
        while self.asked and self.asked[0] <= known:
            self.asked.popleft()

    def stalled(self) -> bool:
        """Called at each heartbeat: whether messages sent before the last one are still unanswered."""
        moved = self.match_index > self.match_at_heartbeat
        self.match_at_heartbeat = self.match_index
        waiting = self.probing or bool(self.inflight)
        return waiting and not moved


class Replication:
    def __init__(self, core: Core) -> None:
        self._core = core

    def append(self, leader: Leader, kind: EntryKind, data: bytes) -> Index:
        """Append an entry of this term to our log, stamped with cluster time. ``end_turn`` sends it."""
        core = self._core
        if len(data) > MAX_ENTRY_BYTES:
            raise InvariantBroken(f"an entry of {len(data)} bytes couldn't be replicated")
        time_ms = leader.cluster_time_ms(core.now_ms)
        entry = Entry(Index(core.log.last_index + 1), core.current_term, kind, time_ms, data)
        core.log.append(entry)
        if kind is EntryKind.CONFIG:
            core.configurations.add((entry,))
        leader.pending_bytes += len(data)
        return entry.index

    def accepts_entries(self, leader: Leader) -> bool:
        """Whether more can be appended now: not during a transfer, nor with too many pending bytes."""
        return leader.transfer is None and leader.pending_bytes <= self._core.limits.max_pending_bytes

    def end_turn(self, leader: Leader) -> None:
        """Called at the end of each turn: send each follower the entries that its window allows."""
        for peer, progress in leader.progress.items():
            if self._may_send(leader, progress):
                self._send_entries(peer, progress)
            if progress.commit_sent < progress.commit_wanted:
                self._tell_commit(leader, peer, progress)

    def _may_send(self, leader: Leader, progress: Progress) -> bool:
        """New entries keep the follower's pace, unless its own clients or a transfer wait for them."""
        core = self._core
        if progress.mode is not Mode.REPLICATE:
            return True
        if progress.next_index > core.log.last_index:
            return False
        awaited = max(progress.commit_wanted, progress.asked[-1] if progress.asked else 0)
        if awaited >= progress.next_index or leader.transfer is not None:
            return True
        return progress.entry_pace.allows(leader, core)

    def _send_entries(self, peer: NodeId, progress: Progress) -> None:
        core, limits = self._core, self._core.limits
        while progress.has_room(limits.max_inflight_messages, limits.max_inflight_bytes):
            if self._needs_snapshot(peer, progress):
                return
            if progress.next_index > core.log.last_index and progress.mode is Mode.REPLICATE:
                return
            entries = core.log.slice(progress.next_index, limits.max_append_bytes)[
                : limits.max_append_entries
            ]
            if progress.must_wait(entries, limits.max_urgent_bytes):
                return
            self._send_append(peer, progress, entries)
        if progress.next_index <= core.log.last_index:  # the window is full: don't also pace the rest
            progress.entry_pace.next_ms = float("-inf")

    def _send_append(self, peer: NodeId, progress: Progress, entries: tuple[Entry, ...]) -> None:
        core = self._core
        prev = Index(progress.next_index - 1)
        prev_term = core.log.term_at(prev)
        if prev_term is None:
            raise InvariantBroken(f"next_index {progress.next_index} of {peer} is beyond the log")
        is_bulk = progress.sent(entries, core.limits.max_urgent_bytes)
        core.send(peer, AppendEntries(prev, prev_term, entries, core.commit_index), bulk=is_bulk)
        if progress.mode is Mode.REPLICATE:
            progress.commit_sent = core.commit_index

    def _tell_commit(self, leader: Leader, peer: NodeId, progress: Progress) -> None:
        """Send a follower the commit index, limited to the part of its log that is known to match ours."""
        commit = min(self._core.commit_index, progress.match_index)
        if commit > progress.commit_sent:
            self.send_heartbeat(leader, peer, progress)

    def send_heartbeat(self, leader: Leader, peer: NodeId, progress: Progress) -> None:
        commit = self._core.commit_index
        self._core.send(
            peer, Heartbeat(commit, progress.match_index, leader.round, self._core.heard_time.time_ms)
        )
        progress.sent_round = leader.round
        progress.commit_sent = max(progress.commit_sent, min(commit, progress.match_index))

    def quorum_value(self, leader: Leader, own: Ordered, of: Callable[[Progress], Ordered]) -> Ordered:
        """The value that a majority has reached; in a joint membership, a majority of each half. ``own`` is
        this node's value. Values of non-voters don't count, even our own.
        """
        values = {peer: of(progress) for peer, progress in leader.progress.items()}
        values[self._core.node_id] = own
        return joint_value(self._core.membership.halves, values)

    def update_freshness(self, leader: Leader) -> None:
        """Everything committed while we surely led is committed here as soon as our term's no-op is."""
        core = self._core
        if core.commit_index >= leader.term_start:
            core.up_to_date_ms = max(core.up_to_date_ms, leader.confirmed_ms)

    def tick(self, leader: Leader) -> None:
        """Tell followers of the last commit, if no further entries have done that."""
        core = self._core
        if core.now_ms >= leader.notice_due_ms:
            leader.notice_due_ms = float("inf")
            for peer, progress in leader.progress.items():
                if core.commit_index == core.log.last_index:
                    self._send_entries(peer, progress)  # those that waited for more
                sent = Index(min(core.commit_index, progress.next_index - 1))
                progress.commit_wanted = max(progress.commit_wanted, sent)  # NB: its reply may still come
                self._tell_commit(leader, peer, progress)

    def retry(self, peer: NodeId, progress: Progress) -> None:
        """At each heartbeat: probe a follower that doesn't confirm entries or a snapshot."""
        # Either a message was lost, or the peer is slow. An empty AppendEntries finds out: if entries are
        # missing there, the refusal leads back to a probe.
        if progress.stalled() and not self._needs_snapshot(peer, progress):
            self._send_append(peer, progress, ())
        if progress.mode is Mode.SNAPSHOT and not progress.streaming:
            progress.become_probe(Index(progress.match_index + 1))

    def on_reply(self, leader: Leader, sender: NodeId, reply: AppendEntriesReply) -> None:
        progress = leader.progress[sender]
        if reply.match_index > self._core.log.last_index:
            raise InvariantBroken(f"{sender} acknowledged entry {reply.match_index}, which was never sent")
        if progress.acknowledged(reply.match_index) and reply.match_index > self._core.commit_index:
            self.maybe_commit(leader)

    def on_refusal(self, leader: Leader, sender: NodeId, refusal: AppendEntriesRefusal) -> None:
        """The logs differ where we expected a match: go back, whole terms at a time, and probe."""
        progress, log = leader.progress[sender], self._core.log
        if refusal.hint_index < refusal.prev_log_index <= progress.match_index and self._may_be_new(sender):
            progress = leader.progress[sender] = Progress(
                Index(refusal.prev_log_index + 1), last_contact_ms=self._core.now_ms
            )
        probing = progress.mode is Mode.PROBE
        stale = (
            progress.mode is Mode.SNAPSHOT
            or refusal.prev_log_index <= progress.match_index
            or (probing and refusal.prev_log_index != progress.next_index - 1)
        )
        if stale:
            return
        if refusal.hint_index < log.boundary.index:
            progress.become_probe(Index(refusal.hint_index + 1))  # our log no longer has that entry
            return
        hint = log.last_at_or_below(refusal.hint_index, refusal.hint_term)
        progress.become_probe(Index(min(hint + 1, refusal.prev_log_index)))

    def _may_be_new(self, node: NodeId) -> bool:
        """Whether ``node`` may have started again with an empty data directory, without harm: it doesn't vote
        yet, and no data directory is registered for it.
        """
        membership = self._core.membership
        return membership.learner(node) is not None and membership.run(node) is None

    def maybe_commit(self, leader: Leader) -> bool:
        """Commit what a majority has on disk, if the last such entry is of this term (5.4.2, Figure 8)."""
        core = self._core
        matched = self.quorum_value(leader, leader.durable_index, lambda progress: progress.match_index)
        if matched <= core.commit_index or core.log.term_at(matched) != core.current_term:
            return False
        core.commit_index = matched
        for progress in leader.progress.values():
            progress.entry_pace.is_needed = progress.match_index >= matched
        leader.clock.served(core.now_ms)
        self.release_pending(leader)
        self.update_freshness(leader)
        leader.notice_due_ms = core.now_ms + core.timing.commit_notice_ms
        while leader.forwarded and leader.forwarded[0][0] <= matched:
            index, requester = leader.forwarded.popleft()
            if requester in leader.progress:
                leader.progress[requester].commit_wanted = index
        return True

    def release_pending(self, leader: Leader) -> None:
        """Subtract entries that are both committed and on our own disk. The rest limits what we accept."""
        released = min(self._core.commit_index, leader.durable_index)
        if released > leader.released_index:
            for entry in self._core.log.slice(Index(leader.released_index + 1), 1 << 62, released):
                leader.pending_bytes -= len(entry.data)
            leader.released_index = released

    # -- snapshots -----------------------------------------------------------------------------------------

    def _needs_snapshot(self, peer: NodeId, progress: Progress) -> bool:
        """Whether ``peer`` needs entries that our log no longer has; if so, request a snapshot (L10)."""
        core = self._core
        if progress.next_index > core.log.boundary.index:
            return False
        progress.become_snapshot()
        core.snapshots_for.append(peer)
        return True

    def snapshot_ended(self, peer: NodeId) -> None:
        role = self._core.role
        if isinstance(role, Leader) and peer in role.progress:
            role.progress[peer].streaming = False
