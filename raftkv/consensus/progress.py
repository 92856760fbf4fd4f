"""The leader's per-follower replication state and flow control (Ongaro's thesis, 10.2.1).

``Progress`` holds the paper's ``nextIndex`` and ``matchIndex``, and limits the entries in flight.

It also chooses between the two connections to a follower. The *urgent* connection carries heartbeats and
small messages, and the *bulk* connection carries large amounts of data. To keep entries in order, the leader
switches connections only once the earlier entries are acknowledged. For example:

1. Entry 7 is small, and is sent on the urgent connection (``last_urgent_index`` = 7).
2. Entry 8 is large, and needs the bulk connection (``last_bulk_index`` = 8). It could overtake entry 7, so it
   is held back until ``match_index`` reaches 7.
3. Entry 9 is small, but follows on the bulk connection if entry 8 is still unacknowledged.

``SendPacer`` reduces the message rate to followers that aren't needed for a quorum, especially *idle*
followers, on which no client is waiting for entries.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from raftkv.consensus.types import Entry, Index, RaftTiming

# The longest delay of a message to an idle follower, as a multiple of ``RaftTiming.pace_ms``.
_MAX_IDLE_PACE_INTERVALS = 10


class ReplicationMode(Enum):
    """How the leader currently sends entries to a follower."""

    # The leader doesn't know where the logs match. It sends one AppendEntries at a time and waits for the
    # reply. If none arrives, it sends an empty AppendEntries with a heartbeat.
    PROBE = "probe"

    # The logs match up to ``match_index``. The leader pipelines entries without waiting for replies, within a
    # window that is limited in messages and bytes (thesis 10.2.1).
    REPLICATE = "replicate"

    # The follower needs entries that the leader has compacted. No entries are sent during the snapshot
    # transfer, or while waiting for the next heartbeat to start another.
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class SendPacer:
    """A rate limiter for one kind of message to one follower, used by ``Leader.try_acquire_send_permit``.

    A follower that wasn't part of the last quorum is normally sent at most one message per
    ``RaftTiming.pace_ms``, because combining several requests into one message is cheaper. An idle follower
    is sent messages even less often (``postpone_next_send``; decision 129).

    Pacing only delays messages, as any network may, so it can't affect safety.
    """

    # Whether the follower was part of the last quorum. If so, its messages aren't delayed.
    is_needed_for_quorum: bool = True

    # When the last message was allowed, and when the next message will be.
    last_send_at_ms: float = float("-inf")
    next_send_at_ms: float = float("-inf")

    def postpone_next_send(self, now_ms: float, timing: RaftTiming) -> None:
        """Restart the delay for an idle follower, because a request has just succeeded without it.

        With a ``pace_ms`` of 2, a delay that is still running is extended to 2 ms from now, but to at most 20
        ms after the last message. If requests stall or stop, the follower thus gets its message within 2 ms.
        """
        if now_ms < self.next_send_at_ms:
            max_delay_ms = min(_MAX_IDLE_PACE_INTERVALS * timing.pace_ms, timing.heartbeat_ms)
            self.next_send_at_ms = min(now_ms + timing.pace_ms, self.last_send_at_ms + max_delay_ms)


@dataclass(slots=True)
class Progress:
    """The leader's view of one follower.

    Invariants: ``match_index`` never decreases within a term, and ``next_index > match_index``.
    """

    # The index of the next entry to send.
    next_index: Index

    # -- reachability and health ---------------------------------------------------------------------------

    # When the follower's last message in this term arrived. A leader without recent contact with a majority
    # steps down (CheckQuorum).
    last_contact_at_ms: float

    # Whether any message in this term has arrived since the connection last broke.
    has_responded: bool = False

    # Whether the connection broke, and no message has arrived since. Unlike ``not has_responded``, this is
    # False at the start of a term.
    is_link_lost: bool = False

    # The follower's reported reason why it should not lead, or "" if it may (health.py).
    unhealthy_reason: str = ""

    is_disk_slow: bool = False

    # The end of the backoff after a failed leadership transfer to this follower.
    transfer_backoff_until_ms: float = float("-inf")

    # -- replication and flow control ----------------------------------------------------------------------

    # The index up to which the follower's log is known to be durable and to match the leader's.
    match_index: Index = Index(0)

    mode: ReplicationMode = ReplicationMode.PROBE
    is_probe_inflight: bool = False
    is_sending_snapshot: bool = False

    # The last index and the size in bytes of each unacknowledged AppendEntries, oldest first.
    inflight: deque[tuple[Index, int]] = field(default_factory=deque)

    inflight_bytes: int = 0

    # The index of the last entry that was sent, or must be sent, on the bulk connection.
    last_bulk_index: Index = Index(0)

    # The index of the last entry sent on the urgent connection since the last probe.
    last_urgent_index: Index = Index(0)

    # -- pacing --------------------------------------------------------------------------------------------

    # The pacer for AppendEntries.
    entry_pacer: SendPacer = field(default_factory=SendPacer)

    # The pacer for heartbeats that confirm reads.
    heartbeat_pacer: SendPacer = field(default_factory=SendPacer)

    # The value of ``Leader.appended_bytes`` when ``entry_pacer`` last allowed a message. The difference from
    # the current value estimates how much data pacing is holding back.
    appended_bytes_at_last_send: int = 0

    # Whether the follower reports no clients waiting for entries, and the leader knows of none either.
    is_idle: bool = False

    # When the leader last learned that an operation is waiting for this follower (``wake_from_idle``).
    last_woken_at_ms: float = float("-inf")

    # -- heartbeats ----------------------------------------------------------------------------------------

    # The baseline for ``detect_stall_on_heartbeat``.
    match_index_at_last_heartbeat: Index = Index(0)

    # The round of the last heartbeat sent to the follower. Rounds are heartbeat sequence numbers.
    sent_round: int = 0

    # The highest heartbeat round that the follower has acknowledged.
    acked_round: int = 0

    # The leader's round when the connection last broke. Replies up to this round may predate a restart of the
    # follower.
    round_at_disconnect: int = 0

    # When the follower's guarantee not to vote for another leader expires, by the leader's clock (lease.py).
    vote_lease_expires_at_ms: float = float("-inf")

    # -- reporting commits to the follower -----------------------------------------------------------------

    # The commit index that the follower is assumed to know from the messages sent so far.
    sent_commit_index: Index = Index(0)

    # The index whose commit the follower is waiting for. The leader reports that commit without delay.
    awaited_commit_index: Index = Index(0)

    # The indexes of the entries that the follower forwarded, and may not know to be committed yet.
    forwarded_indexes: deque[Index] = field(default_factory=deque)

    def record_contact(self, now_ms: float) -> None:
        self.last_contact_at_ms = now_ms
        self.has_responded = True
        self.is_link_lost = False

    def record_disconnect(self) -> None:
        """Record a broken connection.

        Until its next message, the follower counts as unreachable, and membership changes don't rely on it.
        """
        self.has_responded = False
        self.is_link_lost = True

    def wake_from_idle(self, now_ms: float, commit_index: Index) -> None:
        """Record that an operation is waiting for this follower.

        If the follower was idle, the deferred entries and commit index are sent without further delay.
        """
        self.last_woken_at_ms = now_ms
        if self.is_idle:
            self.is_idle = False
            # Treat the follower as part of the quorum, which exempts it from pacing.
            self.entry_pacer.is_needed_for_quorum = True
            self.heartbeat_pacer.is_needed_for_quorum = True
            self.awaited_commit_index = max(self.awaited_commit_index, commit_index)

    def is_reachable(self, now_ms: float, timing: RaftTiming) -> bool:
        """Return whether the follower sent a message within an election timeout and is still connected."""
        return not self.is_link_lost and now_ms - self.last_contact_at_ms <= timing.election_timeout_min_ms

    def enter_probe_mode(self, next_index: Index) -> None:
        self.mode = ReplicationMode.PROBE
        self.is_probe_inflight = False
        self.next_index = max(next_index, Index(self.match_index + 1))
        self._reset_inflight()

    def enter_snapshot_mode(self) -> None:
        self.mode = ReplicationMode.SNAPSHOT
        self.is_sending_snapshot = True
        self.is_probe_inflight = False
        self._reset_inflight()

    def _reset_inflight(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
        self.last_urgent_index = Index(0)

    def has_window_capacity(self, max_messages: int, max_bytes: int) -> bool:
        """Return whether flow control allows another AppendEntries in the current mode."""
        if self.mode is ReplicationMode.REPLICATE:
            return len(self.inflight) < max_messages and self.inflight_bytes < max_bytes
        return self.mode is ReplicationMode.PROBE and not self.is_probe_inflight

    def defer_to_preserve_order(self, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        """Hold back ``entries`` if they could overtake earlier entries, and return whether they must wait.

        They could if they need the bulk connection while earlier entries are in flight on the urgent
        connection. They then stay assigned to the bulk connection (``last_bulk_index``).
        """
        has_unacked_urgent = self.match_index < self.last_urgent_index
        if not has_unacked_urgent:
            return False
        size_bytes = sum([len(entry.data) for entry in entries])
        has_unacked_bulk = self.match_index < self.last_bulk_index
        needs_bulk = has_unacked_bulk or self.inflight_bytes + size_bytes > max_urgent_bytes
        if needs_bulk:
            self.last_bulk_index = max(self.last_bulk_index, entries[-1].index)
        return needs_bulk

    def route_and_record_append(self, entries: tuple[Entry, ...], max_urgent_bytes: int) -> bool:
        """Record an outgoing AppendEntries, and return whether it must use the bulk connection.

        The bulk connection is needed if more than ``max_urgent_bytes`` would be in flight, or to stay behind
        an earlier bulk message. It isn't used until ``last_urgent_index`` is acknowledged.
        """
        size_bytes = sum([len(entry.data) for entry in entries])
        has_unacked_urgent = self.match_index < self.last_urgent_index
        has_unacked_bulk = self.match_index < self.last_bulk_index
        needs_bulk = has_unacked_bulk or self.inflight_bytes + size_bytes > max_urgent_bytes
        is_bulk = needs_bulk and not has_unacked_urgent
        if is_bulk and entries:
            self.last_bulk_index = max(self.last_bulk_index, entries[-1].index)
        if self.mode is ReplicationMode.PROBE:
            # A probe doesn't advance ``next_index``. Only its reply does.
            self.is_probe_inflight = True
        elif entries:
            self.inflight.append((entries[-1].index, size_bytes))
            self.inflight_bytes += size_bytes
            self.next_index = Index(entries[-1].index + 1)
            if not is_bulk:
                self.last_urgent_index = entries[-1].index
        return is_bulk

    def record_ack(self, match_index: Index) -> bool:
        """Record an acknowledgement up to ``match_index``, and return whether the match index advanced."""
        while self.inflight:
            last_index, size_bytes = self.inflight[0]
            if last_index > match_index:
                break
            self.inflight.popleft()
            self.inflight_bytes -= size_bytes
        has_advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        if self.mode is not ReplicationMode.REPLICATE and (
            has_advanced or match_index == self.next_index - 1
        ):
            # The probe or snapshot succeeded: the follower has new entries, or confirms that its log matches
            # up to the next entry to send. Pipelining can start.
            self.mode = ReplicationMode.REPLICATE
            self.is_probe_inflight = False
            self.next_index = Index(self.match_index + 1)
        self.next_index = max(self.next_index, Index(self.match_index + 1))
        return has_advanced

    def prune_forwarded_indexes(self, last_compacted_index: Index) -> None:
        """Stop tracking forwarded entries that the follower knows to be committed, or that are compacted."""
        follower_commit_index = min(self.match_index, self.sent_commit_index)
        prune_through = max(follower_commit_index, last_compacted_index)
        while self.forwarded_indexes and self.forwarded_indexes[0] <= prune_through:
            self.forwarded_indexes.popleft()

    def detect_stall_on_heartbeat(self) -> bool:
        """Return whether entries or a probe are in flight with no progress since the last heartbeat.

        Call this exactly once per heartbeat, because it also records the baseline for the next check.
        """
        has_advanced = self.match_index > self.match_index_at_last_heartbeat
        self.match_index_at_last_heartbeat = self.match_index
        is_awaiting_reply = self.is_probe_inflight or bool(self.inflight)
        return is_awaiting_reply and not has_advanced
