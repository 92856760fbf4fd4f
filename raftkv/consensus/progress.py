"""What the leader knows about each follower, and how much it may send to it (thesis 10.2.1)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from raftkv.consensus.types import Entry, Index, RaftTiming

# An idle follower gets a message at least once in this many times ``RaftTiming.pace_ms``.
_MAX_IDLE_PACE_INTERVALS = 10


class ReplicationMode(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class SendPacer:
    """Limits how often a follower is sent one kind of message. If the last majority was reached without the
    follower, it gets a message at most every ``RaftTiming.pace_ms``, because one message for several requests
    costs less. An idle follower gets one even less often (decision 129).

    Pacing only delays messages, as any network may, so safety doesn't depend on it.
    """

    # Whether the follower was part of the last majority.
    is_needed_for_quorum: bool = True

    # When the pace last allowed a message, and when it allows the next one.
    last_ms: float = float("-inf")
    next_ms: float = float("-inf")

    def postpone(self, now_ms: float, timing: RaftTiming) -> None:
        """Begin the wait again, because a request has just succeeded without the follower, which is idle.

        So the follower still gets its message within ``pace_ms`` if the requests stall, or end.
        """
        if now_ms < self.next_ms:
            longest_ms = min(_MAX_IDLE_PACE_INTERVALS * timing.pace_ms, timing.heartbeat_ms)
            self.next_ms = min(now_ms + timing.pace_ms, self.last_ms + longest_ms)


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

    # The first entry that hasn't been sent yet.
    next_index: Index

    # When the follower's last message in this term arrived. CheckQuorum uses this.
    last_contact_ms: float

    # Whether any message in this term has arrived since the connection last broke.
    has_responded: bool = False

    # Whether the connection broke, and no message has arrived since.
    link_lost: bool = False

    # The follower's own report of why it should not lead, or "" if it may (health.py).
    unhealthy_reason: str = ""

    # Whether the follower reports a slow disk.
    is_slow: bool = False

    # After a failed leadership transfer to this follower, no other begins before this time.
    no_transfer_before_ms: float = float("-inf")

    # The follower's log is durable and equal to the leader's up to this index.
    match_index: Index = Index(0)

    mode: ReplicationMode = ReplicationMode.PROBE

    # Whether a probe is in flight.
    is_probe_inflight: bool = False

    # Whether a snapshot is being sent.
    is_sending_snapshot: bool = False

    # The last index and the size in bytes of each unacknowledged AppendEntries, oldest first.
    inflight: deque[tuple[Index, int]] = field(default_factory=deque)

    inflight_bytes: int = 0

    # The last entry that was, or has to be, sent on the bulk connection (``Envelope.bulk``).
    last_bulk_index: Index = Index(0)

    # The last entry that was sent on the heartbeats' connection since the last probe.
    last_urgent_index: Index = Index(0)

    entry_pacer: SendPacer = field(default_factory=SendPacer)

    # The pace of the heartbeats that confirm reads.
    heartbeat_pacer: SendPacer = field(default_factory=SendPacer)

    # The value of ``Leader.appended_bytes`` when ``entry_pacer`` last allowed a message.
    paced_bytes: int = 0

    # Whether the follower reports that no client waits for its entries, and the leader knows of none either.
    is_idle: bool = False

    # When the leader last learned that something waits for the follower.
    awaited_ms: float = float("-inf")

    # The round of the last heartbeat that was sent to the follower.
    sent_round: int = 0

    # The highest round of heartbeats that the follower has answered.
    acked_round: int = 0

    # The leader's round when the connection last broke. Replies up to it may be from an earlier process.
    round_at_disconnect: int = 0

    # When the lease that the follower granted expires, by the leader's clock (lease.py).
    vote_lease_expires_ms: float = float("-inf")

    # The last commit index that was sent to the follower on the heartbeats' connection.
    sent_commit_index: Index = Index(0)

    # The follower waits for the commit of this index, so it is notified without delay.
    awaited_commit_index: Index = Index(0)

    # The indexes of the entries that the follower proposed, and may not know to be committed yet.
    proposed_indexes: deque[Index] = field(default_factory=deque)

    # The value of ``match_index`` at the last heartbeat, to detect a lack of progress.
    match_at_heartbeat: Index = Index(0)

    def record_contact(self, now_ms: float) -> None:
        self.last_contact_ms = now_ms
        self.has_responded = True
        self.link_lost = False

    def record_disconnect(self) -> None:
        """Record that the connection broke. Until its next message, membership changes don't count on the
        follower.
        """
        self.has_responded = False
        self.link_lost = True

    def wake(self, now_ms: float, commit_index: Index) -> None:
        """Record that something waits for the follower. If it was idle, it gets at once what it lacks."""
        self.awaited_ms = now_ms
        if self.is_idle:
            self.is_idle = False
            self.entry_pacer.is_needed_for_quorum = True
            self.heartbeat_pacer.is_needed_for_quorum = True
            self.awaited_commit_index = max(self.awaited_commit_index, commit_index)

    def is_reachable(self, now_ms: float, timing: RaftTiming) -> bool:
        """Whether the follower was heard from within an election timeout, and its connection hasn't broken
        since.
        """
        return not self.link_lost and now_ms - self.last_contact_ms <= timing.election_timeout_min_ms

    def become_probe(self, next_index: Index) -> None:
        self.mode = ReplicationMode.PROBE
        self.is_probe_inflight = False
        self.next_index = max(next_index, Index(self.match_index + 1))
        self._reset_inflight()

    def become_snapshot(self) -> None:
        self.mode = ReplicationMode.SNAPSHOT
        self.is_sending_snapshot = True
        self.is_probe_inflight = False
        self._reset_inflight()

    def _reset_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes, self.last_urgent_index = 0, Index(0)

    def has_window_capacity(self, max_messages: int, max_bytes: int) -> bool:
        if self.mode is not ReplicationMode.REPLICATE:
            return self.mode is ReplicationMode.PROBE and not self.is_probe_inflight
        return len(self.inflight) < max_messages and self.inflight_bytes < max_bytes

    def must_wait_for_ordering(self, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        """Whether ``entries`` must wait, because on the bulk connection they could overtake earlier entries
        that are still in flight on the heartbeats' connection.
        """
        if self.match_index >= self.last_urgent_index:
            return False
        size = sum([len(entry.data) for entry in entries])
        if self.match_index >= self.last_bulk_index and self.inflight_bytes + size <= max_urgent_bytes:
            return False
        self.last_bulk_index = max(self.last_bulk_index, entries[-1].index)
        return True

    def record_sent(self, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        """Record an AppendEntries that is about to be sent. Returns whether it must use the bulk connection,
        either because more than ``max_urgent_bytes`` would be in flight, or to stay behind an earlier bulk
        message.
        """
        size = sum([len(entry.data) for entry in entries])
        is_bulk = self.match_index >= self.last_urgent_index and (
            self.match_index < self.last_bulk_index or self.inflight_bytes + size > max_urgent_bytes
        )
        if is_bulk and entries:
            self.last_bulk_index = max(self.last_bulk_index, entries[-1].index)
        if self.mode is ReplicationMode.PROBE:
            # A probe doesn't advance ``next_index``. Only its reply does.
            self.is_probe_inflight = True
        elif entries:
            self.inflight.append((entries[-1].index, size))
            self.inflight_bytes += size
            self.next_index = Index(entries[-1].index + 1)
            if not is_bulk:
                self.last_urgent_index = entries[-1].index
        return is_bulk

    def record_ack(self, match_index: Index) -> bool:
        """Record that the follower's log is durable up to ``match_index``. Returns whether the index
        advanced.
        """
        while self.inflight and self.inflight[0][0] <= match_index:
            self.inflight_bytes -= self.inflight.popleft()[1]
        advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        if self.mode is not ReplicationMode.REPLICATE and (advanced or match_index == self.next_index - 1):
            self.mode = ReplicationMode.REPLICATE
            self.is_probe_inflight = False
            self.next_index = Index(self.match_index + 1)
        self.next_index = max(self.next_index, Index(self.match_index + 1))
        return advanced

    def prune_proposed_indexes(self, boundary: Index) -> None:
        """Remove from ``proposed_indexes`` the entries that the follower has and knows to be committed, and the entries
        up to ``boundary``.
        """
        known = max(min(self.match_index, self.sent_commit_index), boundary)
        while self.proposed_indexes and self.proposed_indexes[0] <= known:
            self.proposed_indexes.popleft()

    def check_stalled(self) -> bool:
        """Whether messages are unanswered, and ``match_index`` hasn't advanced since the previous heartbeat.
        Call this once at each heartbeat.
        """
        moved = self.match_index > self.match_at_heartbeat
        self.match_at_heartbeat = self.match_index
        waiting = self.is_probe_inflight or bool(self.inflight)
        return waiting and not moved
