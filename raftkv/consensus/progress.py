"""What the leader knows about each follower, and how much it may send to it (thesis 10.2.1)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from raftkv.consensus.types import Entry, Index, Timing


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
